//! What the node's configuration and its machine fix for the life of an agent.

use std::net::IpAddr;

use ipnetwork::Ipv4Network;
use portolan_model::IngressCalls;

use super::PortLimit;

/// The settings of a [`crate::Node`].
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// The node's zone.
    pub zone: Option<String>,
    /// The node's `ingress_calls`.
    pub ingress_calls: Option<IngressCalls>,
    /// True with `ipv6_clients = "auto"`.
    pub auto_ipv6: bool,
    /// The default of the option `hold`.
    pub hold_ms: u32,
    /// The subnet for the ingress network if the cluster has none yet. With `None` the node chooses one.
    pub ingress_subnet: Option<Ipv4Network>,
    /// The node's address on its link, if it is behind 1:1 NAT.
    pub local_address: Option<IpAddr>,
    /// The UDP port of WireGuard.
    pub wireguard_port: u16,
    /// A number that changes when the machine boots.
    pub boot: Option<u32>,
    /// The private ranges of the hosts to which this node had connections when the agent started.
    pub used_ranges: Vec<Ipv4Network>,
    /// The number of published ports that this node can serve. `None` means no limit.
    pub port_limit: Option<PortLimit>,
    /// The number of records of one node that this node can hold. `None` means no limit.
    pub max_records: Option<usize>,
}

impl Settings {
    /// Returns [`Self::max_records`] as the node's record has it.
    pub(crate) fn record_limit(&self) -> u32 {
        self.max_records.and_then(|most| u32::try_from(most).ok()).unwrap_or(u32::MAX)
    }
}
