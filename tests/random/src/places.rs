//! The namespaces and addresses behind the model's routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use crate::model::{Client, Entry, Group, Ip, Route, Target};

pub(crate) const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
/// The published port of the containers that Docker serves.
pub(crate) const DOCKER_PORT: u16 = 9090;
/// The first node's end of the VPN.
const VPN_END: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 11);
const TARGET_PORT: u16 = 80;

/// The places of the clients and the tasks at one moment.
#[derive(Debug, Default)]
pub(crate) struct Places {
    /// The network namespace of each client.
    pub namespaces: BTreeMap<Client, File>,
    /// The addresses of the tasks and the services on the network `app`.
    pub addresses: BTreeMap<Target, IpAddr>,
}

impl Places {
    /// Returns the address that a client dials, if its target has one.
    pub(crate) fn destination(&self, route: Route) -> Option<SocketAddr> {
        let (node, port) = match route.target {
            Target::Port(name, Entry::Floating) => return Some((FLOATING, name.port()).into()),
            Target::Port(name, Entry::Node(node)) => (node, name.port()),
            Target::DockerPort(node) => (node, DOCKER_PORT),
            Target::Vip(_) | Target::Task(_) => {
                return self.addresses.get(&route.target).map(|ip| (*ip, TARGET_PORT).into());
            }
        };
        let ip: IpAddr = match (route.client, route.ip) {
            (Client::Outside(Group::Vpn), _) => VPN_END.into(),
            (_, Ip::V4) => node_address(node).into(),
            (Client::Host(_), Ip::V6) => Ipv6Addr::LOCALHOST.into(),
            (_, Ip::V6) => Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x11 + node as u16).into(),
        };
        Some((ip, port).into())
    }
}

/// Returns a node's address in the lab.
pub(crate) const fn node_address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 11 + node as u8)
}

/// Returns the IPv4 and the IPv6 range of a group. They are reserved for tests and examples (RFC 2544, 5737 and 3849).
pub(crate) const fn ranges(group: Group) -> [&'static str; 2] {
    match group {
        Group::Friends => ["198.18.0.0/16", "2001:db8:1::/48"],
        Group::Strangers => ["198.19.0.0/17", "2001:db8:2::/48"],
        Group::Regular => ["203.0.113.7", "2001:db8:3::/64"],
        Group::Vpn => ["198.19.128.0/17", "2001:db8:4::/48"],
    }
}

/// Returns one client of a group. Except for the regular client, neighbouring numbers give different clients.
pub(crate) fn source(group: Group, ip: Ip, number: usize) -> IpAddr {
    let (high, low) = ((number / 250 % 128) as u8, (number % 250 + 1) as u8);
    let subnet = if group == Group::Regular { 0 } else { u16::from_be_bytes([high, low]) };
    match (group, ip) {
        (_, Ip::V6) => Ipv6Addr::new(0x2001, 0xdb8, group as u16 + 1, subnet, 0, 0, 0, 1).into(),
        (Group::Friends, Ip::V4) => [198, 18, high, low].into(),
        (Group::Strangers, Ip::V4) => [198, 19, high, low].into(),
        (Group::Regular, Ip::V4) => [203, 0, 113, 7].into(),
        (Group::Vpn, Ip::V4) => [198, 19, 128 + high, low].into(),
    }
}

/// Like [`source`], but returns no client in `spent`. The addresses repeat after 32,000 numbers, which a long trace reaches.
pub(crate) fn unspent_source(
    group: Group,
    ip: Ip,
    number: usize,
    spent: &BTreeSet<IpAddr>,
) -> IpAddr {
    // A large stride leaves the next addresses to the next clients.
    let mut candidates = (0..=spent.len()).map(|skips| source(group, ip, number + skips * 7919));
    candidates.find(|address| !spent.contains(address)).unwrap_or_else(|| source(group, ip, number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_client_does_not_inherit_the_spent_rate_of_an_early_one() {
        let early = source(Group::Vpn, Ip::V4, 7);
        let late = |spent| unspent_source(Group::Vpn, Ip::V4, 32_007, &spent);

        assert_eq!(late(BTreeSet::new()), early);
        assert_ne!(late(BTreeSet::from([early])), early);
    }
}
