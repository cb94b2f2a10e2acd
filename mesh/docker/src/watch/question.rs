//! The questions to the engine.

/// A question to the engine. Those that affect the meaning of others come first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Question {
    /// The engine and its role in the Swarm.
    Engine,
    /// A cheap check for a changed role in the Swarm, because no event reports that a worker has
    /// left.
    Role,
    /// The networks.
    Networks,
    /// The Swarm's services.
    Services,
    /// The Swarm's tasks on this node.
    Tasks,
    /// The Swarm's nodes.
    Nodes,
    /// The containers of Compose and those with `portolan.publish`, with the stopped ones.
    Projects,
    /// The list of running containers.
    Containers,
    /// One container.
    Container(String),
    /// The tasks of services that have no running one.
    Failures,
}

/// A question that was asked. The age of the container shows if it has ended since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Asked {
    pub(super) question: Question,
    pub(super) age: u64,
    /// The services that [`Question::Failures`] is about.
    pub(super) services: Vec<String>,
}
