//! The part of the node's network that is not the overlay's, and the problems that it causes for the overlay.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use portolan_model::Remedy;

use crate::{
    Config,
    names::{self, Role},
    netlink::{Address, Kind, Link},
    networks::links::in_use,
};

/// The node's network outside the overlay.
#[derive(Debug)]
pub(crate) struct Underlay {
    /// The largest packet that fits into a VXLAN packet on the underlay, in bytes; `None` while no link has the node's
    /// underlay address.
    pub(crate) mtu: Option<u32>,
    /// The largest packet that fits into a WireGuard packet there; `None` in the same case.
    pub(crate) tunnel_mtu: Option<u32>,
    /// The node's IPv4 addresses outside the overlay.
    pub(crate) addresses: BTreeSet<Ipv4Addr>,
    /// Problems that disturb the overlay, worded for the user.
    pub(crate) problems: Vec<String>,
    /// The networks that have a bridge, by VNI. The value is true if tasks are attached.
    pub(crate) networks: BTreeMap<u32, bool>,
    /// True if another program's VXLAN link holds the overlay's UDP port.
    pub(crate) port_taken: bool,
}

/// The size of the VXLAN, UDP, Ethernet and outer IP headers (RFC 7348, section 5).
pub(crate) const OVERHEAD_V4: u32 = 50;
const OVERHEAD_V6: u32 = 70;
/// The MTU while the underlay's is unknown. It fits an Ethernet link of 1500 bytes.
pub(crate) const FALLBACK_MTU: u32 = 1500 - OVERHEAD_V6;
/// The same for the WireGuard link.
pub(crate) const FALLBACK_TUNNEL_MTU: u32 = 1408;
/// The smallest packet size that every IPv4 host must accept (RFC 791, section 3.2).
const MIN_MTU: u32 = 576;
/// The greatest length of an IPv4 packet, a number of 16 bits.
const MAX_MTU: u32 = 65_535;

impl Underlay {
    pub(crate) fn new(links: &[Link], addresses: &[Address], config: &Config) -> Self {
        let mut problems = Vec::new();
        let mtu = if let Some(link) = underlay_link(links, addresses, config.underlay) {
            let (mtu, problem) = mtu(link, config.underlay);
            problems.extend(problem);
            Some(mtu)
        } else {
            problems.push(format!(
                "no interface has the advertised address {}: VXLAN packets cannot be sent from it, and the \
                 overlay's MTU is a guess",
                config.underlay
            ));
            None
        };
        let taken: Vec<String> = port_taken(links, config.data_path_port).collect();
        let port_taken = !taken.is_empty();
        problems.extend(taken);
        let ours = |index: u32| {
            let link = links.iter().find(|link| link.index == index);
            link.is_some_and(|link| names::role(&link.name).is_some())
        };
        let elsewhere = addresses.iter().filter(|address| !ours(address.link));
        let in_use = in_use(links);
        let roles = || links.iter().filter_map(|link| names::role(&link.name));
        Self {
            mtu,
            tunnel_mtu: underlay_link(links, addresses, config.underlay)
                .map(|link| tunnel_mtu(link, config.underlay)),
            port_taken,
            addresses: elsewhere
                .filter_map(|address| match address.ip {
                    IpAddr::V4(ip) => Some(ip),
                    IpAddr::V6(_) => None,
                })
                .collect(),
            problems,
            networks: roles()
                .filter_map(|role| match role {
                    Role::Bridge(vni) => Some((vni, in_use.contains(&vni))),
                    Role::Vxlan => None,
                })
                .collect(),
        }
    }
}

pub(crate) fn underlay_link<'a>(
    links: &'a [Link],
    addresses: &[Address],
    underlay: IpAddr,
) -> Option<&'a Link> {
    let address = addresses.iter().find(|address| address.ip == underlay)?;
    links.iter().find(|link| link.index == address.link)
}

fn mtu(underlay: &Link, address: IpAddr) -> (u32, Option<String>) {
    let overhead = if address.is_ipv4() { OVERHEAD_V4 } else { OVERHEAD_V6 };
    let fits = underlay.mtu.saturating_sub(overhead);
    let problem = (fits < MIN_MTU).then(|| {
        format!(
            "interface {} has an MTU of {}, and VXLAN's overhead is {overhead}: the overlay needs at least {}, so its larger packets are fragmented",
            underlay.name,
            underlay.mtu,
            MIN_MTU + overhead
        )
    });
    (fits.clamp(MIN_MTU, MAX_MTU - overhead), problem)
}

/// WireGuard adds 32 bytes and the UDP and IP headers, and pads a packet to a multiple of 16 bytes.
fn tunnel_mtu(underlay: &Link, address: IpAddr) -> u32 {
    let overhead = if address.is_ipv4() { 60 } else { 80 };
    (underlay.mtu.min(MAX_MTU).saturating_sub(overhead) / 16 * 16).max(MIN_MTU + OVERHEAD_V4)
}

/// Reports VXLAN links of other programs that hold the overlay's UDP port.
fn port_taken(links: &[Link], port: u16) -> impl Iterator<Item = String> {
    let others = links.iter().filter(move |link| {
        link.up
            && matches!(link.kind, Kind::Vxlan { port: theirs, .. } if theirs == port)
            && names::role(&link.name).is_none()
    });
    others.map(move |link| {
        format!(
            "UDP port {port} is in use by VXLAN link {}: {}, the same on all nodes",
            link.name,
            Remedy::ChangeDataPathPort
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::Framing;

    fn link(index: u32, name: &str, mtu: u32, kind: Kind) -> Link {
        Link {
            index,
            name: name.to_owned(),
            kind,
            framing: Framing::Ethernet,
            mtu,
            mac: None,
            up: true,
            has_carrier: true,
            group: 0,
            master: None,
            alias: None,
            isolated: false,
        }
    }

    fn address(link: u32, ip: &str) -> Address {
        Address { link, ip: ip.parse().unwrap(), prefix: 24 }
    }

    fn config(underlay: &str) -> Config {
        Config {
            underlay: underlay.parse().unwrap(),
            data_path_port: 4789,
            node_address: None,
            resolver_port: None,
            public_address: None,
            gossip_port: None,
            vip_sockets: None,
        }
    }

    #[test]
    fn vxlan_takes_its_part_of_the_underlays_mtu() {
        let links = [
            link(2, "eth0", 1500, Kind::Other),
            link(3, "eth1", 9000, Kind::Other),
            link(4, "lo", 65_536, Kind::Other),
            link(5, "thin", 600, Kind::Other),
        ];
        let addresses = [
            address(2, "10.77.0.11"),
            address(2, "fd77::11"),
            address(3, "10.78.0.11"),
            address(4, "127.0.0.1"),
            address(5, "10.79.0.11"),
        ];
        let mtu = |ip| Underlay::new(&links, &addresses, &config(ip)).mtu.unwrap();
        assert_eq!(mtu("10.77.0.11"), 1450);
        assert_eq!(mtu("fd77::11"), 1430);
        assert_eq!(mtu("10.78.0.11"), 8950);
        assert_eq!(mtu("127.0.0.1"), 65_485);
        let tunnel = |ip| Underlay::new(&links, &addresses, &config(ip)).tunnel_mtu.unwrap();
        assert_eq!([tunnel("10.77.0.11"), tunnel("fd77::11")], [1440, FALLBACK_TUNNEL_MTU]);
        let thin = Underlay::new(&links, &addresses, &config("10.79.0.11"));
        assert_eq!(thin.mtu, Some(576));
        assert!(thin.problems.iter().any(|p| p.contains("thin")));
    }

    #[test]
    fn problems_are_reported() {
        let vxlan = |external| Kind::Vxlan { port: 4789, external };
        let links = [
            link(2, "flannel.1", 1450, vxlan(false)),
            link(3, "ptvx", 1450, vxlan(true)),
            link(4, "ptbr4096", 1450, Kind::Bridge),
        ];
        let addresses = [address(2, "10.1.0.0"), address(4, "10.208.1.1")];
        let seen = Underlay::new(&links, &addresses, &config("10.77.0.11"));
        assert_eq!(seen.addresses, ["10.1.0.0".parse().unwrap()].into());
        let [address, port] = seen.problems.as_slice() else {
            panic!("{:?}", seen.problems);
        };
        assert!(address.contains("10.77.0.11"));
        assert!(port.contains("flannel.1") && port.contains("4789"));
    }
}
