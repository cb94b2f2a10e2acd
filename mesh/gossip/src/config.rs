//! The configuration of a node's gossip.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use portolan_model::NodeId;

use crate::{keyring::Keyring, trust::Trust};

/// The settings with which a node joins a cluster.
#[derive(Debug)]
pub struct Config {
    /// The node's id, which is the hash of its name.
    pub node: NodeId,
    /// The node's name, for display.
    pub name: String,
    /// The address on which UDP and TCP listen. With port 0, both get the same free port.
    pub bind: SocketAddr,
    /// The address at which other nodes reach this one. Port 0 stands for the port in use.
    pub advertise: SocketAddr,
    /// The cluster's name. The node rejects packets of other clusters, even if they use the same
    /// key.
    pub cluster: String,
    /// Addresses of other members ("seeds"). The node retries them until they answer.
    pub join: Vec<SocketAddr>,
    /// The cluster's keys. Without them and without an identity anyone can join, and packets are only
    /// protected against accidental damage.
    pub keyring: Option<Keyring>,
    /// The node's identity, and the admissions of the others.
    pub trust: Trust,
    /// The directory that holds the boot number. The node does not wait for the disk, because
    /// peers report a number that is too low.
    pub state_dir: PathBuf,
    /// Limits on what other nodes can make this node store or process.
    pub limits: Limits,
    /// Intervals and timeouts.
    pub timing: Timing,
}

/// Limits on what a node accepts from others. The node drops and counts everything beyond them, and
/// logs the first case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Records of one owner, including recently deleted ones. Default 65,536.
    pub records_per_owner: usize,
    /// Nodes that own records. Default 4096.
    pub owners: usize,
    /// Members, including those that are down. Default 4096.
    pub members: usize,
    /// Datagrams per second from one source address, with bursts of twice as many. Default 2000.
    pub datagrams_per_second: u32,
}

impl Limits {
    /// Returns the number of records that a program can publish. Gossip itself adds two: the node's name, and the mark
    /// at the end of the first set.
    pub const fn own_records(&self) -> usize {
        self.records_per_owner.saturating_sub(2)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self { records_per_owner: 65_536, owners: 4096, members: 4096, datagrams_per_second: 2000 }
    }
}

/// Intervals and timeouts. The defaults come from measurements (`make sim`). With 1000 nodes, an
/// update reaches all nodes in 0.4 s, and all nodes know of a failed one after 2.8 s. When a
/// partition into two halves heals, all nodes agree after 3.7 s. An idle node sends 1.3 kB/s in
/// datagrams and 2.6 kB/s over streams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    /// The interval between rounds of gossip, with a jitter of 20%. Default 100 ms.
    pub gossip: Duration,
    /// The number of members to which the node sends in each round. Default 4.
    pub fanout: usize,
    /// The interval between the probes that a node sends. Default 300 ms. On average each member is
    /// also probed this often. A failed node stays unprobed for more than 2.5 s only once in
    /// thousands of cases.
    pub probe: Duration,
    /// The time that a probed member has to answer before the node tries other ways to reach it.
    /// Default 150 ms.
    pub probe_rtt: Duration,
    /// The time that a suspect has to refute the suspicion. Default 2 s, so that all nodes learn of
    /// a failure within 5 s.
    pub suspicion: Duration,
    /// The time that a member has to refute if only other nodes report it as down. Default 1 s.
    pub reported_down: Duration,
    /// The interval at which the node contacts members that are down. Default 1 s.
    pub announce_to_down: Duration,
    /// The time for which the hashes of two nodes must be unchanged before a difference between
    /// them starts a pull. Default 400 ms.
    pub quiet: Duration,
    /// The minimum interval between pulls that a node starts. Pulls from seeds are exempt. Default
    /// 1 s.
    pub pull: Duration,
    /// The interval between pulls from a random peer. Default 30 s.
    pub pull_random: Duration,
    /// The timeout of a stream. Default 5 s.
    pub stream: Duration,
    /// The time after which a node counts as synchronised although no seed has answered. Default 5
    /// s.
    pub join: Duration,
    /// The time for which a node retries to join if its name is taken. It is long enough for the
    /// other members to forget the old address of a node that moved. Default 8 s.
    pub name_conflict_timeout: Duration,
    /// The time for which deletes, and the records of members that are down, are kept. Default 10
    /// min.
    pub keep: Duration,
    /// The time for which members that are down are still shown and contacted. Default 1 h.
    pub keep_member: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            gossip: Duration::from_millis(100),
            fanout: 4,
            probe: Duration::from_millis(300),
            probe_rtt: Duration::from_millis(150),
            suspicion: Duration::from_secs(2),
            reported_down: Duration::from_secs(1),
            announce_to_down: Duration::from_secs(1),
            quiet: Duration::from_millis(400),
            pull: Duration::from_secs(1),
            pull_random: Duration::from_secs(30),
            stream: Duration::from_secs(5),
            join: Duration::from_secs(5),
            name_conflict_timeout: Duration::from_secs(8),
            keep: Duration::from_mins(10),
            keep_member: Duration::from_hours(1),
        }
    }
}
