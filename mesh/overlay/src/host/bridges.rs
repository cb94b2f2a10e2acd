//! The subnets of the node's links, and the bridges of other programs, such as container engines.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;

use super::node_address::has_only_containers;
use crate::{
    names,
    netlink::{Kind, LinkTable, NetlinkError},
};

/// A bridge that Portolan did not create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignBridge {
    /// The interface name.
    pub name: String,
    /// The node's addresses on it.
    pub addresses: Vec<IpNetwork>,
    /// True if all its ports are veth interfaces, and it does not have the underlay address.
    pub has_only_containers: bool,
}

impl LinkTable {
    /// Lists the bridges of other programs as they are now.
    ///
    /// # Errors
    /// The kernel does not list its links or addresses.
    pub fn foreign_bridges(&self, underlay: IpAddr) -> Result<Vec<ForeignBridge>, NetlinkError> {
        let links = self.links()?;
        let addresses = self.addresses()?;

        let foreign = links
            .iter()
            .filter(|link| link.kind == Kind::Bridge && names::role(&link.name).is_none());
        let bridges = foreign.map(|link| {
            let own = addresses.iter().filter(|address| address.link == link.index);
            ForeignBridge {
                name: link.name.clone(),
                addresses: own.filter_map(|own| IpNetwork::new(own.ip, own.prefix).ok()).collect(),
                has_only_containers: has_only_containers(&links, &addresses, underlay, link.index),
            }
        });
        Ok(bridges.collect())
    }

    /// Returns the node's addresses with their subnets, by the name of the link. Every link has an entry.
    ///
    /// # Errors
    /// The kernel does not list its links or addresses.
    pub fn subnets(&self) -> Result<BTreeMap<String, BTreeSet<IpNetwork>>, NetlinkError> {
        let mut by_index: BTreeMap<u32, BTreeSet<IpNetwork>> = BTreeMap::new();
        for address in self.addresses()? {
            // All links have the same `fe80::/64`.
            if !matches!(address.ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
                let subnet = IpNetwork::new(address.ip, address.prefix);
                by_index.entry(address.link).or_default().extend(subnet);
            }
        }

        let links = self.links()?.into_iter();
        Ok(links
            .map(|link| (link.name, by_index.remove(&link.index).unwrap_or_default()))
            .collect())
    }
}
