//! The ways by which clients reach the containers of a node, and the restrictions at each.

use serde::{Deserialize, Serialize};

/// One way into a published port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntranceRow {
    /// The address, port and protocol: `*:443/tcp`.
    pub port: String,
    /// `IPv4` or `IPv6`.
    pub family: String,
    /// The service or container behind it, such as `service web`.
    pub owner: String,
    /// The ID of the service, if there is one.
    pub service_id: Option<String>,
    /// `ebpf`, `relay`, `swarm_mesh`, `docker_nat`, `docker_proxy` or `docker_route`.
    pub carrier: String,
    /// True if it gets clients only while the fast path is down.
    pub is_fallback: bool,
    /// True if the task would not see the client's address. `client_address` closes such an entrance.
    pub hides_clients: bool,
    /// The restrictions that should hold here.
    pub restrictions: Vec<RestrictionRow>,
}

/// A restriction at one entrance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestrictionRow {
    /// `allow`, `bans`, `limits` or `client_address`.
    pub name: String,
    /// The part that enforces it, or `None` if nothing does.
    pub enforced_by: Option<String>,
    /// The reason why it is not enforced.
    pub reason: Option<String>,
}

/// The ports whose tasks would not see the addresses of some clients, for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HiddenClients {
    /// The ports, such as `*:25/tcp`. One that hides only its IPv6 clients ends with ` (IPv6)`.
    pub ports: Vec<String>,
    /// The reason.
    pub reason: String,
    /// True if that happens only while the fast path is down.
    pub is_fallback: bool,
    /// True if these clients are shut out, because the service has `client_address: required`.
    pub is_closed: bool,
}
