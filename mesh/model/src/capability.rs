//! The abilities of agents that not every version has. Code asks for a capability, never for a version.

use crate::{Node, Snapshot};

/// Something that other nodes may rely on only if an agent lists it in its record.
///
/// The numbers are those in the records. Never change or reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// With direct server return, the node sends the replies of a flow that has passed a gate back through it.
    /// Otherwise they would go past connection tracking.
    RepliesThroughGate = 0,
    /// The node expects the probes by which others find out whether its data path is silent.
    Probes = 1,
    /// The node knows [`crate::Service::proxy_every_datagram`].
    HeaderInEveryDatagram = 2,
    /// The agent tests its published ports on request, and sends the SYNs for the tests of other nodes.
    PortTests = 3,
    /// The agent publishes [`crate::Task::labels`], and serves each task at the ports there.
    OwnLabels = 4,
    /// The agent names its containers, enforces [`crate::Rules`] in them and in its relay, and has a part of the map.
    Rules = 5,
}

impl Capability {
    /// The capabilities of this version.
    const OWN: &[Self] = &[
        Self::RepliesThroughGate,
        Self::Probes,
        Self::HeaderInEveryDatagram,
        Self::PortTests,
        Self::OwnLabels,
        Self::Rules,
    ];
    /// The capabilities of 0.2, which lists none.
    const OF_0_2: [Self; 3] = [Self::RepliesThroughGate, Self::Probes, Self::HeaderInEveryDatagram];

    /// Returns this version's value of [`Node::capabilities`].
    pub fn own() -> Vec<u32> {
        Self::OWN.iter().map(|capability| *capability as u32).collect()
    }
}

impl Node {
    /// Returns true if the node's agent has a capability.
    pub fn has(&self, capability: Capability) -> bool {
        match &self.capabilities {
            Some(listed) => listed.contains(&(capability as u32)),
            // The records of 0.1 end before `max_records`.
            None => self.max_records.is_some() && Capability::OF_0_2.contains(&capability),
        }
    }
}

impl Snapshot {
    /// Returns true if every member has a capability, also those that are away. It is false until the snapshot is
    /// [complete](Self::synced), and again when an earlier version joins.
    pub fn all_have(&self, capability: Capability) -> bool {
        self.synced && self.all_nodes().all(|(_, node)| node.has(capability))
    }
}
