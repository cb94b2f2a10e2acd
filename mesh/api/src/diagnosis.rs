//! The answers of the diagnostic commands: `explain`, `verify` and `netcheck`.

use std::net::SocketAddr;

use portolan_model::Rules;
use serde::{Deserialize, Serialize};

use super::{EntranceRow, PortRow, ServiceRow, TaskRow, UnheldCaller};

/// The answer to `portolan explain`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// The services that match.
    pub services: Vec<ExplainedService>,
    /// The client, if its address was given.
    pub client: Option<ExplainedClient>,
    /// Names and ports that are similar, if nothing matches.
    pub near: Vec<String>,
    /// The parts of a range of clients that are treated differently, if a range was given.
    #[serde(default)]
    pub parts: Vec<ExplainedPart>,
}

/// Neighbouring clients that are treated alike.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedPart {
    /// The first address.
    pub first: std::net::IpAddr,
    /// The last address.
    pub last: std::net::IpAddr,
    /// Their treatment, or `None` for the rest of a range that has too many parts.
    pub client: Option<ExplainedClient>,
}

/// A service, and its state on each node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedService {
    /// The service.
    pub service: ServiceRow,
    /// The tasks.
    pub tasks: Vec<TaskRow>,
    /// The nodes, the one that was asked first.
    pub nodes: Vec<NodeService>,
    /// True if its packets between nodes go through WireGuard.
    #[serde(default)]
    pub encrypted: bool,
    /// True if none of its traffic crosses Portolan's overlay, so that `encrypted` does not apply.
    #[serde(default)]
    pub is_off_overlay: bool,
    /// The rules of its tasks. There are several if the labels of its containers differ.
    #[serde(default)]
    pub rules: Vec<Rules>,
    /// The service and its canaries, if it has any or is one.
    #[serde(default)]
    pub sides: Vec<CanarySide>,
    /// Settings that work now, and will harm clients later, each with its remedy.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The callers that its `hold` does not cover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unheld_callers: Vec<UnheldCaller>,
    /// The floating addresses that it declares, or names in a port.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<crate::AddressRow>,
}

/// A service with canaries, or one of these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanarySide {
    /// The service's name.
    pub service: String,
    /// Its share of the new connections while all sides have a task, in percent.
    pub share: u8,
    /// The number of its healthy tasks.
    pub healthy: usize,
}

/// The connections to one side through one node, since that node's agent started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SideTraffic {
    /// The service's name.
    pub service: String,
    /// The new connections.
    pub connections: u64,
    /// The attempts that a task refused or did not answer.
    pub failed: u64,
}

/// A service on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeService {
    /// The node's name.
    pub node: String,
    /// The service's ports there.
    pub ports: Vec<PortRow>,
    /// The node's problems that concern the service, with remedies.
    pub problems: Vec<String>,
    /// The ways by which clients reach these ports, if the service restricts them.
    #[serde(default)]
    pub entrances: Vec<EntranceRow>,
    /// The connections to each of [`ExplainedService::sides`].
    #[serde(default)]
    pub sides: Vec<SideTraffic>,
    /// True if the node's agent has not answered. The node may still serve the ports.
    #[serde(default)]
    pub is_silent: bool,
}

/// The published ports that a client reaches on the answering node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedClient {
    /// The number of published ports that the client reaches.
    pub open: usize,
    /// The published ports that the client does not reach, each with the reason: `*:8080/tcp of
    /// web: ...`.
    pub closed: Vec<String>,
    /// The ports in `open` that the fast path takes from the gate, after the firewall: `*:8080/tcp`.
    #[serde(default)]
    pub by_gate: Vec<String>,
    /// The ports in `open` whose tasks do not see the client's address, because the relay or Docker carries its flows.
    #[serde(default)]
    pub hidden: Vec<String>,
    /// The ports in `open` at which a firewall rule that only the kernel can evaluate may still drop the client, each with the rule.
    #[serde(default)]
    pub uncertain: Vec<String>,
    /// The ports in `open` that limit each client, with their limits.
    #[serde(default)]
    pub limited: Vec<String>,
    /// The bans of the client.
    #[serde(default)]
    pub bans: Vec<crate::BanRow>,
    /// The restrictions that should keep the client out or limit it, and that may not, each with its port and the reason.
    #[serde(default)]
    pub not_enforced: Vec<String>,
    /// The named allow lists that let the client in at ports in `open`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_by: Vec<crate::AllowedBy>,
}

/// A check of `portolan verify`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The two sides that were compared.
    pub name: String,
    /// The differences; empty if the sides agree.
    pub differences: Vec<String>,
    /// The remedy for the differences.
    pub remedy: String,
}

/// The connections between the answering node and another one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerRow {
    /// The other node's name.
    pub node: String,
    /// The address.
    pub address: String,
    /// One round trip in milliseconds; `None` if the node does not answer over TCP.
    pub delay_ms: Option<f64>,
    /// The packets that arrive from the other node.
    pub from: Arrived,
    /// The packets that arrive at the other node; `None` if it does not answer.
    pub to: Option<Arrived>,
    /// The address to which WireGuard sends, while the overlay is encrypted.
    #[serde(default)]
    pub tunnel: Option<SocketAddr>,
    /// The problems with their remedies. Those that the other node sees begin with its name.
    pub problems: Vec<String>,
    /// The problems that the answering node sees itself.
    #[serde(default)]
    pub local_problems: Vec<String>,
}

/// The kinds of packets that arrive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "each kind arrives or not")]
pub struct Arrived {
    /// Gossip over UDP.
    pub gossip: bool,
    /// Small packets through the overlay.
    pub overlay: bool,
    /// Packets through the overlay that are as large as its MTU.
    pub full_size: bool,
    /// Small packets through the overlay that have no UDP checksum.
    #[serde(default)]
    pub unchecked: bool,
}

impl Arrived {
    /// Returns true if packets of all kinds arrive.
    pub fn all(self) -> bool {
        self.gossip && self.overlay && self.full_size
    }
}
