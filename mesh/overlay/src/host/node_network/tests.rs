use portolan_model::{MacAddress, claims};

use super::*;
use crate::{AttachEndpoint, networks::desired::Desired};

fn link(index: u32, name: &str) -> Link {
    Link {
        index,
        name: name.to_owned(),
        kind: Kind::Other,
        framing: Framing::Ethernet,
        mtu: 1500,
        mac: Some(MacAddress([2, 0, 0, 0, 0, index as u8])),
        up: true,
        has_carrier: true,
        group: 0,
        master: None,
        alias: None,
        isolated: false,
    }
}

fn port(index: u32, name: &str, master: u32) -> Link {
    Link { master: Some(master), ..link(index, name) }
}

fn kind(kind: Kind, link: Link) -> Link {
    Link { kind, ..link }
}

fn framing(framing: Framing, link: Link) -> Link {
    Link { framing, ..link }
}

fn address(link: u32, ip: &str) -> Address {
    Address { link, ip: ip.parse().unwrap(), prefix: 24 }
}

fn names<const N: usize>(names: [&str; N]) -> BTreeSet<String> {
    names.into_iter().map(str::to_owned).collect()
}

fn node_network(links: &[Link], addresses: &[Address]) -> NodeNetwork {
    let network = claims::ingress_network();
    let endpoint = AttachEndpoint {
        network: network.name,
        vni: network.vni,
        subnet: network.subnet,
        own_range: None,
        gateway: "10.208.1.0".parse().unwrap(),
        address: "10.208.1.2".parse().unwrap(),
        mac: MacAddress([0; 6]),
        udp: BTreeSet::new(),
        udp_timeout: portolan_model::UdpTimeout::Default,
        delivery: crate::DeliveryRequest::default(),
        ipv6: BTreeSet::new(),
    };
    let known = Desired::minimal([&endpoint].into_iter()).networks;
    let config = Config {
        underlay: "10.0.0.2".parse().unwrap(),
        data_path_port: 4789,
        node_address: None,
        resolver_port: None,
        public_address: None,
        gossip_port: None,
        vip_sockets: None,
    };
    NodeNetwork::new(links, addresses, &known, &config)
}

#[test]
fn ports_are_not_outside_but_what_they_are_ports_of() {
    let seen = node_network(
        &[
            framing(Framing::Loopback, link(1, "lo")),
            link(2, "bond0"),
            port(3, "eno1", 2),
            port(4, "eno2", 2),
            link(5, "bond0.10"),
            kind(Kind::Bridge, link(6, "docker0")),
            kind(Kind::Veth, port(7, "veth1", 6)),
            // A container's link that is on no bridge.
            kind(Kind::Veth, link(8, "cali1")),
            Link { up: false, ..link(9, "eno3") },
        ],
        &[],
    );
    assert_eq!(seen.outside, names(["bond0", "bond0.10", "docker0", "cali1"]));
}

#[test]
fn the_members_of_a_vrf_are_outside_and_it_is_not() {
    let links = [kind(Kind::Vrf, link(2, "blue")), port(3, "eth0", 2)];
    assert_eq!(node_network(&links, &[]).outside, names(["eth0"]));
}

#[test]
fn the_overlays_links_are_not_outside() {
    let links = [
        kind(Kind::Bridge, link(2, "ptbr4096")),
        link(3, "ptvx"),
        port(4, "ptv0123456789ab", 2),
        // A name that only begins like the overlay's.
        link(6, "ptvxy"),
    ];
    assert_eq!(node_network(&links, &[]).outside, names(["ptvxy"]));
}

#[test]
fn links_without_ethernet_are_told_apart() {
    let links = [
        framing(Framing::Other, link(2, "wg0")),
        // A link without an address, for example a CAN bus.
        framing(Framing::Other, link(3, "can0")),
        framing(Framing::Other, link(4, "tun0")),
    ];
    let seen = node_network(&links, &[address(2, "10.9.0.1"), address(4, "fe80::1")]);
    assert_eq!(seen.without_ethernet, names(["wg0"]));
    assert_eq!(seen.outside, names([]));
}

#[test]
fn own_are_the_addresses_that_others_may_address() {
    let links = [
        framing(Framing::Loopback, link(1, "lo")),
        link(2, "eth0"),
        kind(Kind::Bridge, link(3, "ptbr4096")),
        link(4, "ptvx"),
    ];
    let addresses = [
        address(1, "127.0.0.1"),
        address(1, "127.8.0.1"),
        address(1, "::1"),
        // An anycast address.
        address(1, "192.0.2.53"),
        address(2, "10.77.0.11"),
        address(2, "fd77::11"),
        address(2, "fe80::11"),
        address(3, "10.208.1.0"),
        // An address from which the node connects.
        address(3, "10.208.1.254"),
    ];
    let own = node_network(&links, &addresses).own;
    let expected = ["192.0.2.53", "10.77.0.11", "fd77::11", "10.208.1.0"];
    assert_eq!(own, expected.map(|ip| ip.parse().unwrap()).into());
}

#[test]
fn a_task_is_read_from_its_link() {
    let end = |index, alias: &str| Link {
        alias: Some(alias.to_owned()),
        ..port(index, &format!("ptv00000000000{index}"), 2)
    };
    let links = [
        kind(Kind::Bridge, link(2, "ptbr4096")),
        Link { mtu: 1450, ..link(3, "ptvx") },
        end(4, "portolan:t1:ingress 10.208.1.2 02:70:0a:d0:01:02 turned /run/netns/t1"),
        end(5, "portolan:t2:ingress 10.208.1.3 02:70:0a:d0:01:03 astray"),
        // A task that is being attached, and one on no bridge.
        end(6, "portolan:t3:ingress"),
        Link {
            master: None,
            ..end(7, "portolan:t4:ingress 10.208.1.5 02:70:0a:d0:01:05 straight")
        },
    ];
    let seen = node_network(&links, &[]);
    let task = |id: &str, ip: [u8; 4], link: &str| {
        let end = TaskLink {
            task: id.parse().unwrap(),
            network: "ingress".parse().unwrap(),
            link: link.to_owned(),
            mac: MacAddress::of_address(ip.into()),
            gateway_mac: MacAddress([2, 0, 0, 0, 0, 2]),
            bridge: 2,
        };
        (Ipv4Addr::from(ip), end)
    };
    let tasks = [
        task("t1", [10, 208, 1, 2], "ptv000000000004"),
        task("t2", [10, 208, 1, 3], "ptv000000000005"),
    ];
    assert_eq!(seen.tasks, tasks.into());
    let ingress = &seen.networks[&"ingress".parse().unwrap()];
    assert_eq!((ingress.vni, ingress.mtu), (4096, 1450));
}

#[test]
fn a_network_is_told_once_it_is_known_and_its_links_are_up() {
    let down = |link: Link| Link { up: false, ..link };
    let [vxlan, known, unknown] = [link(2, "ptvx"), link(3, "ptbr4096"), link(4, "ptbr5001")];
    for links in [
        vec![vxlan.clone(), unknown],
        vec![vxlan.clone(), down(known.clone())],
        vec![down(vxlan.clone()), known.clone()],
        vec![known.clone()],
    ] {
        assert!(node_network(&links, &[]).networks.is_empty(), "{links:?}");
    }
    assert_eq!(node_network(&[vxlan, known], &[]).networks.len(), 1);
}

#[test]
fn the_tunnel_is_on_the_link_with_the_underlay_address() {
    let tunnel = |links: &[Link], on| node_network(links, &[address(on, "10.0.0.2")]).tunnel;
    let links = [link(2, "eth0"), link(3, "eth1"), framing(Framing::Other, link(4, "wg0"))];
    assert_eq!(tunnel(&links, 3), Some(("eth1".to_owned(), 4789)));
    // The programs are only on links with Ethernet headers.
    assert_eq!(tunnel(&links, 4), None);
    assert_eq!(tunnel(&links, 9), None);
}
