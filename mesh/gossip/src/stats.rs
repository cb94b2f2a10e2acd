//! Counters for metrics.

use std::{collections::BTreeMap, time::Duration};

use portolan_model::NodeId;

/// Dropped datagrams and stream messages, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Drops {
    /// The message cannot be decoded.
    pub malformed: u64,
    /// The message has a format or type of another version.
    pub version: u64,
    /// The message is encrypted with a key that this node does not have.
    pub unknown_key: u64,
    /// The sender has no admission or was removed, or it uses a shared key that no longer counts.
    pub not_admitted: u64,
    /// The message cannot be decrypted: it is forged, damaged, or from another cluster.
    pub decrypt: u64,
    /// The message is a replay, or too old to rule that out.
    pub replay: u64,
    /// The source sends too many datagrams, or has too many streams.
    pub rate_limited: u64,
    /// The message exceeds a limit on members, owners or records.
    pub limit: u64,
    /// The message comes from an earlier boot of its sender, or from another node of the same name.
    pub stale: u64,
    /// The message is for another node, or its sender is not who it claims to be.
    pub misdirected: u64,
    /// A restricted worker has sent records or news of another node.
    pub hearsay: u64,
}

/// Pulls over TCP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pulls {
    /// Pulls that this node started.
    pub started: u64,
    /// Pulls that this node answered.
    pub served: u64,
    /// Pulls that this node started and that failed.
    pub failed: u64,
    /// Pulls that this node started and that changed something.
    pub useful: u64,
    /// Pulls that this node refused because it was already answering the maximum number.
    pub busy: u64,
}

/// The pings to one member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pings {
    /// Pings that were answered in time.
    pub answered: u64,
    /// The sum of the round trips of these pings.
    pub round_trips: Duration,
    /// Pings that were not answered within [`crate::Timing::probe_rtt`].
    pub lost: u64,
}

/// Counters since the start of the node, and some current sizes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stats {
    /// Members that are alive, including this node.
    pub members_alive: usize,
    /// Members that are suspected.
    pub members_suspect: usize,
    /// Members that are down.
    pub members_down: usize,
    /// Members that left recently.
    pub members_left: usize,
    /// Datagrams received.
    pub udp_packets_in: u64,
    /// Datagrams sent.
    pub udp_packets_out: u64,
    /// Bytes of datagrams received.
    pub udp_bytes_in: u64,
    /// Bytes of datagrams sent.
    pub udp_bytes_out: u64,
    /// Datagrams that could not be sent.
    pub udp_send_errors: u64,
    /// Streams accepted.
    pub tcp_streams_in: u64,
    /// Streams opened.
    pub tcp_streams_out: u64,
    /// Bytes received over streams.
    pub tcp_bytes_in: u64,
    /// Bytes sent over streams.
    pub tcp_bytes_out: u64,
    /// Dropped messages.
    pub drops: Drops,
    /// Pulls.
    pub pulls: Pulls,
    /// Datagrams whose hashes differed from this node's, although neither node's had changed for a
    /// while.
    pub hash_mismatches: u64,
    /// Nodes whose records this node has.
    pub owners: usize,
    /// Records, including recent deletes.
    pub records: usize,
    /// Bytes of all keys and values.
    pub record_bytes: usize,
    /// Own records that were not published: too long, too many, or with a reserved key.
    pub records_rejected: u64,
    /// Changes that are queued for sending.
    pub queue: usize,
    /// Changes that did not fit into the queue. Other nodes get them by pulls.
    pub queue_overflows: u64,
    /// Times that this node refuted a suspicion or came back after it was wrongly declared down.
    pub refutations: u64,
    /// The local health score: 0 is healthy. Each point gives suspects more time to refute.
    pub health: u32,
    /// Members that came up.
    pub joins: u64,
    /// Members that went down.
    pub downs: u64,
    /// Membership messages that were rejected without effect.
    pub protocol_errors: u64,
    /// The pings to each member.
    pub pings: BTreeMap<NodeId, Pings>,
}

impl Stats {
    /// Merges the driver's counters into those of the core.
    pub(crate) fn with_traffic(mut self, traffic: &Self) -> Self {
        let drops = self.drops;
        let theirs = traffic.drops;
        self.drops = Drops {
            malformed: drops.malformed + theirs.malformed,
            version: drops.version + theirs.version,
            unknown_key: theirs.unknown_key,
            not_admitted: theirs.not_admitted,
            decrypt: theirs.decrypt,
            replay: theirs.replay,
            rate_limited: theirs.rate_limited,
            limit: drops.limit,
            stale: drops.stale,
            misdirected: drops.misdirected,
            hearsay: drops.hearsay,
        };
        self.udp_packets_in = traffic.udp_packets_in;
        self.udp_packets_out = traffic.udp_packets_out;
        self.udp_bytes_in = traffic.udp_bytes_in;
        self.udp_bytes_out = traffic.udp_bytes_out;
        self.udp_send_errors = traffic.udp_send_errors;
        self.tcp_streams_in = traffic.tcp_streams_in;
        self.tcp_streams_out = traffic.tcp_streams_out;
        self.tcp_bytes_in = traffic.tcp_bytes_in;
        self.tcp_bytes_out = traffic.tcp_bytes_out;
        self
    }
}
