//! The request and the answer of `portolan encryption`.

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// The reasons why a switch does not happen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacles {
    /// The problems, with their nodes and remedies.
    pub lines: Vec<String>,
    /// True if a cause is known that does not pass by itself.
    pub are_lasting: bool,
}

/// A request to switch the encryption of the overlay in the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SwitchEncryption {
    /// True to turn it on.
    pub on: bool,
    /// True to turn it off although nodes are away.
    #[serde(default)]
    pub force: bool,
    /// True if Docker's overlay networks are meant. Turning them on also turns the overlay on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub docker: bool,
}

/// The encryption of the overlay, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionReport {
    /// `on` or `off`. During a switch it is `trial`, `starting` or `stopping`.
    pub state: String,
    /// True if the last command was `portolan encryption off`.
    #[serde(default)]
    pub turned_off: bool,
    /// True if Docker's overlay networks go through the tunnel too. Problems name the pairs of nodes where they do not.
    #[serde(default)]
    pub docker: bool,
    /// The other nodes. Empty while there is no tunnel.
    pub nodes: Vec<TunnelRow>,
    /// The traffic between nodes that Docker carries in clear text, each with its remedy.
    pub unencrypted: Vec<String>,
}

/// The way through WireGuard to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelRow {
    /// The node's name.
    pub node: String,
    /// True if the node answers through the tunnel.
    pub connected: bool,
    /// The node's address in the tunnel.
    pub address: Option<Ipv4Addr>,
    /// The address to which encrypted packets go.
    pub endpoint: Option<SocketAddr>,
    /// The seconds since the last handshake.
    pub handshake_age_s: Option<u64>,
    /// The bytes from the node, since its last boot.
    pub received_bytes: u64,
    /// The bytes to the node.
    pub sent_bytes: u64,
}
