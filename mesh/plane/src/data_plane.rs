//! The interface of a plane.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    ops::AddAssign,
    time::Duration,
};

use portolan_model::{Remedy, ServiceId, TaskId};
use serde::Serialize;

use crate::{Frontend, FrontendSpec, Frontends, Plan, Remainders};

/// The kind of a plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PlaneKind {
    /// The userspace relay.
    Relay,
    /// The eBPF fast path.
    Ebpf,
    /// A plane for tests.
    Fake,
}

impl std::fmt::Display for PlaneKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Relay => "relay",
            Self::Ebpf => "ebpf",
            Self::Fake => "fake",
        })
    }
}

/// The reason why a plane cannot serve on this machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

/// The reason why an operation failed. The frontend is unchanged, or is not served.
#[derive(Debug, thiserror::Error)]
pub enum OpError {
    /// Another process on this node holds the port.
    #[error(
        "port {port} is in use by another process on this node; stop it or publish another port"
    )]
    PortInUse {
        /// The port and protocol: `8080/tcp`.
        port: String,
    },
    /// The node's engine publishes the port itself.
    #[error(
        "port {port} belongs to {owner} on this node, which keeps it for a minute after it stops; give one of them another port"
    )]
    PortOfEngine {
        /// The port and protocol: `8080/tcp`.
        port: String,
        /// The container or its service: `container web`.
        owner: String,
    },
    /// The plane serves as many ports as it can.
    #[error(
        "this node serves {most} ports, the most that its open file limit allows; {remedy}, or publish fewer ports", remedy = Remedy::RaiseFileLimit
    )]
    TooManyPorts {
        /// The maximum number of ports.
        most: usize,
    },
    /// The kernel refused an operation.
    #[error("cannot {operation}")]
    Kernel {
        /// The operation and its object, as a verb phrase that follows "cannot".
        operation: String,
        /// The kernel's error.
        #[source]
        source: std::io::Error,
    },
    /// The plane does not support something that the frontend needs.
    #[error("{0}")]
    Unsupported(String),
    /// The same, but the plane still carries the frontend's open flows. It takes no new ones.
    #[error("{0}")]
    Draining(String),
}

/// An operation that failed.
#[derive(Debug)]
pub struct Failure {
    /// The frontend of the operation.
    pub frontend: Frontend,
    /// The reason.
    pub error: OpError,
}

/// The counters of a backend since the plane began to serve the frontend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct BackendStats {
    /// Flows that were opened.
    pub flows: u64,
    /// Flows that are open now.
    pub active: u64,
    /// Bytes from clients to the task.
    pub bytes_in: u64,
    /// Bytes from the task to clients.
    pub bytes_out: u64,
    /// Connection attempts that failed or timed out.
    pub connect_failures: u64,
    /// True if new flows avoid the backend now, because it did not answer lately.
    pub quarantined: bool,
    /// The fate of the flows whose last attempt went to this backend.
    pub outcomes: Outcomes,
}

/// The fate of new flows. A flow that another backend has served is no failure. Counts may fall, because a flow is
/// unanswered until its answer comes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Outcomes {
    /// All flows. The fast path leaves out those of a flood.
    pub begun: i64,
    /// Flows without an answer of the task. For UDP that is no failure.
    pub unanswered: i64,
    /// Flows that the task has refused. At a virtual address, the first refusal at each port is left out.
    pub refused: i64,
    /// Connections whose client has repeated its SYN after the task's answer, and has not gone on.
    pub unheard: i64,
    /// The last port of a virtual address at which the task has refused a flow, or 0.
    pub refused_port: u16,
}

impl AddAssign for Outcomes {
    fn add_assign(&mut self, other: Self) {
        self.begun += other.begun;
        self.unanswered += other.unanswered;
        self.refused += other.refused;
        self.unheard += other.unheard;
        if other.refused_port != 0 {
            self.refused_port = other.refused_port;
        }
    }
}

impl Outcomes {
    /// Returns the difference from an earlier reading.
    #[must_use]
    pub const fn since(self, before: Self) -> Self {
        Self {
            begun: self.begun - before.begun,
            unanswered: self.unanswered - before.unanswered,
            refused: self.refused - before.refused,
            unheard: self.unheard - before.unheard,
            refused_port: self.refused_port,
        }
    }
}

/// The counters of a frontend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FrontendStats {
    /// The frontend.
    pub frontend: Frontend,
    /// The frontend's service.
    pub service: ServiceId,
    /// The service's name.
    pub service_name: String,
    /// The counters of each backend, with task id and task name. A removed task keeps its row until the frontend is
    /// removed.
    pub backends: Vec<(TaskId, String, BackendStats)>,
    /// Flows that went to another backend because the chosen one did not answer.
    pub retries: u64,
    /// Refused flows by reason: `no_backend`, `not_allowed`, `all_backends_failed`, `limit`, and [`crate::CLIENT_REFUSALS`].
    pub refused: Vec<(&'static str, u64)>,
    /// Flows that the idle timeout ended.
    pub idle_timeouts: u64,
    /// The clients that have waited for a task. Those that got none are in `refused` too.
    pub held: crate::Held,
}

/// A histogram of the times that tasks took to accept TCP connections. Failed attempts are not in it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct ConnectTimes {
    /// For each of the [`Self::BOUNDS`], the number of connections that took at most that long.
    pub within: [u64; Self::BOUNDS.len()],
    /// The number of all connections.
    pub count: u64,
    /// The sum of all times.
    pub sum: Duration,
}

impl ConnectTimes {
    /// The bounds of the histogram. Each is twice the one before.
    pub const BOUNDS: [Duration; 10] = {
        let mut bounds = [Duration::from_millis(5); 10];
        let mut at = 1;
        while at < bounds.len() {
            #[expect(clippy::indexing_slicing, reason = "evaluated by the compiler")]
            {
                bounds[at] = bounds[at - 1].saturating_mul(2);
            }
            at += 1;
        }
        bounds
    };

    /// Adds a connection.
    pub fn add(&mut self, time: Duration) {
        for (within, bound) in self.within.iter_mut().zip(Self::BOUNDS) {
            *within += u64::from(time <= bound);
        }
        self.count += 1;
        self.sum += time;
    }
}

/// All counters of a plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct PlaneStats {
    /// The counters of each frontend, in order.
    pub frontends: Vec<FrontendStats>,
    /// The times that tasks took to accept connections.
    pub connect_times: ConnectTimes,
}

/// A live flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FlowView {
    /// The client's address and port as seen by this node.
    pub client: SocketAddr,
    /// The frontend to which the client connected.
    pub frontend: Frontend,
    /// The task that serves the flow.
    pub task: TaskId,
    /// The task's address and port.
    pub backend: SocketAddr,
    /// The time since the flow was opened.
    pub age: Duration,
    /// Bytes from the client.
    pub bytes_in: u64,
    /// Bytes to the client.
    pub bytes_out: u64,
    /// Packets from the client; `None` if the plane only counts bytes.
    pub packets_in: Option<u64>,
    /// Packets to the client.
    pub packets_out: Option<u64>,
    /// The plane that carries the flow.
    pub plane: PlaneKind,
}

/// A plane: it forwards packets or bytes from frontends to backends. Its operations are synchronous and idempotent. A
/// plane makes no decisions of its own.
pub trait DataPlane {
    /// Returns the kind of this plane.
    fn kind(&self) -> PlaneKind;

    /// Returns the frontends that the plane serves now. After a restart of the agent, these are the frontends that the
    /// kernel still has.
    ///
    /// # Errors
    /// Fails if the state cannot be read. Nothing changes.
    fn dump(&self) -> Result<Frontends, OpError>;

    /// Applies all operations in order, and returns those that failed.
    fn apply(&mut self, plan: &Plan) -> Vec<Failure>;

    /// Returns the reason why a frontend that the plane serves takes no new flows for now, or `None` if it takes them.
    /// The fast path then leaves the flows to the relay.
    fn left_to_relay(&self, _frontend: &Frontend) -> Option<String> {
        None
    }

    /// Returns the tasks that keep their share of a frontend's new flows although the plane does not reach them. The fast
    /// path leaves these flows to the relay. The result is empty if it leaves all: see [`Self::left_to_relay`].
    fn beyond_reach(&self, _frontend: &Frontend) -> Vec<TaskId> {
        Vec::new()
    }

    /// Returns the node's own addresses, as far as the plane knows them. Their flows take no turns with those of outside
    /// clients.
    fn own_addresses(&self) -> BTreeSet<IpAddr> {
        BTreeSet::new()
    }

    /// Tells the plane which flows the fast path in front of it leaves to it. Replaces the earlier remainders.
    fn set_remainders(&mut self, _remainders: Remainders) {}

    /// Returns the client and the dialled address of each open UDP flow, if a plane in front of this one could take them away.
    fn udp_flows(&self, _frontend: &Frontend) -> Vec<[SocketAddr; 2]> {
        Vec::new()
    }

    /// Leaves these UDP flows to the plane behind this one, for as long as they are busy.
    fn leave_udp_flows(&mut self, _flows: &[[SocketAddr; 2]]) {}

    /// Returns the plane's counters.
    fn stats(&self) -> PlaneStats {
        self.stats_of(&|_| true)
    }

    /// Returns the counters of some frontends.
    fn stats_of(&self, is_wanted: &dyn Fn(&FrontendSpec) -> bool) -> PlaneStats;

    /// Returns at most `limit` live flows.
    fn flows(&self, limit: usize) -> Vec<FlowView>;
}
