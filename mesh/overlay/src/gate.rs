//! The links of the gate: a veth pair, and routes to the addresses behind it. Packets that the kernel forwards there reach the
//! fast path after they have passed the firewall.

use std::{collections::BTreeSet, net::Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};
use portolan_model::{GateLinks, INGRESS_VNI, MacAddress, claims, ipv6_of};

use crate::{
    OverlayError,
    error::Doing,
    names::{GATE, GATE_FAR_END, GATE_METRIC},
    netlink::{Hop, Kind, Link, MAIN_TABLE, Netlink, NewLink, Peer, Route, ignore_gone},
    networks::links::by_name,
    packet_sizes::{IPV6_MIN_MTU, Mtus},
    sysctl,
};

/// The Ethernet addresses of the two ends. The fast path has them too (`ebpf/bpf/gate.h`).
const MAC: MacAddress = MacAddress([2, 0x67, 0, 0, 0, 1]);
const FAR_MAC: MacAddress = MacAddress([2, 0x67, 0, 0, 0, 2]);

/// The gate of this node.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    /// The index and the MTU of the link when the routes were set, and their destinations.
    routed: Option<(u32, Mtus, BTreeSet<IpNetwork>)>,
}

impl Gate {
    /// Creates or repairs the gate. `subnet` is that of the ingress network, and `elsewhere` are the ranges to which the
    /// node's own routes lead. With the overlay's `mtus`, the kernel itself answers packets that do not fit the tunnel.
    pub(crate) fn ensure(
        &mut self,
        netlink: &mut Netlink,
        present: &[Link],
        (subnet, elsewhere): (Ipv4Network, &[Ipv4Network]),
        mtus: Mtus,
    ) -> Result<GateLinks, OverlayError> {
        let mtu = mtus.clients;
        if find(present).is_none() {
            let peer = Some(Peer { name: GATE_FAR_END, mac: FAR_MAC, netns: None });
            let kind = Kind::Veth;
            let pair = NewLink { name: GATE, mtu, mac: Some(MAC), bridge: None, peer, kind };
            netlink.add_link(&pair).doing("add", || format!("link {GATE}"))?;
        }
        let end = |netlink: &mut Netlink, name: &str| {
            let known = present.iter().find(|link| link.name == name).cloned();
            known.map_or_else(|| by_name(netlink, name), Ok)
        };
        let (near, far) = (end(netlink, GATE)?, end(netlink, GATE_FAR_END)?);
        if near.kind != Kind::Veth {
            return Err(OverlayError::NameTaken { name: GATE.to_owned(), expected: "veth link" });
        }
        let has_ipv6 = mtus.link >= IPV6_MIN_MTU && sysctl::no_ipv6().is_none();
        let ranges = ranges(subnet, elsewhere, has_ipv6);
        let wanted = (near.index, mtus, ranges.clone());
        let is_whole = [&near, &far].iter().all(|link| link.up && link.mtu == mtu);
        if !is_whole || self.routed.as_ref() != Some(&wanted) {
            for link in [&far, &near] {
                netlink
                    .set_mtu(link.index, mtu)
                    .doing("set", || format!("MTU of link {}", link.name))?;
            }
            sysctl::write(GATE_FAR_END)?;
            sysctl::forward(GATE)?;
            if has_ipv6 {
                sysctl::enable_ipv6(GATE)?;
            }
            for link in [&far, &near] {
                let up = netlink.set_up_without_neighbours(link.index);
                up.doing("bring up", || format!("link {}", link.name))?;
            }
            // The kernel resets this value when the link comes up.
            if has_ipv6 {
                sysctl::set_ipv6_mtu(GATE, mtus.link)?;
            }
            let before = self.routed.iter().flat_map(|(_, _, ranges)| ranges);
            for old in before.filter(|old| !ranges.contains(old)) {
                ignore_gone(netlink.remove_route(MAIN_TABLE, *old, GATE_METRIC))
                    .doing("remove", || format!("route {old}"))?;
            }
            for &destination in &ranges {
                let hop = Hop::Through { link: near.index };
                let route = Route { table: MAIN_TABLE, destination, metric: GATE_METRIC, hop };
                netlink.set_route(&route).doing("set", || format!("route {destination}"))?;
            }
            self.routed = Some(wanted);
        }
        Ok(GateLinks {
            near_end: near.name,
            far_end: far.name,
            mtu: mtus.link,
            ranges,
            // The caller knows the node's policies of IPsec, and corrects this.
            has_ipsec_clients: true,
        })
    }

    /// Makes the next look set the routes again, which another program may have removed.
    pub(crate) fn doubt(&mut self) {
        if let Some((index, ..)) = &mut self.routed {
            *index = 0;
        }
    }
}

/// Returns the kernel's end of the gate.
pub(crate) fn find(present: &[Link]) -> Option<&Link> {
    present.iter().find(|link| link.name == GATE)
}

/// Removes the gate, if there is one.
pub(crate) fn remove(netlink: &mut Netlink, present: &[Link]) -> Result<(), OverlayError> {
    let Some(link) = find(present).filter(|link| link.kind == Kind::Veth) else { return Ok(()) };
    ignore_gone(netlink.remove_link(link.index)).doing("remove", || format!("link {GATE}"))
}

/// Returns the addresses behind the gate. They must not hide hosts on one of the node's own networks.
fn ranges(subnet: Ipv4Network, elsewhere: &[Ipv4Network], has_ipv6: bool) -> BTreeSet<IpNetwork> {
    let v4 = claims::gate_range(subnet);
    let is_used =
        elsewhere.iter().any(|other| other.prefix() >= claims::WIDE && other.overlaps(v4));
    let first: Ipv4Addr = v4.network();
    let v6 = IpNetwork::new(ipv6_of(INGRESS_VNI, first).into(), 96 + v4.prefix()).ok();
    (!is_used).then_some(v4.into()).into_iter().chain(v6.filter(|_| has_ipv6)).collect()
}
