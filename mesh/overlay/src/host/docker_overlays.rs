//! What the tunnel needs to know of Docker's overlay networks, and the MTU that their containers need for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use ipnetwork::Ipv4Network;

use super::docker_sandboxes::{is_docker_balancer, networks};
use crate::{
    netlink::{
        Kind, Netlink, NetlinkError,
        docker::{RouteTable, SizedRoute},
    },
    netns::{Netns, NetnsRef, if_present},
};

/// The bytes that Docker reserves for IPsec on a network with `--opt encrypted`.
const IPSEC: u32 = 26;
/// The bytes that WireGuard adds between IPv4 addresses.
const WIREGUARD: u32 = 60;

/// The links of Docker's overlay networks on this node, by the start of each network's id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerLinks(pub BTreeMap<String, OverlayLinks>);

/// The contents of one overlay network's namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OverlayLinks {
    /// The UDP ports of its VXLAN links.
    pub ports: BTreeSet<u16>,
    /// The addresses of the nodes to which they send.
    pub remotes: BTreeSet<IpAddr>,
    /// The IPv4 subnets of its bridges.
    pub subnets: Vec<Ipv4Network>,
}

impl OverlayLinks {
    fn read(netlink: &mut Netlink) -> Result<Self, NetlinkError> {
        let ports = netlink.links()?.into_iter().filter_map(|link| match link.kind {
            Kind::Vxlan { port, .. } => Some(port),
            _ => None,
        });
        let subnets = netlink.addresses()?.into_iter().filter_map(|address| match address.ip {
            IpAddr::V4(ip) if !ip.is_loopback() => Ipv4Network::new(ip, address.prefix).ok(),
            _ => None,
        });
        Ok(Self {
            ports: ports.collect(),
            remotes: netlink.vxlan_remotes()?.into_iter().collect(),
            subnets: subnets.collect(),
        })
    }
}

impl DockerLinks {
    /// Reads the namespaces in a directory. Leaves out the networks that cannot be read, so compare the result with the
    /// API.
    pub fn read(dir: &Path) -> Self {
        let read = |(id, mut netlink)| Some((id, OverlayLinks::read(&mut netlink).ok()?));
        Self(networks(dir).filter_map(read).collect())
    }

    /// Returns the links of the network with this id.
    pub fn of(&self, network: &str) -> Option<&OverlayLinks> {
        self.0.iter().find(|(start, _)| network.starts_with(*start)).map(|(_, links)| links)
    }

    /// Returns the UDP ports of all VXLAN links.
    pub fn ports(&self) -> BTreeSet<u16> {
        self.0.values().flat_map(|links| &links.ports).copied().collect()
    }

    /// Returns the addresses of the nodes to which any of them sends.
    pub fn remotes(&self) -> BTreeSet<IpAddr> {
        self.0.values().flat_map(|links| &links.remotes).copied().collect()
    }

    /// Gives the containers routes with which their packets fit into `mtu`, or with `None` removes them. The links keep their
    /// MTU, because they would drop the larger packets of other containers.
    ///
    /// # Errors
    /// Returns the first error. The other containers are changed.
    pub fn limit_packets(
        &self,
        containers: BTreeMap<PathBuf, BTreeSet<String>>,
        mtu: Option<u32>,
    ) -> io::Result<()> {
        let mut done = Ok(());
        // A balancer needs no routes, because both ends of its connections offer smaller segments.
        for (path, on) in containers.into_iter().filter(|(it, _)| !is_docker_balancer(it)) {
            let networks = on.iter().filter_map(|id| self.0.get(id));
            let subnets: Vec<_> = networks.flat_map(|links| &links.subnets).collect();
            // The container may have ended.
            let inside = Netns::open(&NetnsRef::Path(path.clone())).and_then(|it| it.netlink());
            let Some(inside) = if_present(inside).transpose() else { continue };
            let limited =
                inside.and_then(|mut it| limit(&mut it, &subnets, mtu).map_err(io::Error::other));
            let named = |error| io::Error::other(format!("{}: {error}", path.display()));
            done = done.and(limited.map_err(named));
        }
        done
    }
}

/// Adds a route for each half of a subnet, which wins over the kernel's own route.
fn limit(
    netlink: &mut Netlink,
    subnets: &[&Ipv4Network],
    fits: Option<u32>,
) -> Result<(), NetlinkError> {
    let (links, addresses) = (netlink.links()?, netlink.addresses()?);
    let mut routes = BTreeSet::new();
    for address in addresses {
        let IpAddr::V4(ip) = address.ip else { continue };
        let subnet = subnets.iter().find(|it| it.contains(ip) && it.prefix() == address.prefix);
        let link = links.iter().find(|link| link.index == address.link && link.up);
        let Some(((subnet, link), fits)) = subnet.zip(link).zip(fits) else { continue };
        let Some(mtu) = route_mtu(link.mtu, fits) else { continue };
        for end in [subnet.network(), subnet.broadcast()] {
            let half = Ipv4Network::new(end, subnet.prefix() + 1);
            let half = half.and_then(|half| Ipv4Network::new(half.network(), half.prefix()));
            let link = Some(link.index);
            routes.extend(half.map(|to| SizedRoute { to, link, source: Some(ip), mtu: Some(mtu) }));
        }
    }
    netlink.set_sized_routes(RouteTable::Container, &routes, true)
}

/// Returns `None` if the link's own MTU is small enough. A link does not show whether its network has IPsec, but one that has
/// is smaller by as much.
fn route_mtu(link: u32, fits: u32) -> Option<u32> {
    (link + IPSEC > fits).then(|| link.saturating_sub(WIREGUARD).min(fits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_fit_into_the_tunnel() {
        assert_eq!(route_mtu(1450, 1390), Some(1390));
        assert_eq!(route_mtu(1450 - IPSEC, 1390), Some(1390 - IPSEC));
        assert_eq!(route_mtu(1450, 1326), Some(1326), "the card has an MTU of 1450");
        assert_eq!([route_mtu(1450, 8878), route_mtu(1300, 1390)], [None; 2]);
    }
}
