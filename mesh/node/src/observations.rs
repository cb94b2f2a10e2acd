//! What the agent sees of its machine and its engine, as an input of the node.
//!
//! A new fact becomes a field of [`Observations`] if it has a value from the start. It becomes one of [`Reports`] if
//! the node has to keep what it knows until the first finding.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use ipnetwork::{IpNetwork, Ipv4Network};
use portolan_docker::EngineState;
use portolan_model::{
    AddressPart, ClosedPorts, Container, Listeners, Protocol, Setting, TaskId, Verdicts,
};

use super::{Node, ObservedOverlay, PortReading};

/// The facts that are always known. Each value replaces the last one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observations {
    /// True if other nodes may send this node packets with the clients' own addresses.
    pub fast_path: bool,
    /// The published ports at which clients cannot connect to this node.
    pub unserved: Vec<(Protocol, u16)>,
    /// True if tasks on this node can have IPv6 addresses.
    pub ipv6: bool,
    /// The tasks whose interfaces have no IPv6 address yet. Other nodes must not send them IPv6 clients.
    pub lacking_ipv6: BTreeSet<TaskId>,
    /// The private ranges that this node uses outside the overlay.
    pub ranges: Vec<Ipv4Network>,
    /// The addresses of this node's links.
    pub addresses: Vec<IpNetwork>,
    /// This node's parts in the floating addresses.
    pub address_parts: BTreeMap<IpAddr, AddressPart>,
    /// The public key of the node's WireGuard link.
    pub tunnel_key: Option<[u8; 32]>,
    /// The last setting of encryption that both the kernel and the disk had.
    pub applied_encryption: Setting,
    /// Docker's networks and the tunnel.
    pub overlay: ObservedOverlay,
    /// The tasks that Docker has taken out of its own balancer, and will stop.
    pub stopping: BTreeSet<TaskId>,
    /// The starting and stopping containers that accept TCP connections.
    pub listening_stand_ins: BTreeSet<TaskId>,
    /// The listening sockets of the tasks in [`Node::tracked_runs`].
    pub port_readings: BTreeMap<TaskId, PortReading>,
}

/// The findings that have come since the last call of [`Node::observe`]. `None` means no news, so what the node knows
/// stays, even if an earlier agent has found it.
#[derive(Debug, Default)]
pub struct Reports {
    /// The state of this node's engine.
    pub engine: Option<Arc<EngineState>>,
    /// All containers of that engine.
    pub containers: Option<Containers>,
    /// The published ports at which tasks do not listen.
    pub closed: Option<BTreeMap<TaskId, Vec<ClosedPorts>>>,
    /// The IP versions of the tasks' sockets.
    pub listeners: Option<BTreeMap<TaskId, Listeners>>,
    /// Tasks of other nodes that the Swarm has seen end.
    pub ended: Option<Vec<TaskId>>,
    /// Which tasks of restricted workers count.
    pub verdicts: Option<Verdicts>,
}

/// The containers of this node.
#[derive(Debug)]
pub struct Containers {
    /// The record of each network namespace.
    pub records: Vec<Container>,
    /// The containers that share another one's namespace, each with the record of that namespace.
    pub sharers: Vec<(TaskId, Container)>,
}

impl Node {
    /// Takes what the agent sees. Returns true if an observation has changed, or if there is a report.
    pub fn observe(&mut self, observed: Observations, reports: Reports) -> bool {
        let Reports { engine, containers, closed, listeners, ended, verdicts } = reports;
        let has_news = self.observed != observed
            || engine.is_some()
            || containers.is_some()
            || closed.is_some()
            || listeners.is_some()
            || ended.is_some()
            || verdicts.is_some();

        self.state.address_parts.clone_from(&observed.address_parts);
        self.observed = observed;
        if let Some(engine) = engine {
            self.set_docker(engine);
        }
        if let Some(Containers { records, sharers }) = containers {
            self.state.containers = Arc::new(records.iter().map(Container::shortened).collect());
            self.set_sharers(sharers);
        }
        if let Some(closed) = closed {
            self.set_closed(closed);
        }
        if let Some(listeners) = listeners {
            self.set_listeners(&listeners);
        }
        self.ended.extend(ended.into_iter().flatten());
        if let Some(verdicts) = verdicts {
            self.state.verdicts = verdicts;
        }
        has_news
    }

    /// Returns the last observations.
    pub const fn observed(&self) -> &Observations {
        &self.observed
    }

    pub(crate) fn set_closed(&mut self, mut closed: BTreeMap<TaskId, Vec<ClosedPorts>>) {
        for task in self.state.tasks.values_mut() {
            task.closed = closed.remove(&task.id).unwrap_or_default();
        }
    }
}
