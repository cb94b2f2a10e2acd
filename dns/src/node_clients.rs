//! The clients of the node's own address. Queries to this address do not tell which network a
//! client is on.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::IpNetwork;
use portolan_model::NetworkName;

/// The clients that may query [`crate::DnsConfig::node_address`], besides tasks at their addresses
/// on Portolan's networks. It contains what the node knows about itself and its containers. All
/// other clients are outside and get no answer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeClients {
    /// The node's own addresses. Its processes can look up names of all networks that the node is
    /// on, except internal ones.
    pub own: BTreeSet<IpAddr>,
    /// The subnets of local bridges, which lead to containers of this node only. A container that
    /// is not in `tasks` gets no service names, and its other queries are forwarded.
    pub local: BTreeSet<IpNetwork>,
    /// The containers in `local` that are tasks, by their addresses there, and the networks of each
    /// task. An address in a shared network namespace has the networks of all tasks there.
    pub tasks: BTreeMap<IpAddr, BTreeSet<NetworkName>>,
    /// For each address in [`Self::tasks`], the node's end of one of the task's veth pairs. While that link exists, the
    /// address has not passed to another container.
    pub links: BTreeMap<Ipv4Addr, String>,
    /// For each address in [`Self::tasks`], one of the task's addresses on Portolan's networks. Only that one is in the records
    /// of a Swarm task, because Docker does not list its address on `docker_gwbridge`.
    pub task_addresses: BTreeMap<IpAddr, IpAddr>,
    /// The projects and services of Compose that have a container on this node, running or not.
    pub compose_services: BTreeSet<(String, String)>,
    /// The projects of Compose that have a container on this node which is about to start.
    pub starting_projects: BTreeSet<String>,
    /// True if [`Self::tasks`] is not complete yet. A container that is not in it may still turn
    /// out to be a task.
    pub incomplete: bool,
}

impl NodeClients {
    /// Adds an address of the node. Its processes use it as their source unless they choose another
    /// one.
    pub(crate) fn with_own(mut self, address: Option<Ipv4Addr>) -> Self {
        self.own.extend(address.map(IpAddr::V4));
        self
    }

    /// Returns true for a container on a local bridge that is no known task.
    pub(crate) fn is_plain_container(&self, client: IpAddr) -> bool {
        !self.tasks.contains_key(&client)
            && !self.own.contains(&client)
            && self.local.iter().any(|subnet| subnet.contains(client))
    }
}
