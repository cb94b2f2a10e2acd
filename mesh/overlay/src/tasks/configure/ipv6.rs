//! IPv6 at the task's end of a veth pair, for clients outside that use IPv6.
//!
//! The task has the IPv6 address derived from its IPv4 address, and a gateway for its answers. It has no prefix, no
//! other neighbours and no routes to other tasks. The gateway does not answer neighbour discovery, so the task has a
//! permanent neighbour entry for it. Only the fast path handles frames to the gateway.
//!
//! Rules send only packets from the published ports, and ICMP errors, to the gateway. If the gateway were the default
//! route for all packets, a task without other IPv6 would try to reach every IPv6 address through it, in vain.
//! Without a default route the kernel tells the task at once that there is no route.
//!
//! For a UDP socket, the kernel stores a path's MTU at the route that it finds without protocol and ports
//! (`ip6_update_pmtu`). No rule can ask for their absence. So in a task with UDP ports, further rules refuse all other
//! TCP and UDP packets from the address, and a last one leads the rest to the gateway.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use portolan_model::{MacAddress, Protocol, ipv6_of};

use super::set_routes;
use crate::{
    AttachEndpoint, OverlayError,
    error::Doing,
    names::TASK_RULE_PRIORITY,
    netlink::{ANYWHERE_V6, Address, Family, Hop, Link, Neighbour, Netlink, Route, Rule, Selector},
    netns::Netns,
    sysctl,
};

/// The metric that the kernel uses if none is given.
const METRIC: u32 = 1024;

/// Returns the IPv6 address of a task's end.
pub(super) fn address(endpoint: &AttachEndpoint) -> IpAddr {
    ipv6_of(endpoint.vni, endpoint.address).into()
}

/// Enables IPv6 on the task's end if it needs an address, and disables it if the end has one that it no longer needs.
/// Call this before the link goes up, so that the kernel adds no other addresses.
pub(super) fn allow(
    netns: &Netns,
    inside: &mut Netlink,
    link: &Link,
    endpoint: &AttachEndpoint,
) -> Result<(), OverlayError> {
    let set = |write: fn(&str) -> Result<(), OverlayError>| {
        let written = netns.run(|| Ok(write(&link.name)));
        written.map_err(|source| OverlayError::Setting {
            path: sysctl::ipv6_switch(&link.name),
            source,
        })?
    };
    if endpoint.has_ipv6() {
        return set(sysctl::enable_ipv6);
    }
    let addresses = inside.addresses().doing("list", || "addresses".into())?;
    if addresses.contains(&own(link, endpoint)) {
        set(sysctl::disable_ipv6)?;
    }
    Ok(())
}

/// Adds the address to the task's end, and a gateway in a separate routing table.
pub(super) fn route_answers(
    inside: &mut Netlink,
    link: &Link,
    table: u32,
    endpoint: &AttachEndpoint,
) -> Result<(), OverlayError> {
    let own = own(link, endpoint);
    let addresses = inside.addresses().doing("list", || "addresses".into())?;
    if !addresses.contains(&own) {
        inside.add_address(&own).doing("add", || format!("the task's address {}", own.ip))?;
    }
    let gateway: IpAddr = ipv6_of(endpoint.vni, endpoint.gateway).into();
    inside
        .set_neighbour(&Neighbour {
            link: link.index,
            ip: gateway,
            mac: MacAddress::of_address(endpoint.gateway),
        })
        .doing("set", || format!("the task's neighbour {gateway}"))?;
    let (link, source) = (link.index, own.ip);
    let route = |destination, hop| Route { table, destination, metric: METRIC, hop };
    let by_gateway = Hop::Gateway { link, gateway, source };
    let routes = [
        // The kernel only accepts a gateway if a route says that it is on the link.
        route(IpNetwork::from(gateway), Hop::Link { link, source }),
        route(ANYWHERE_V6, by_gateway),
    ];
    set_routes(inside, Family::V6, &routes)
}

/// Returns the rules that send answers to the gateway.
pub(super) fn rules(table: u32, endpoint: &AttachEndpoint) -> impl Iterator<Item = Rule> {
    let own = ipv6_of(endpoint.vni, endpoint.address);
    let served = endpoint.ipv6.iter().map(move |ports| Selector::Served(own, *ports));
    let answers = served.chain([Selector::Errors(own)]).map(|selector| (0, selector));
    let path_mtu = [
        (1, Selector::Refused(own, Protocol::Tcp)),
        (1, Selector::Refused(own, Protocol::Udp)),
        (2, Selector::Source(own.into())),
    ];
    let path_mtu = path_mtu.into_iter().filter(|_| !endpoint.udp.is_empty());
    answers.chain(path_mtu).map(move |(later, selector)| Rule {
        priority: TASK_RULE_PRIORITY + later,
        selector,
        table,
    })
}

fn own(link: &Link, endpoint: &AttachEndpoint) -> Address {
    let ip = address(endpoint);
    Address { link: link.index, ip, prefix: Family::of(ip).bits() }
}
