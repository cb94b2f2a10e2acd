//! Encryption of Docker's own overlay networks: the cluster's goal, and each node's way to it.
//!
//! Nodes come and go while their containers talk, so there are no stages of the whole cluster. Each node passes the
//! [phases](DockerPhase) by itself, and a pair of nodes behaves as the lower of its two phases says. Only a node's own word
//! lowers its phase, so silence never leads to clear text.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Node, NodeId, Snapshot};

/// What the operator wants.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum DockerGoal {
    /// Nobody has chosen.
    #[default]
    #[n(0)]
    Unset,
    /// The nodes say whether they can encrypt, and change nothing.
    #[n(1)]
    Survey,
    /// Clear text.
    #[n(2)]
    Off,
    /// Encryption.
    #[n(3)]
    On,
}

/// The cluster's goal. Of two settings, the greater one counts.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
pub struct DockerSetting {
    /// A number that rises with each change.
    #[n(0)]
    pub number: u32,
    /// The goal.
    #[n(1)]
    pub goal: DockerGoal,
}

impl DockerSetting {
    /// Returns the setting that replaces this one.
    #[must_use]
    pub const fn next(self, goal: DockerGoal) -> Self {
        Self { number: self.number.saturating_add(1), goal }
    }
}

/// The progress of a node or a pair. Neighbouring phases understand each other.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum DockerPhase {
    /// Docker's packets do not touch the tunnel.
    #[default]
    #[n(0)]
    Plain,
    /// They are accepted from the tunnel too.
    #[n(1)]
    Ready,
    /// They are sent through the tunnel.
    #[n(2)]
    Sending,
    /// They are accepted only from the tunnel.
    #[n(3)]
    Sealed,
}

/// The address and UDP port of a node's VXLAN packets in Docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Vtep {
    /// The address of `--data-path-addr`.
    #[n(0)]
    pub address: Ipv4Addr,
    /// The port of `--data-path-port`.
    #[n(1)]
    pub port: u16,
}

/// The reason why a node has no [`Vtep`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum DockerUnfit {
    /// The node is in no Swarm, and so has nothing to encrypt.
    #[n(0)]
    NoSwarm,
    /// A router translates its address in the Swarm. Docker drops packets that arrive with the untranslated one.
    #[n(1)]
    Translated,
    /// Docker sends its packets by IPv6.
    #[n(2)]
    Ipv6,
    /// It reaches the Swarm's other nodes from several addresses.
    #[n(3)]
    SeveralAddresses,
}

/// A node's part in the encryption of Docker's networks.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize,
)]
pub struct DockerPart {
    /// The greatest setting that the node has seen.
    #[n(0)]
    pub setting: DockerSetting,
    /// The node's progress.
    #[n(1)]
    pub phase: DockerPhase,
    /// The node's end, once it has looked.
    #[n(2)]
    pub end: Option<Vtep>,
    /// The reason why it has found none.
    #[n(3)]
    pub unfit: Option<DockerUnfit>,
    /// True if its kernel refuses the plain packets of all other nodes that take part.
    #[n(4)]
    #[cbor(default)]
    #[serde(default)]
    pub refuses_all: bool,
}

/// The ways of this node's Docker to other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerWays {
    /// This node's end.
    pub own: Vtep,
    /// The other nodes' addresses, each with the phase of the pair.
    pub pairs: BTreeMap<Ipv4Addr, DockerPhase>,
}

impl DockerWays {
    /// Returns the addresses of the pairs that have reached a phase.
    pub fn at_least(&self, phase: DockerPhase) -> impl Iterator<Item = Ipv4Addr> {
        self.pairs.iter().filter(move |(_, has)| **has >= phase).map(|(address, _)| *address)
    }
}

impl Node {
    /// Returns the node's part in the encryption of Docker's networks.
    pub fn docker_part(&self) -> Option<DockerPart> {
        self.encryption?.docker
    }
}

impl Snapshot {
    /// Returns the cluster's goal for Docker's networks.
    pub fn docker_setting(&self) -> DockerSetting {
        let settings = self.all_nodes().filter_map(|(_, node)| Some(node.docker_part()?.setting));
        settings.max().unwrap_or_default()
    }

    /// Returns the data path ports that the Swarm's managers report. An agent of 0.8 reports none.
    pub fn swarm_ports(&self) -> BTreeSet<u16> {
        self.nodes.values().filter_map(|node| node.encryption?.swarm_port).collect()
    }

    /// Returns this node's part in the encryption of Docker's networks.
    pub fn own_docker_part(&self) -> DockerPart {
        self.node(&self.me).and_then(|me| me.docker_part()).unwrap_or_default()
    }

    /// Returns the addresses and phases of the other nodes whose Docker uses this node's port. A node that is away loses its
    /// address to one that is present, which may be the same machine under a new name.
    pub fn docker_peers(&self) -> BTreeMap<NodeId, (Ipv4Addr, DockerPhase)> {
        let Some(own) = self.own_docker_part().end else { return BTreeMap::new() };
        let mut taken = BTreeSet::from([own.address]);
        let peers = self.all_nodes().filter_map(|(id, node)| {
            let part = node.docker_part()?;
            let end = part.end.filter(|end| end.port == own.port && taken.insert(end.address))?;
            Some((*id, (end.address, part.phase)))
        });
        peers.collect()
    }

    /// Returns the ways that this node's kernel needs, or `None` if Docker's packets do not touch its tunnel.
    pub fn docker_ways(&self) -> Option<DockerWays> {
        let part = self.own_docker_part();
        let own = part.end.filter(|_| part.phase > DockerPhase::Plain)?;
        let peers = self.docker_peers().into_values();
        let pairs = peers.map(|(address, phase)| (address, phase.min(part.phase))).collect();
        Some(DockerWays { own, pairs })
    }
}
