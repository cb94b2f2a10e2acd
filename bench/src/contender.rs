//! The contenders that the benchmark compares.

use crate::traffic::Traffic;

/// A path from the client to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contender {
    /// The client has a route to the task through the entry node. Nothing is rewritten, and the nodes have no agents.
    Direct,
    /// The same, with rules like Docker's, which make the kernel track connections.
    DirectTracked,
    /// Direct routing through nodes that have agents.
    DirectBeside,
    /// Portolan's fast path, with the task on another node.
    FastRemote,
    /// Portolan's fast path, with the task on the entry node and no tunnel.
    FastLocal,
    /// Portolan's fast path behind a rule that only the kernel can apply, with the task on another node.
    Gate,
    /// Portolan's relay, with the task on another node.
    RelayRemote,
    /// Portolan's relay, with the task on the entry node and no tunnel.
    RelayLocal,
    /// nftables with round-robin DNAT, and SNAT.
    Nft,
    /// HAProxy in TCP mode.
    HaProxy,
    /// nginx with its stream module.
    Nginx,
}

impl Contender {
    /// All contenders, in the order in which they run.
    pub(crate) const ALL: [Self; 11] = [
        Self::Direct,
        Self::DirectTracked,
        Self::DirectBeside,
        Self::FastRemote,
        Self::FastLocal,
        Self::Gate,
        Self::RelayRemote,
        Self::RelayLocal,
        Self::Nft,
        Self::HaProxy,
        Self::Nginx,
    ];

    /// Returns the contender's name in the results.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct routing",
            Self::DirectTracked => "direct routing, Docker's rules",
            Self::DirectBeside => "direct routing, beside agents",
            Self::FastRemote => "portolan fast path, remote task",
            Self::FastLocal => "portolan fast path, local task",
            Self::Gate => "portolan gate, remote task",
            Self::RelayRemote => "portolan relay, remote task",
            Self::RelayLocal => "portolan relay, local task",
            Self::Nft => "nft DNAT + SNAT",
            Self::HaProxy => "HAProxy TCP, 2 threads, splice",
            Self::Nginx => "nginx stream, 2 workers",
        }
    }

    /// Returns true if the contender's packets pass nodes with agents.
    pub(crate) fn has_agents(self) -> bool {
        !matches!(self, Self::Direct | Self::DirectTracked)
    }

    /// Returns true if the contender supports this traffic. HAProxy does not forward datagrams.
    pub(crate) fn carries(self, traffic: Traffic) -> bool {
        self != Self::HaProxy || traffic != Traffic::Datagrams
    }

    /// Returns the contender's port on the entry node. Direct routing uses the task's own port.
    pub(crate) fn port(self, traffic: Traffic) -> u16 {
        let number = match self {
            Self::Direct | Self::DirectTracked | Self::DirectBeside => return traffic.task_port(),
            Self::RelayRemote => 1,
            Self::RelayLocal => 2,
            Self::Nft => 3,
            Self::HaProxy => 4,
            Self::Nginx => 5,
            Self::FastRemote | Self::Gate => 6,
            Self::FastLocal => 7,
        };
        traffic.first_port() + number
    }
}
