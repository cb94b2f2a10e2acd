//! The answer of `portolan verify --ports`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The tests of one node's published TCP ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePorts {
    /// The node's name.
    pub node: String,
    /// One row for each port at each address.
    pub ports: Vec<TestedPort>,
    /// The reason why the node has not tested all its ports.
    pub untested: Option<String>,
    /// The cluster's published ports that no node can test. Only the asked node lists them.
    #[serde(default)]
    pub untested_ports: Vec<UntestedPort>,
}

/// A published port that cannot be tested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UntestedPort {
    /// The port, such as `8080:80/tcp`.
    pub port: String,
    /// The service's name.
    pub service: String,
    /// The reason.
    pub reason: String,
    /// True if the reason is a fault, so that its clients fail.
    pub fails: bool,
}

/// The test of a port at one address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestedPort {
    /// The address and port that a client dials.
    pub address: SocketAddr,
    /// The service's name.
    pub service: String,
    /// The number of tasks that were tried.
    pub tasks: usize,
    /// The node that has played the client. `None` if the node has tried its listener and its tasks by itself.
    pub client: Option<String>,
    /// The steps that have failed. The list is empty if the port works.
    pub failures: Vec<FailedStep>,
}

/// A place at which a client's connection ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedStep {
    /// `network`, `node`, `fast_path`, `task` or `reply`.
    pub step: String,
    /// The task's name, unless the connection ends before a task is chosen.
    pub task: Option<String>,
    /// The observation.
    pub observed: String,
}

/// The ports of the agent that the node's firewall closes to other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClosedPorts {
    /// The commands that open the ports.
    pub commands: Vec<String>,
    /// The commands for ports that may be open already: the rules leave the same doubt about Swarm's own port.
    pub doubtful: Vec<String>,
}
