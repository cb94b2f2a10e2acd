//! The zones of nodes, and what a Swarm's managers say about its nodes.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{NodeId, Snapshot};

/// The settings of a node in its Swarm. Only the engines of managers know them, so their agents publish them.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Placement {
    /// The node's name in the cluster.
    #[n(0)]
    pub node: String,
    /// The value of its label `zone`.
    #[n(1)]
    pub zone: Option<String>,
    /// True if its availability is `drain`.
    #[n(2)]
    pub is_drained: bool,
}

impl Snapshot {
    /// Returns the zone of a node. Its own setting wins over a label of the Swarm.
    pub fn zone(&self, node: &NodeId) -> Option<&str> {
        let own = self.node(node)?.zone.as_deref();
        own.or_else(|| self.placements.get(node)?.zone.as_deref())
    }

    /// Returns true if a node's availability in its Swarm is `drain`, so that Docker stops its agent too.
    pub fn is_drained(&self, node: &NodeId) -> bool {
        self.placements.get(node).is_some_and(|it| it.is_drained)
    }

    /// Returns true if this node has a zone, and the other one is not in it.
    pub fn is_in_other_zone(&self, node: &NodeId) -> bool {
        self.zone(&self.me).is_some_and(|zone| self.zone(node) != Some(zone))
    }

    /// Returns true if all nodes have the same zones in both snapshots.
    pub fn has_zones_of(&self, other: &Self) -> bool {
        let mut nodes = self.all_nodes().filter(|(id, _)| other.node(id).is_some());
        nodes.all(|(id, _)| self.zone(id) == other.zone(id))
    }
}
