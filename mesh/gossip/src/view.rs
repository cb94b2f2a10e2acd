//! The state of the cluster, as gossip reports it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::SystemTime,
};

use bytes::Bytes;
use imbl::OrdMap;
use portolan_model::{NodeId, Roles};

use crate::trust::NOTE;

/// A snapshot of everything that a node knows by gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// The node that reports.
    pub me: NodeId,
    /// All known members, including this node and those that are down or left.
    pub members: BTreeMap<NodeId, Member>,
    /// Nodes that contacted this one with the name of another living member, and their addresses.
    /// Two machines then have the same name.
    pub namesakes: BTreeMap<NodeId, SocketAddr>,
    /// Records by owner. An owner keeps the same `Arc` until something in it changes.
    pub owners: BTreeMap<NodeId, Arc<Owner>>,
    /// The owners that have left not long ago, with their last boot numbers.
    pub departed: BTreeMap<NodeId, u64>,
    /// The nodes that may be members. All that a program remembers of other nodes is void.
    pub admitted: Admitted,
    /// True if the view is complete: the node has pulled from a member, has no seeds, or got no
    /// answer from any seed in time. Until then, missing entries do not mean that something was
    /// removed.
    pub synced: bool,
    /// A hash that is equal on two nodes if they show the same records of the same living owners.
    pub table_hash: u64,
    /// A hash that is equal on two nodes if they consider the same members alive.
    pub membership_hash: u64,
}

impl View {
    /// Returns the members that have not left, in the order of their names.
    pub fn remaining(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        let all = self.members.iter().map(|(id, member)| (*id, member));
        let mut all: Vec<_> = all.filter(|(_, member)| member.state != MemberState::Left).collect();
        all.sort_by_key(|(_, member)| &member.name);
        all.into_iter()
    }

    /// Returns what a node has set with [`crate::Trust::set_note`].
    pub fn note(&self, node: NodeId) -> Option<&Bytes> {
        self.owners.get(&node)?.records.get(&NOTE)
    }

    pub(crate) fn empty(me: NodeId) -> Self {
        Self {
            me,
            members: BTreeMap::new(),
            namesakes: BTreeMap::new(),
            owners: BTreeMap::new(),
            departed: BTreeMap::new(),
            admitted: Admitted::default(),
            synced: false,
            table_hash: 0,
            membership_hash: 0,
        }
    }
}

/// The nodes that may be members, and their roles. By default these are all, as in a cluster with a shared key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Admitted {
    nodes: Option<Arc<BTreeSet<NodeId>>>,
    /// The roles.
    pub roles: Arc<Roles>,
}

impl Admitted {
    /// Admits only these nodes.
    pub fn only(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self { nodes: Some(Arc::new(nodes.into_iter().collect())), roles: Arc::default() }
    }

    /// Gives the nodes roles.
    #[must_use]
    pub fn with_roles(self, roles: Roles) -> Self {
        Self { roles: Arc::new(roles), ..self }
    }

    /// Returns true if the node may be a member.
    pub fn contains(&self, node: NodeId) -> bool {
        self.nodes.as_ref().is_none_or(|nodes| nodes.contains(&node))
    }
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The name, or the id in hexadecimal until the name is known.
    pub name: String,
    /// The UDP and TCP address of the member's gossip.
    pub addr: SocketAddr,
    /// The boot number. It grows with every start.
    pub boot: u64,
    /// The current state.
    pub state: MemberState,
    /// The time of the last change of state, by this node's clock.
    pub since: SystemTime,
    /// The packets that do not get through, although the member is alive.
    pub blocked: Blocked,
}

/// The packets that do not get through between this node and a member, for example because a firewall drops them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Blocked {
    /// No datagram from the member arrives here.
    pub datagrams: bool,
    /// The member does not answer streams that this node opens.
    pub streams: bool,
}

/// The state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// The member answers.
    Alive,
    /// The member did not answer a probe, and can still refute the suspicion. Its records remain
    /// valid.
    Suspect,
    /// The member did not refute the suspicion. Its records are kept for a while.
    Down,
    /// The member left the cluster. Its records are dropped.
    Left,
}

impl MemberState {
    /// Returns true if the member counts as part of the cluster.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// The records of one owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The boot number of the owner that wrote these records.
    pub boot: u64,
    /// True if the owner is alive, or has announced a pause. Only such records are kept equal on all nodes.
    pub visible: bool,
    /// True if the first set of records after the owner's start has arrived whole. Until then, a missing record was
    /// not removed.
    pub complete: bool,
    /// The number of changes since the owner's start that have arrived without a gap.
    pub position: u64,
    /// The records by key. Consecutive views share unchanged parts, so [`OrdMap::diff`] is fast.
    pub records: OrdMap<Bytes, Bytes>,
}
