//! The records of one node, as the catalog stores them.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use crate::{
    Container, Floating, Network, Node, NodeId, NodeSlices, NodeState, Placement, Reach, Record,
    RecordKey, Service, Task,
};

/// The records that count in a merge, by node.
pub(super) type Owners<'a> = BTreeMap<NodeId, Cow<'a, Owner>>;

/// The records of one node.
#[derive(Debug, Clone, Default)]
pub(super) struct Owner {
    /// True if the node's agent answers.
    pub visible: bool,
    pub reach: Reach,
    pub records: BTreeMap<RecordKey, Held>,
}

impl Owner {
    /// Returns true if the node has said that it leaves, and has fallen silent since. Only its slices
    /// stay claimed then.
    pub(super) fn has_left(&self) -> bool {
        let node = self.records.get(&RecordKey::Node);
        !self.visible && matches!(node, Some(Held::Node(node)) if node.state == NodeState::Leaving)
    }

    /// Returns true if the node itself declares this object, and false if it only repeats the
    /// declaration of others.
    pub(super) fn declares(&self, key: &RecordKey) -> bool {
        let repeat = RecordKey::Repeat(Box::new(key.clone()));
        !self.records.contains_key(&repeat)
    }

    pub(super) fn node(&self) -> Option<&Node> {
        match self.records.get(&RecordKey::Node)? {
            Held::Node(node) => Some(node),
            _ => None,
        }
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = &Network> {
        self.records
            .values()
            .filter_map(|it| if let Held::Network(it) = it { Some(&**it) } else { None })
    }

    pub(super) fn slices(&self) -> impl Iterator<Item = &NodeSlices> {
        self.records
            .values()
            .filter_map(|it| if let Held::NodeSlices(it) = it { Some(it) } else { None })
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.records
            .values()
            .filter_map(|it| if let Held::Task(it) = it { Some(&**it) } else { None })
    }
}

/// A stored record. Snapshots share unchanged records, so comparing addresses is enough to find
/// them equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Held {
    Node(Arc<Node>),
    Network(Arc<Network>),
    NodeSlices(NodeSlices),
    Service(Arc<Service>),
    Task(Arc<Task>),
    Container(Arc<Container>),
    Floating(Box<Floating>),
    Placement(Arc<Placement>),
    Unserved(Arc<Service>),
    /// A record whose key says everything.
    Key,
}

impl From<Record> for Held {
    fn from(record: Record) -> Self {
        match record {
            Record::Node(node) => Self::Node(Arc::new(node)),
            Record::Network(network) => Self::Network(Arc::new(network)),
            Record::NodeSlices(attach) => Self::NodeSlices(attach),
            Record::Service(service) => Self::Service(Arc::new(service)),
            Record::Task(task) => Self::Task(Arc::new(task)),
            Record::Container(container) => Self::Container(Arc::new(container)),
            Record::Floating(floating) => Self::Floating(Box::new(floating)),
            Record::Unserved(service) => Self::Unserved(Arc::new(service)),
            Record::Placement(placement) => Self::Placement(Arc::new(placement)),
            Record::Ended(_) | Record::Overruled(..) | Record::Repeat(_) => Self::Key,
        }
    }
}
