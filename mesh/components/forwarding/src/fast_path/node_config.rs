//! Derives the fast path's configuration from the overlay's view of this node and the catalog's view
//! of the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use portolan_ebpf::{DirectReturn, FloatingAddress, NodeConfig, Ways};
use portolan_firewall::Firewall;
use portolan_model::{AddressMode, NodeId, Protocol, Snapshot, Stage};
use portolan_overlay::NodeNetwork;

/// Returns the fast path's configuration on this node.
pub(super) fn node_config(
    node_network: &NodeNetwork,
    snapshot: &Snapshot,
    underlay: Ipv4Addr,
    cgroup: Option<PathBuf>,
    direct_return: DirectReturn,
    firewall: &Firewall,
) -> NodeConfig {
    // If only the agent of a node is away, clients still reach services through that node.
    let others = snapshot.all_nodes().filter(|(id, _)| **id != snapshot.me);
    let others = others.filter(|(_, node)| node.fast_path);
    let others: Vec<_> =
        others.filter_map(|(id, node)| Some((*id, node.label()?, node.underlay))).collect();
    let ways = ways(node_network, underlay, &others);
    let peers = others.iter().filter(|(_, label, plain)| {
        if ways.sends_only_encrypted { ways.to.contains_key(label) } else { plain.is_ipv4() }
    });
    let peers: BTreeMap<_, _> = peers.map(|(id, label, _)| (*id, *label)).collect();
    let away = snapshot.away.keys().chain(&snapshot.silent);
    let away = away.filter_map(|id| peers.get(id)).copied().collect();
    // Packets that the programs take out of the tunnel pass no firewall, so it has to let in all of them.
    let tunnel = node_network.tunnel.clone().filter(|(_, port)| {
        let verdict = firewall.verdict(Protocol::Udp, *port);
        peers.values().all(|ip| verdict.let_in.contains((*ip).into()))
    });
    NodeConfig {
        networks: node_network.networks.clone(),
        underlay: Some(underlay),
        main_link: node_network.main_link.clone(),
        tunnel,
        wireguard: node_network.wireguard.clone(),
        direct_return,
        outside: node_network.outside.clone(),
        uplinks: node_network.uplinks.clone(),
        cards: node_network.cards.clone(),
        gate: node_network.gate.clone(),
        own: node_network.own.clone(),
        floating: floating(snapshot, underlay, &peers),
        onward_ports: onward_ports(snapshot),
        resolver: node_network.resolver,
        cgroup,
        peers,
        away,
        ways,
        tasks: node_network.tasks.clone(),
        indexes: node_network.indexes.clone(),
    }
}

/// Returns the floating addresses that the cluster holds or is about to. `own` is this node's label.
fn floating(
    snapshot: &Snapshot,
    own: Ipv4Addr,
    peers: &BTreeMap<NodeId, Ipv4Addr>,
) -> BTreeMap<IpAddr, FloatingAddress> {
    let usable = snapshot.floating().filter(|(.., view)| view.is_usable());
    let all = usable.map(|(ip, options, view)| {
        let holders = snapshot.holders(view).into_iter().map(|(node, _)| node);
        let mut holders = holders.filter(|node| !snapshot.silent.contains(node));
        let label = |node| if node == snapshot.me { Some(own) } else { peers.get(&node).copied() };
        let part = view.parts.get(&snapshot.me);
        let mac_of = |node| view.parts.get(&node)?.candidate?.mac;
        let station = part.filter(|part| part.claim.is_none()).and_then(|part| part.candidate);
        let floating = FloatingAddress {
            onward: station
                .and_then(|it| Some((it.link?, [holders.clone().find_map(mac_of)?, it.mac?]))),
            holder: holders.find_map(label),
            // Until a node holds the address, it may be another machine's.
            answers: !view.claims().is_empty() && part.is_some_and(|part| part.candidate.is_some()),
            is_exclusive: options.exclusive,
        };
        (ip, floating)
    });
    all.collect()
}

/// Returns all published ports if an address has moved away from this node. A router may go on sending its packets here, also
/// those for the relay and for ports in host mode.
fn onward_ports(snapshot: &Snapshot) -> BTreeSet<(Protocol, u16)> {
    let me = Some(snapshot.node_name(&snapshot.me));
    let on_link = snapshot.floating().filter(|(_, options, _)| options.mode == AddressMode::Arp);
    let has_held =
        on_link.flat_map(|(.., view)| snapshot.holders(view)).any(|(_, claim)| claim.from == me);
    let services = snapshot.services.values().take_while(|_| has_held);
    let ports = services.flat_map(|view| view.ports.iter().chain(&view.service.docker_ports));
    ports.flat_map(|port| port.pairs().map(|(number, _)| (port.protocol, number))).collect()
}

/// Returns the node's own address in the programs. They need an IPv4 address, which the tunnel of encryption provides.
pub(super) fn own_address(advertise: IpAddr, snapshot: &Snapshot) -> IpAddr {
    let me = snapshot.node(&snapshot.me);
    let me = me.filter(|_| advertise.is_ipv6() && snapshot.encryption().stage.encrypts());
    me.and_then(|me| me.label()).map_or(advertise, IpAddr::V4)
}

/// Returns the addresses of VXLAN packets. `others` are the other nodes, each with its label and its underlay address.
fn ways(node_network: &NodeNetwork, own: Ipv4Addr, others: &[(NodeId, Ipv4Addr, IpAddr)]) -> Ways {
    let tunnel = &node_network.encryption;
    let stage = tunnel.setting.stage;
    let mut ways = Ways {
        sends_only_encrypted: stage.encrypts(),
        takes_only_encrypted: stage == Stage::On && node_network.has_stamps,
        ..Ways::default()
    };
    for &(id, label, underlay) in others {
        let inside = tunnel.peers.get(&id).map(|end| end.address);
        let plain = match underlay {
            IpAddr::V4(ip) if ip != label && stage != Stage::On => Some(ip),
            _ => None,
        };
        ways.from.extend(inside.into_iter().chain(plain).map(|source| (source, label)));
        let way = if stage.encrypts() {
            tunnel.own.map(|end| end.address).zip(inside)
        } else {
            plain.map(|remote| (own, remote))
        };
        ways.to.extend(way.map(|way| (label, way)));
    }
    ways
}

#[cfg(test)]
mod tests {
    use portolan_firewall::{Clients, Family, Link, Node as Host, Rules};
    use portolan_model::{Catalog, Node, NodeState, Record};

    use super::*;

    /// Returns the configuration of `n1` in a cluster, with these rules of `iptables` on the node.
    fn configured(rules: &str) -> NodeConfig {
        let me = NodeId::of_name("n1");
        let mut catalog = Catalog::new(me);
        for (name, underlay, fast_path) in [
            ("n1", "10.77.0.11", true),
            ("n2", "10.77.0.12", true),
            ("n3", "10.77.0.13", false),
            ("n4", "fd77::14", true),
        ] {
            let node = Node {
                name: name.to_owned(),
                underlay: underlay.parse().unwrap(),
                state: NodeState::Up,
                version: String::new(),
                fast_path,
                ipv6: fast_path,
                ranges: Vec::new(),
                peers: Vec::new(),
                max_records: None,
                capabilities: None,
                boot: None,
                is_cordoned: false,
                ingress_calls: None,
                addresses: Vec::new(),
                unserved: Vec::new(),
                local: None,
                encryption: None,
                zone: None,
            };
            catalog.set_owner(NodeId::of_name(name), true, [Record::Node(node)]);
        }
        let node_network = NodeNetwork {
            outside: BTreeSet::from(["eth0".to_owned()]),
            tunnel: Some(("eth0".to_owned(), 4789)),
            ..NodeNetwork::default()
        };
        let mut read = Rules::default();
        read.add_legacy(Family::V4, rules);
        let eth0 = Link { name: "eth0".to_owned(), clients: Clients::all() };
        let firewall = Firewall::new(read, Host { links: vec![eth0], ..Host::default() });
        let (underlay, snapshot) = (Ipv4Addr::new(10, 77, 0, 11), catalog.snapshot(true));
        node_config(&node_network, &snapshot, underlay, None, DirectReturn::Off, &firewall)
    }

    #[test]
    fn peers_are_the_other_nodes_with_the_fast_path_and_an_ipv4_underlay() {
        let n2 = (NodeId::of_name("n2"), Ipv4Addr::new(10, 77, 0, 12));
        assert_eq!(configured("").peers, BTreeMap::from([n2]));
    }

    #[test]
    fn the_programs_unpack_only_what_the_firewall_lets_in() {
        let rules = |rule: &str| format!("*filter\n:INPUT ACCEPT [0:0]\n{rule}\nCOMMIT\n");
        for (rule, unpack) in [
            ("", true),
            ("-A INPUT -p udp -m udp --dport 4789 -j DROP", false),
            ("-A INPUT -s 10.77.0.12/32 -j DROP", false),
            (
                "COMMIT\n*raw\n:PREROUTING ACCEPT [0:0]\n-A PREROUTING -s 10.77.0.12/32 -j DROP",
                false,
            ),
            ("-A INPUT -s 10.77.0.13/32 -j DROP", true),
            ("-A INPUT -p udp -m udp --dport 4790 -j DROP", true),
        ] {
            assert_eq!(configured(&rules(rule)).tunnel.is_some(), unpack, "{rule}");
        }
    }
}
