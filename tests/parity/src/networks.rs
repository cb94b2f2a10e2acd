//! Names for addresses, so that answers do not depend on the addresses that Docker happened to assign.

use std::net::IpAddr;

use anyhow::{Context, Result};
use ipnetwork::IpNetwork;
use portolan_e2e::rows;
use serde_json::Value;

/// The name of the network between the machines.
pub(crate) const LAN: &str = "the LAN";
/// The name of an address that is neither Docker's nor the LAN's.
pub(crate) const FOREIGN: &str = "a foreign address";
pub(crate) const INGRESS: &str = "ingress";
pub(crate) const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// The subnets of `portolan_testbed::Lab`.
const LAN_SUBNETS: [&str; 2] = ["10.77.0.0/24", "fd77::/64"];

/// The subnets that exist without Portolan, each with its network's name.
#[derive(Debug)]
pub(crate) struct Networks {
    subnets: Vec<(IpNetwork, String)>,
    /// The address of Swarm's balancer on each node's `docker_gwbridge`.
    pub(crate) balancers: Vec<IpAddr>,
}

impl Networks {
    /// Parses the output of `docker network inspect` on each node.
    pub(crate) fn parse(nodes: &[Value]) -> Result<Self> {
        let mut subnets = Vec::new();
        let mut balancers = Vec::new();
        for subnet in LAN_SUBNETS {
            subnets.push((subnet.parse()?, LAN.to_owned()));
        }

        for network in nodes.iter().flat_map(rows) {
            let name = network["Name"].as_str().context("a network has no name")?;
            let ranges = network.pointer("/IPAM/Config").into_iter().flat_map(rows);
            for subnet in ranges.filter_map(|range| range["Subnet"].as_str()) {
                subnets.push((subnet.parse()?, name.to_owned()));
            }
            if name == GATEWAY_BRIDGE {
                let address = network.pointer("/Containers/ingress-sbox/IPv4Address");
                let address = address.and_then(Value::as_str).context("Swarm has no balancer")?;
                balancers.push(address.parse::<IpNetwork>()?.ip());
            }
        }
        Ok(Self { subnets, balancers })
    }

    /// Returns the name of the network that contains an address, or [`FOREIGN`].
    pub(crate) fn name(&self, address: IpAddr) -> &str {
        let found = self.subnets.iter().find(|(subnet, _)| subnet.contains(address));
        found.map_or(FOREIGN, |(_, name)| name)
    }
}
