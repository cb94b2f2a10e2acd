//! The abilities of agents that not every version has. Code asks for a capability, never for a version.

use crate::Node;

/// Something that other nodes may rely on only if an agent lists it in its record.
///
/// The numbers are those in the records. Never change or reuse one. Every supported agent has the numbers up to 15,
/// but agents of 0.8 still look for some of them.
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
    /// The agent tells the verdicts of its packet filters. On a manager it publishes [`crate::Record::Unserved`].
    FilterVerdicts = 6,
    /// The agent counts clients, and enforces bans and [`crate::ClientLimits`].
    ClientControl = 7,
    /// In a large cluster, the agent expects the datagrams that test the overlay less often.
    PacedTests = 8,
    /// The agent applies [`crate::Restrictions`] and bans to all ports that its engine publishes.
    Entrances = 9,
    /// The agent knows block lists and exemptions, and exchanges the tombstones of bans as spans.
    BlockLists = 10,
    /// The agent holds clients, gives canaries their share, and can be cordoned.
    Deployments = 11,
    /// The agent obeys a restriction of the workers.
    Roles = 12,
    /// The node drops the calls from and to its tasks that `ingress` does not allow, and publishes [`Node::ingress_calls`].
    IngressIsolation = 13,
    /// The agent exchanges and applies named allow lists.
    AllowLists = 14,
    /// The agent lets services with `local_first` draw floating addresses.
    DrawnAddresses = 15,
    /// The agent announces a [`crate::Vtep`] only after checking Docker's links against its API.
    CheckedVtep = 16,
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
        Self::FilterVerdicts,
        Self::ClientControl,
        Self::PacedTests,
        Self::Entrances,
        Self::BlockLists,
        Self::Deployments,
        Self::Roles,
        Self::IngressIsolation,
        Self::AllowLists,
        Self::DrawnAddresses,
        Self::CheckedVtep,
    ];

    /// Returns this version's value of [`Node::capabilities`].
    pub fn own() -> Vec<u32> {
        Self::OWN.iter().map(|capability| *capability as u32).collect()
    }
}

impl Node {
    /// Returns true if the node's agent has a capability.
    pub fn has(&self, capability: Capability) -> bool {
        self.capabilities.as_ref().is_some_and(|listed| listed.contains(&(capability as u32)))
    }

    /// Returns false for an agent that is older than 0.8. This version does not work with those.
    pub fn is_supported(&self) -> bool {
        self.has(Capability::DrawnAddresses)
    }
}
