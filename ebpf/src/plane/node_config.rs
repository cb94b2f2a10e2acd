//! Writes the node's configuration into the maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use aya::maps::lpm_trie::Key;
use ipnetwork::Ipv4Network;
use portolan_model::{Card, NetworkName, Protocol, SourceCheck, TaskLink, ipv6_of, ipv6_prefix};
use portolan_plane::{Backend, Frontend, FrontendAddress, OpError};

use super::{BackendLocation, EbpfPlane, Moved, served::port_bit};
use crate::{
    EbpfError, NodeConfig, Ways,
    error::Doing,
    layout::{
        Address, CARD_CHECKS_SOURCE, CARD_CONTAINERS, CARD_FORWARDS, CARD_FORWARDS_V6,
        CARD_PRIVATE, CARD_STRICT, FLOATING_ANSWERS, FLOATING_EXCLUSIVE, FLOW_TASK, Floating, Host,
        MAX_NETWORKS, Network, OWN, OWN_RESOLVER, PEER, PEER_AWAY, Ranged, Task, WAYS_DIFFER,
        WAYS_SEND_ENCRYPTED, WAYS_TAKE_ENCRYPTED, Way, address, array, host_order,
    },
    maps::{fill, read, write_differences},
    netdev,
};

impl EbpfPlane {
    /// Makes the programs look at the packets to these ports too. Each port counts like one more frontend.
    fn write_onward_ports(&mut self, wanted: &BTreeSet<(Protocol, u16)>) -> Result<(), OpError> {
        for (protocol, port) in wanted ^ &self.onward_ports {
            let (bit, is_new) = (port_bit(protocol, port), wanted.contains(&(protocol, port)));
            let before = self.ports.get(&bit).copied().unwrap_or(0);
            let users = if is_new { before + 1 } else { before.saturating_sub(1) };
            self.set_port_bit(bit, users > 0)?;
            self.ports.insert(bit, users);
            if !self.onward_ports.remove(&(protocol, port)) {
                self.onward_ports.insert((protocol, port));
            }
        }
        Ok(())
    }

    /// Writes the configuration. Returns the backends that may have moved.
    pub(super) fn write_node_config(&mut self) -> Result<Moved, EbpfError> {
        let node_config = self.node_config.clone();
        let mut errors = Vec::new();
        self.write_ways(&node_config.ways)?;
        let host = self.maps.host.get(&0, 0).doing("read the settings")?;
        let uplinks = node_config.uplinks.iter().filter_map(|link| netdev::index(link).ok());
        let gate = node_config.gate.as_ref();
        let cards = node_config.uplinks.iter().filter_map(|link| node_config.cards.get(link));
        let main_link = node_config.main_link.as_ref();
        let mut settings = Host {
            direct_return: node_config.direct_return as u32,
            underlay_link: 0,
            wireguard_link: 0,
            main_link: main_link.and_then(|link| netdev::index(link).ok()).unwrap_or(0),
            uplinks: uplinks.fold(0, |bits, index| bits | 1 << (index % 64)),
            gate_link: gate.and_then(|gate| netdev::index(&gate.far_end).ok()).unwrap_or(0),
            forwards: node_config.cards.values().any(Card::forwards).into(),
            narrowest: cards.map(|card| card.mtu).min().unwrap_or(0),
            ..host
        };
        if let Some((link, port)) = &node_config.tunnel {
            settings.underlay_link = netdev::index(link).unwrap_or_default();
            settings.tunnel_port = port.to_be_bytes();
            self.set_port_bit(port_bit(Protocol::Udp, *port), true)?;
        }
        if let Some((link, port)) = &node_config.wireguard {
            settings.wireguard_link = netdev::index(link).unwrap_or_default();
            settings.tunnel_port = port.to_be_bytes();
        }
        if settings != host {
            self.maps.host.set(0, settings, 0).doing("write the settings")?;
        }
        self.write_ranges(&node_config)?;
        let mut moved = self.write_networks(&node_config, &mut errors)?;
        let gateways = node_config.networks.values().map(|network| network.gateway);
        let resolvers = gateways.chain(node_config.resolver).map(IpAddr::V4);
        let resolvers: BTreeSet<IpAddr> = resolvers.collect();
        let own = node_config.own.iter();
        let own =
            own.map(|ip| (address(*ip), if resolvers.contains(ip) { OWN_RESOLVER } else { OWN }));
        let own = own.collect();
        fill(&mut self.maps.own, &own, "own addresses")?;
        let floating = node_config.floating.iter().map(|(ip, it)| {
            let flags =
                bit(it.answers, FLOATING_ANSWERS) | bit(it.is_exclusive, FLOATING_EXCLUSIVE);
            let (link, macs) = it.onward.map_or((0, [0; 12]), |(link, [to, from])| {
                (link, array(to.0.into_iter().chain(from.0)).0)
            });
            (address(*ip), Floating { holder: it.holder.map_or(0, host_order), flags, link, macs })
        });
        fill(&mut self.maps.floating, &floating.collect(), "floating addresses")?;
        self.write_onward_ports(&node_config.onward_ports)?;
        let cards = node_config.cards.iter();
        let cards =
            cards.filter_map(|(name, card)| Some((node_config.index(name).ok()?, bits(*card))));
        let private_gate = gate.filter(|gate| gate.has_ipsec_clients);
        let cards = cards.chain(private_gate.map(|_| (settings.gate_link, CARD_PRIVATE)));
        fill(&mut self.maps.cards, &cards.filter(|(_, bits)| *bits != 0).collect(), "cards")?;
        let peers = node_config.peers.values();
        let state = |ip| if node_config.away.contains(ip) { PEER_AWAY } else { PEER };
        let peers = peers.map(|ip| (host_order(*ip), state(ip))).collect();
        moved |= fill(&mut self.maps.peers, &peers, "members")?;

        fill(&mut self.maps.vnis, &self.places, "networks by VNI")?;
        let (mut links, mut tasks) = (BTreeMap::new(), BTreeMap::new());
        for (ip, task) in &node_config.tasks {
            match self.task(task) {
                Ok(value) => {
                    links.insert(value.ifindex, value.network);
                    tasks.insert(address(*ip), value);
                    if let Some(vni) = self.vni(&task.network) {
                        tasks.insert(address(ipv6_of(vni, *ip)), value);
                    }
                }
                Err(error) => errors.push(error),
            }
        }
        let changed = self.write_tasks(links, tasks)?;
        errors.pop().map_or(Ok(if moved { Moved::All } else { Moved::Local(changed) }), Err)
    }

    /// Writes the tasks, and the networks of their links. Returns the addresses whose entries have changed.
    fn write_tasks(
        &mut self,
        links: BTreeMap<u32, u32>,
        tasks: BTreeMap<Address, Task>,
    ) -> Result<BTreeSet<Address>, OpError> {
        let known = self.written.links.take();
        let present = known.map_or_else(|| read(&self.maps.links, "links"), Ok)?;
        write_differences(&mut self.maps.links, &present, &links, "links")?;
        self.written.links = Some(links);

        let known = self.written.tasks.take();
        let present = known.map_or_else(|| read(&self.maps.tasks, "tasks"), Ok)?;
        write_differences(&mut self.maps.tasks, &present, &tasks, "tasks")?;

        let addresses = present.keys().chain(tasks.keys());
        let changed: BTreeSet<Address> =
            addresses.filter(|ip| present.get(*ip) != tasks.get(*ip)).copied().collect();
        // A task that is only added leaves no flows behind, unless the map is new and the flows are inherited.
        let is_first = present.is_empty() && !changed.is_empty();
        if is_first || changed.iter().any(|ip| present.contains_key(ip)) {
            self.forget_deliveries(&tasks)?;
        }
        self.written.tasks = Some(tasks);
        Ok(changed)
    }

    /// Writes the ways to other nodes. Between the steps, no packet leaves in clear text that must not, and none is
    /// dropped that may leave.
    fn write_ways(&mut self, ways: &Ways) -> Result<(), OpError> {
        let differ = ways.sends_only_encrypted || !ways.to.is_empty() || !ways.from.is_empty();
        let bits = bit(differ, WAYS_DIFFER)
            | bit(ways.sends_only_encrypted, WAYS_SEND_ENCRYPTED)
            | bit(ways.takes_only_encrypted, WAYS_TAKE_ENCRYPTED);
        let maps = &mut self.maps;
        let host = maps.host.get(&0, 0).doing("read the settings")?;
        if host.ways == 0 && bits == 0 {
            return Ok(());
        }
        let mut set = |ways| maps.host.set(0, Host { ways, ..host }, 0).doing("write the settings");
        set(host.ways & bits | WAYS_DIFFER)?;
        let from =
            ways.from.iter().map(|(source, label)| (host_order(*source), host_order(*label)));
        fill(&mut maps.labels, &from.collect(), "the node labels")?;
        let to = ways.to.iter().map(|(label, (local, remote))| {
            (host_order(*label), Way { local: host_order(*local), remote: host_order(*remote) })
        });
        fill(&mut maps.ways, &to.collect(), "the paths to other nodes")?;
        set(bits)
    }

    /// Writes the networks. A known network keeps its index, and a new one gets a free index. Returns true if anything
    /// changed.
    fn write_networks(
        &mut self,
        node_config: &NodeConfig,
        errors: &mut Vec<EbpfError>,
    ) -> Result<bool, OpError> {
        let mut moved = false;
        let gone = self.places.clone().into_iter();
        for (vni, place) in
            gone.filter(|(vni, _)| node_config.networks.values().all(|m| m.vni != *vni))
        {
            self.write_network(place, Network::default())?;
            self.places.remove(&vni);
            moved = true;
        }
        for network in node_config.networks.values() {
            let ifindex = match netdev::index(&network.link) {
                Ok(ifindex) => ifindex,
                Err(error) => {
                    errors.push(error);
                    continue;
                }
            };
            let value = Network {
                ifindex,
                vni: network.vni,
                subnet: network.subnet.network().octets(),
                mask: network.subnet.mask().octets(),
                underlay: node_config.underlay.map_or(0, host_order),
                mtu: network.mtu,
                gateway: network.gateway.octets(),
                prefix: array(ipv6_prefix(network.vni).0.octets().as_chunks().0.iter().copied()).0,
            };
            let free = || (1..MAX_NETWORKS).find(|n| self.places.values().all(|place| place != n));
            let place = self.places.get(&network.vni).copied().or_else(free);
            let place = place.ok_or_else(|| crate::error::full("networks"))?;
            moved |= self.write_network(place, value)?;
            self.places.insert(network.vni, place);
        }
        Ok(moved)
    }

    /// Writes the address ranges that belong to somebody, the new ones first.
    fn write_ranges(&mut self, node_config: &NodeConfig) -> Result<(), OpError> {
        let networks = node_config.networks.values();
        let wanted =
            networks.flat_map(|network| network.ranges.iter().map(|range| (network.vni, *range)));
        let wanted: BTreeSet<(u32, Ipv4Network)> = wanted.collect();
        let trie = &mut self.maps.ranges;
        for new in wanted.difference(&self.ranges.clone()) {
            trie.insert(&range_key(new), 1, 0).doing(format_args!("write range {}", new.1))?;
            self.ranges.insert(*new);
        }
        for old in self.ranges.clone().difference(&wanted) {
            trie.remove(&range_key(old)).doing(format_args!("remove range {}", old.1))?;
            self.ranges.remove(old);
        }
        Ok(())
    }

    fn write_network(&mut self, place: u32, value: Network) -> Result<bool, OpError> {
        let networks = &mut self.maps.networks;
        let before = networks.get(&place, 0).doing("read a network")?;
        if before != value {
            networks.set(place, value, 0).doing(format_args!("write network {}", value.vni))?;
        }
        Ok(before != value)
    }

    /// Reads the networks' indexes and ranges that an earlier agent wrote.
    pub(super) fn adopt_networks(&mut self) -> Result<(), OpError> {
        for (place, network) in (0..).zip(self.maps.networks.iter()) {
            let network = network.doing("read the networks")?;
            if network.vni != 0 {
                self.places.insert(network.vni, place);
            }
        }
        for entry in &self.maps.ranges {
            let (key, _) = entry.doing("read the networks' ranges")?;
            let Ranged { vni, ip } = key.data();
            let prefix = u8::try_from(key.prefix_len().saturating_sub(VNI_BITS));
            let range = prefix.ok().and_then(|prefix| Ipv4Network::new(ip.into(), prefix).ok());
            self.ranges.extend(range.map(|range| (vni, range)));
        }
        Ok(())
    }

    fn vni(&self, network: &NetworkName) -> Option<u32> {
        Some(self.node_config.networks.get(network)?.vni)
    }

    fn task(&self, task: &TaskLink) -> Result<Task, EbpfError> {
        let ifindex = self.node_config.index(&task.link)?;
        let network = self.vni(&task.network);
        let network = network.and_then(|vni| self.places.get(&vni)).copied();
        let what = format_args!("use link {} of network {}", task.link, task.network);
        let network = network.ok_or("this node is not on that network").doing(what)?;
        Ok(Task {
            ifindex,
            macs: array(task.mac.0.into_iter().chain(task.gateway_mac.0)).0,
            bridge: task.bridge,
            network,
        })
    }

    /// Forgets the flows of tasks that are gone, so that a new task with the same address gets none of them.
    fn forget_deliveries(&mut self, tasks: &BTreeMap<Address, Task>) -> Result<(), OpError> {
        let flows = self.table.iter().collect::<Result<Vec<_>, _>>();
        let flows = flows.doing("read the flows")?;
        for (tuple, flow) in flows {
            let task = tasks.get(&tuple.saddr);
            if flow.kind == FLOW_TASK && task.is_none_or(|task| task.ifindex != flow.ifindex) {
                self.forget(&tuple, &flow);
            }
        }
        Ok(())
    }

    /// Returns the place of a backend, if the fast path reaches it.
    pub(super) fn place(&self, frontend: &Frontend, backend: &Backend) -> Option<BackendLocation> {
        let IpAddr::V4(ip) = backend.ip else {
            return None;
        };
        if !self.proofs.allow(backend.node) {
            return None;
        }
        let place = if backend.local {
            let task = self.task(self.node_config.tasks.get(&ip)?).ok()?;
            BackendLocation {
                node: 0,
                network: task.network,
                ifindex: task.ifindex,
                macs: task.macs,
            }
        } else {
            let (_, network) = self.node_config.network_of(ip)?;
            BackendLocation {
                node: host_order(*self.node_config.peers.get(&backend.node)?),
                network: *self.places.get(&network.vni)?,
                ifindex: 0,
                macs: [0; 12],
            }
        };
        let only = self.network(frontend)?;
        (only == 0 || only == place.network).then_some(place)
    }

    /// Returns the index of the only network that reaches a frontend. Returns 0 if all networks do, and `None` if this
    /// node is not on the network.
    pub(super) fn network(&self, frontend: &Frontend) -> Option<u32> {
        let FrontendAddress::Vip(name, _) = &frontend.address else {
            return Some(0);
        };
        let network = self.node_config.networks.get(name)?;
        self.places.get(&network.vni).copied()
    }
}

const fn bit(is_set: bool, bit: u32) -> u32 {
    if is_set { bit } else { 0 }
}

/// Returns the value of a link in the map `cards`.
const fn bits(card: Card) -> u32 {
    let containers = if card.has_containers { CARD_CONTAINERS } else { 0 };
    let ipv4 = if card.forwards_ipv4 { CARD_FORWARDS } else { 0 };
    let ipv6 = if card.forwards_ipv6 { CARD_FORWARDS_V6 } else { 0 };
    let private = if card.is_private { CARD_PRIVATE } else { 0 };
    containers
        | private
        | ipv4
        | ipv6
        | match card.source_check {
            SourceCheck::None => 0,
            SourceCheck::Loose => CARD_CHECKS_SOURCE,
            SourceCheck::Strict => CARD_CHECKS_SOURCE | CARD_STRICT,
        }
}

/// The number of bits before the address in a key of the trie.
const VNI_BITS: u32 = 32;

fn range_key((vni, range): &(u32, Ipv4Network)) -> Key<Ranged> {
    let ranged = Ranged { vni: *vni, ip: range.network().octets() };
    Key::new(VNI_BITS + u32::from(range.prefix()), ranged)
}
