//! The relevant fields of the engine's JSON. Nulls were removed before, and every field may be
//! missing.

mod container;
mod swarm;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Deserializer};

use super::{DockerNetwork, Engine, FirewallBackend, Swarm, time::unix_ms};

pub(super) use container::{Inspected, Summary};
pub(super) use swarm::{Node, Service, Task};

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Info {
    name: String,
    server_version: String,
    security_options: Vec<String>,
    swarm: SwarmInfo,
    firewall_backend: Firewall,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct Firewall {
    driver: String,
}

impl From<Firewall> for FirewallBackend {
    fn from(firewall: Firewall) -> Self {
        // The name may have a suffix, as in `iptables+firewalld`.
        match firewall.driver.split('+').next() {
            Some("" | "iptables") => Self::Iptables,
            Some("nftables") => Self::Nftables,
            _ => Self::Other(firewall.driver),
        }
    }
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct SwarmInfo {
    #[serde(rename = "NodeID")]
    node_id: String,
    node_addr: String,
    local_node_state: String,
    control_available: bool,
    error: String,
    remote_managers: Vec<Manager>,
    cluster: Cluster,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct Cluster {
    data_path_port: u16,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct Manager {
    addr: String,
}

impl From<Info> for Engine {
    fn from(info: Info) -> Self {
        let swarm = info.swarm;
        let within = !matches!(swarm.local_node_state.as_str(), "" | "inactive");
        Self {
            name: info.name,
            version: info.server_version,
            is_rootless: info.security_options.iter().any(|option| option == "name=rootless"),
            firewall: info.firewall_backend.into(),
            swarm: within.then(|| Swarm {
                address: address(&swarm.node_addr),
                manager: swarm.control_available,
                managers: swarm.remote_managers.iter().filter_map(|m| address(&m.addr)).collect(),
                data_path_port: Some(swarm.cluster.data_path_port).filter(|port| *port != 0),
                node_id: swarm.node_id,
                state: swarm.local_node_state,
                error: swarm.error,
            }),
        }
    }
}

/// Reads a count or a length of time. The engine has 64 bits for them, and writes -1 for "unlimited". A negative number
/// becomes `None`, and one that is too large becomes the maximum.
fn amount<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    let number = serde_json::Number::deserialize(from)?;
    Ok(number.as_u64().map(|number| u32::try_from(number).unwrap_or(u32::MAX)))
}

/// Parses the address of a machine, with or without a port. Returns `None` for an unspecified
/// address.
fn address(text: &str) -> Option<IpAddr> {
    let plain = text.parse::<IpAddr>().ok();
    let ip = plain.or_else(|| Some(text.parse::<std::net::SocketAddr>().ok()?.ip()))?;
    (!ip.is_unspecified()).then_some(ip)
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Network {
    id: String,
    name: String,
    driver: String,
    scope: String,
    internal: bool,
    ingress: bool,
    created: String,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    options: BTreeMap<String, String>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct Ipam {
    config: Vec<Pool>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct Pool {
    subnet: String,
    gateway: String,
}

impl Pool {
    /// After its first start, Docker lists no gateway for `docker0`. It then has the subnet's first address.
    fn gateway(&self) -> Option<IpAddr> {
        // This also accepts a gateway with a prefix length.
        if let Ok(listed) = self.gateway.parse::<IpNetwork>() {
            return Some(listed.ip());
        }
        match self.subnet.parse::<IpNetwork>().ok()?.network() {
            IpAddr::V4(base) => Some(Ipv4Addr::from_bits(base.to_bits() | 1).into()),
            IpAddr::V6(base) => Some(Ipv6Addr::from_bits(base.to_bits() | 1).into()),
        }
    }
}

impl From<Network> for DockerNetwork {
    fn from(network: Network) -> Self {
        let mut pools = network.ipam.config.iter();
        Self {
            id: network.id,
            name: network.name,
            driver: network.driver,
            swarm: network.scope == "swarm",
            internal: network.internal,
            ingress: network.ingress,
            subnet: pools.find_map(|pool| pool.subnet.parse().ok()),
            gateways: network.ipam.config.iter().filter_map(Pool::gateway).collect(),
            options: network.options,
            created_ms: unix_ms(&network.created).unwrap_or_default(),
        }
    }
}
