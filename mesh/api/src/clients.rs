//! The clients of published ports: the answer to `portolan top`, and bans.

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::Unanswered;

/// The most entries of all block lists together.
pub const MAX_LIST_ENTRIES: usize = 300_000;

/// The traffic of published ports, at one node or at all.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Top {
    /// The ports, the busiest first.
    pub ports: Vec<PortTraffic>,
    /// The busiest clients of the last minute.
    pub clients: Vec<TopClient>,
    /// The nodes whose numbers are missing, wholly or in part.
    pub missing: Vec<Unanswered>,
}

/// The traffic of a published port. A UDP flow counts as a connection.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PortTraffic {
    /// The address, port and protocol: `*:443/tcp`.
    pub port: String,
    /// The service's name.
    pub service: String,
    /// The open connections.
    pub open: u64,
    /// The new connections.
    pub new_per_s: f64,
    /// The bytes from clients.
    pub bytes_in_per_s: f64,
    /// The bytes to clients.
    pub bytes_out_per_s: f64,
    /// The attempts that a task refused or did not answer, or for which there was no task or no room.
    pub failed_per_s: f64,
    /// The attempts that a ban, a limit or the list `allow` refused.
    pub refused_per_s: f64,
    /// The clients that wait for a task.
    #[serde(default)]
    pub held: u64,
}

/// A column by which clients are ranked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopOrder {
    /// [`TopClient::open`].
    Open,
    /// [`TopClient::attempts`].
    Attempts,
    /// [`TopClient::refused`].
    Refused,
    /// [`TopClient::bytes_per_s`].
    Bytes,
}

/// One client of a published port, or a range of clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopClient {
    /// An IPv4 address or an IPv6 /64, as `portolan ban` takes it.
    pub client: String,
    /// The same as [`PortTraffic::port`].
    pub port: String,
    /// The service's name.
    pub service: String,
    /// The open connections.
    pub open: u64,
    /// The attempts to connect in the last minute.
    pub attempts: u64,
    /// The attempts that a ban or a limit refused.
    pub refused: u64,
    /// The bytes from and to the client in the last second, on connections that are still open.
    #[serde(default)]
    pub bytes_per_s: u64,
    /// True if the client is banned now.
    pub banned: bool,
    /// The nodes at which it enters.
    pub nodes: Vec<String>,
}

/// A request to ban clients. It replaces earlier bans of the same ranges and jail.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddBans {
    /// The addresses and ranges.
    pub ranges: Vec<IpNetwork>,
    /// The duration in seconds; `None` is forever.
    pub for_s: Option<u32>,
    /// A note for the list.
    #[serde(default)]
    pub reason: String,
    /// The name of a jail on this node. Each jail has bans of its own.
    pub jail: Option<String>,
    /// True to accept a very wide range, or an address of Swarm's own mesh.
    #[serde(default)]
    pub force: bool,
}

/// A request to lift the bans of exactly these ranges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LiftBans {
    /// The addresses and ranges.
    pub ranges: Vec<IpNetwork>,
    /// The only jail of this node whose bans end. With `None`, all bans of the ranges end.
    pub jail: Option<String>,
}

/// A request to add a block list, or to replace the one of that name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplaceBlockList {
    /// The list's name.
    pub name: String,
    /// The addresses and ranges.
    pub ranges: Vec<IpNetwork>,
    /// The operator's note.
    #[serde(default)]
    pub reason: String,
    /// True to apply the list to the networks of the nodes too, and to accept a large part of the internet.
    #[serde(default)]
    pub force: bool,
}

/// A request to remove a block list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveBlockList {
    /// The list's name.
    pub name: String,
}

/// A request to exempt clients from all bans and block lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddExemptions {
    /// The addresses and ranges.
    pub ranges: Vec<IpNetwork>,
    /// The operator's note.
    #[serde(default)]
    pub reason: String,
    /// True to accept a very wide range.
    #[serde(default)]
    pub force: bool,
}

/// A request to end the exemptions of exactly these ranges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndExemptions {
    /// The addresses and ranges.
    pub ranges: Vec<IpNetwork>,
}

/// A block list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockListRow {
    /// The list's name.
    pub name: String,
    /// The number of its different addresses and ranges.
    pub entries: usize,
    /// The node on which it was last replaced.
    pub node: String,
    /// The seconds since then, by the nodes' wall clocks.
    pub age_s: u64,
    /// The operator's note.
    pub reason: String,
    /// The parts of the list that do not apply, because they are networks of the nodes.
    pub skipped: Vec<IpNetwork>,
}

/// A ban, or an exemption. Agents also exchange and store this form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ban {
    /// The banned clients.
    pub range: IpNetwork,
    /// The node on which the ban was made.
    pub node: String,
    /// The jail on that node.
    pub jail: Option<String>,
    /// The operator's note.
    pub reason: String,
}

/// A ban or an exemption that is in force.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BanRow {
    /// The ban.
    #[serde(flatten)]
    pub ban: Ban,
    /// The seconds until its end; `None` is forever.
    pub left_s: Option<u64>,
    /// The name of the block list, if this is one of its entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub list: Option<String>,
}

/// The result of a change of the bans, the exemptions or a block list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BansChanged {
    /// The bans or exemptions that have begun or ended.
    pub bans: Vec<BanRow>,
    /// After lifting, the other bans that still cover a part of the ranges.
    pub remaining: Vec<BanRow>,
    /// The nodes that have the change in their kernels and on their disks.
    pub confirmed: Vec<String>,
    /// The other nodes.
    pub unconfirmed: Vec<Unanswered>,
    /// The block list that was replaced or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub list: Option<BlockListRow>,
    /// The effects that the operator may not expect.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// Writes a range, and a single address without its prefix length.
pub fn range_text(range: IpNetwork) -> String {
    if range == range.ip().into() { range.ip().to_string() } else { range.to_string() }
}
