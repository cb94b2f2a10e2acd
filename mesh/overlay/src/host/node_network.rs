//! The state of the node's network. The planes need it to attach to the node's links.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use ipnetwork::{IpNetwork, Ipv4Network};
use portolan_model::{Card, GateLinks, NetworkLink, NetworkName, SourceCheck, TaskId, TaskLink};

use super::{node_address, underlay::underlay_link};
use crate::{
    Config, Tunnel,
    alias::Alias,
    names::{self, Role},
    netlink::{Address, Framing, Kind, Link},
    networks::desired::DesiredNetwork,
    sysctl,
};

/// The node's links, addresses, networks and tasks, as the kernel has them at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeNetwork {
    /// The links with Ethernet headers through which packets from outside arrive. They are up and do not belong to
    /// the overlay. A bridge or bond is listed instead of its ports. A VLAN link is listed together with the link
    /// below it.
    pub outside: BTreeSet<String>,
    /// The links among them that have an address at which other machines may reach the node.
    pub uplinks: BTreeSet<String>,
    /// The one of these links that has the node's underlay address.
    pub main_link: Option<String>,
    /// That link, and the UDP port of VXLAN. `None` if only the kernel may unpack packets because the node uses IPsec, or
    /// if plain packets are refused.
    pub tunnel: Option<(String, u16)>,
    /// The same for the WireGuard link, while it is up.
    pub wireguard: Option<(String, u16)>,
    /// The tunnel of encryption that the node's routes and filters use.
    pub encryption: Tunnel,
    /// True if a program marks the packets that come through that tunnel. The caller attaches it, and sets this.
    pub has_stamps: bool,
    /// The links without Ethernet headers that have an address: tunnels such as `wg0` and `ppp0`.
    pub without_ethernet: BTreeSet<String>,
    /// True if the node has an IPsec policy for forwarded packets. Clients of an IPsec tunnel need one to reach the gate.
    pub forwards_ipsec: bool,
    /// The way in which the kernel treats packets from the links in `outside` and `without_ethernet`.
    pub cards: BTreeMap<String, Card>,
    /// The gate. The node gets one once it has the fast path and one of these links forwards.
    pub gate: Option<GateLinks>,
    /// The node's own addresses, except loopback and link-local (`fe80::/10`) ones. Of the node's addresses on the
    /// overlay, only the gateways are listed, not VIPs and the addresses from which the node connects.
    pub own: BTreeSet<IpAddr>,
    /// The addresses of all links but those of containers and of the overlay, each with the prefix length of its network.
    pub link_addresses: BTreeSet<IpNetwork>,
    /// The address at which the DNS server answers besides the gateways ([`crate::Config::node_address`]).
    pub resolver: Option<Ipv4Addr>,
    /// The subnets of bridges on which only containers of other software are.
    pub containers: BTreeSet<Ipv4Network>,
    /// All IPv4 addresses in the namespaces of attached tasks, including those on networks of other software. Each
    /// call of [`crate::Overlay::node_network`] reads one task in turn, so the addresses may be out of date. Tasks that an
    /// earlier run of the agent attached are missing.
    pub addresses: BTreeMap<TaskId, BTreeSet<Ipv4Addr>>,
    /// The networks on this node.
    pub networks: BTreeMap<NetworkName, NetworkLink>,
    /// The attached tasks, by address.
    pub tasks: BTreeMap<Ipv4Addr, TaskLink>,
    /// The index of each link, by name.
    pub indexes: Arc<BTreeMap<String, u32>>,
}

impl NodeNetwork {
    /// Combines a dump of links and addresses. `known` contains the networks by VNI.
    pub(crate) fn new(
        links: &[Link],
        addresses: &[Address],
        known: &BTreeMap<u32, DesiredNetwork>,
        config: &Config,
    ) -> Self {
        let by_index: BTreeMap<u32, &Link> = links.iter().map(|link| (link.index, link)).collect();
        let addressed: BTreeSet<u32> = addresses
            .iter()
            .filter(|address| is_own(address.ip))
            .map(|address| address.link)
            .collect();
        let indexes = links.iter().map(|link| (link.name.clone(), link.index));
        let mut node_network = Self { indexes: Arc::new(indexes.collect()), ..Self::default() };
        for link in links.iter().filter(|link| is_outside(link, &by_index)) {
            match link.framing {
                Framing::Ethernet => node_network.outside.insert(link.name.clone()),
                Framing::Other if addressed.contains(&link.index) => {
                    node_network.without_ethernet.insert(link.name.clone())
                }
                Framing::Other | Framing::Loopback => false,
            };
        }
        let reached = node_address::outside(links, addresses).into_iter().map(|(link, _)| link);
        node_network.uplinks = reached.filter(|link| node_network.outside.contains(link)).collect();
        node_network.main_link = underlay_link(links, addresses, config.underlay)
            .map(|link| link.name.clone())
            .filter(|link| node_network.outside.contains(link));
        node_network.tunnel =
            node_network.main_link.clone().map(|link| (link, config.data_path_port));
        let wireguard = links.iter().find(|link| link.name == names::TUNNEL && link.up);
        node_network.wireguard = wireguard.map(|link| (link.name.clone(), config.data_path_port));
        let elsewhere = addresses.iter().filter(|address| {
            let link = by_index.get(&address.link);
            is_own(address.ip)
                && link.is_none_or(|link| {
                    names::role(&link.name).is_none() && link.name != names::TUNNEL
                })
        });
        for address in elsewhere {
            node_network.own.insert(address.ip);
            if Some(address.ip) != config.node_address.map(IpAddr::V4)
                && !node_address::has_only_containers(
                    links,
                    addresses,
                    config.underlay,
                    address.link,
                )
            {
                node_network.link_addresses.extend(IpNetwork::new(address.ip, address.prefix));
            }
        }
        let vxlan = links.iter().find(|link| link.name == names::VXLAN);
        for link in links.iter().filter(|link| link.up) {
            if let Some(Role::Bridge(vni)) = names::role(&link.name) {
                let vxlan = vxlan.filter(|vxlan| vxlan.up);
                let (Some(network), Some(vxlan)) = (known.get(&vni), vxlan) else {
                    continue;
                };
                node_network.own.insert(network.gateway.into());
                let network_link = NetworkLink {
                    link: vxlan.name.clone(),
                    vni,
                    subnet: network.subnet,
                    ranges: network.used_ranges(),
                    gateway: network.gateway,
                    mtu: vxlan.mtu,
                };
                node_network.networks.insert(network.name.clone(), network_link);
            } else {
                node_network.tasks.extend(task(link, &by_index));
            }
        }
        node_network
    }

    /// Reads the settings of the links on which clients' packets arrive. `default_links` have the preferred default route.
    pub(crate) fn read_cards(
        &mut self,
        links: &[Link],
        addresses: &[Address],
        underlay: IpAddr,
        default_links: &[u32],
    ) {
        let is_card = |name| self.outside.contains(name) || self.without_ethernet.contains(name);
        let cards = links.iter().filter(|link| is_card(&link.name)).map(|link| {
            let mut card = Card { mtu: link.mtu, index: link.index, ..sysctl::card(&link.name) };
            card.has_containers =
                node_address::has_only_containers(links, addresses, underlay, link.index);
            let is_main = self.main_link.as_ref() == Some(&link.name);
            let is_public = default_links.contains(&link.index) && !is_tunnel(link);
            card.is_private = !(is_main || is_public || card.has_containers);
            // The routes of a VRF are in a table of its own, where the fast path does not look.
            if link.master.is_some() {
                card.source_check = SourceCheck::None;
            }
            (link.name.clone(), card)
        });
        self.cards = cards.collect();
    }
}

fn is_outside(link: &Link, by_index: &BTreeMap<u32, &Link>) -> bool {
    let ours = names::role(&link.name).is_some()
        || names::is_host_end(&link.name)
        || names::is_gate(&link.name)
        || link.name == names::TUNNEL;
    let master = link.master.and_then(|index| by_index.get(&index));
    let port = master.is_some_and(|master| master.kind != Kind::Vrf);
    link.up && !ours && !port && link.kind != Kind::Vrf
}

fn is_tunnel(link: &Link) -> bool {
    link.framing == Framing::Other || matches!(link.kind, Kind::Tap | Kind::Vxlan { .. })
}

fn is_own(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    }
}

fn task(link: &Link, by_index: &BTreeMap<u32, &Link>) -> Option<(Ipv4Addr, TaskLink)> {
    let alias = Alias::of(link)?;
    let end = alias.end?;
    let bridge = by_index.get(&link.master?)?;
    let task = TaskLink {
        task: alias.task,
        network: alias.network,
        link: link.name.clone(),
        bridge: bridge.index,
        mac: end.mac,
        gateway_mac: bridge.mac?,
    };
    Some((end.address, task))
}

#[cfg(test)]
mod tests;
