//! The requests of Docker to its network driver on this node: networks, and endpoints that
//! containers join. Docker does not pass the names of networks. The node finds the network by the
//! VNI that the Swarm's manager got for it, or by the subnet, which is unique in the cluster.

use std::{collections::BTreeSet, net::Ipv4Addr, path::PathBuf};

use ipnetwork::Ipv4Network;
use portolan_model::{
    Endpoint, MacAddress, NetworkName, NetworkView, Problem, Snapshot, Task, TaskId, TaskState,
    claims,
};

use super::{
    Node,
    state::{DriverEndpoint, DriverNetwork, DriverPlace},
};

/// The time for which an endpoint without a container is kept, in milliseconds.
const KEEP_UNUSED_MS: u64 = 10 * 60 * 1000;
/// The longest time that Docker takes to move a link into a new container.
const JOINING_MS: u64 = 60 * 1000;

/// A request of Docker that changes the node's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DriverChange {
    /// Adds a network to this node.
    AddNetwork(String, DriverNetwork),
    /// Removes a network from this node.
    RemoveNetwork(String),
    /// Reserves an address on a network for a future container.
    AddEndpoint {
        /// The first digits of Docker's identity of the endpoint.
        id: TaskId,
        /// Docker's identity of the network.
        network: String,
        /// The address that Docker has assigned.
        address: Ipv4Addr,
        /// The address of the container's link.
        mac: MacAddress,
    },
    /// Takes the container off the network.
    Leave(TaskId),
    /// Releases the address.
    RemoveEndpoint(TaskId),
}

/// An endpoint and its network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// Portolan's name of the network.
    pub network: NetworkName,
    /// The address that Docker has assigned.
    pub address: Ipv4Addr,
    /// The address of the container's link.
    pub mac: MacAddress,
}

/// A reason to refuse a request of Docker. After an error nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DockerDriverError {
    #[error(
        "Docker has not told this node's agent about network {0}; remove the network from Docker and create it again"
    )]
    NoNetwork(String),
    #[error(
        "no node has declared a network with subnet {subnet}; have the agent watch this Docker engine with --docker; in a Swarm, do the same on the managers"
    )]
    NotDeclared { subnet: Ipv4Network },
    #[error("network {network} cannot be used: {problem}")]
    Contested { network: NetworkName, problem: Problem },
    #[error("there is no endpoint {0}; start the container again")]
    NoEndpoint(TaskId),
    #[error(
        "address {address} is outside the network's subnet {subnet}; start the container again"
    )]
    Outside { address: Ipv4Addr, subnet: Ipv4Network },
    #[error(
        "subnet {subnet} overlaps {taken} of network {other}; create the network with another --subnet"
    )]
    SubnetTaken { subnet: Ipv4Network, taken: Ipv4Network, other: NetworkName },
    #[error(
        "subnet {subnet} contains {address}, the address of node {node}; create the network with another --subnet"
    )]
    SubnetOfNodes { subnet: Ipv4Network, address: std::net::IpAddr, node: String },
    #[error(
        "VNI {vni} is already used by network {other}; create the network with another portolan.vni, or without one"
    )]
    VniTaken { vni: u32, other: NetworkName },
}

impl Node {
    /// Applies a request of Docker. Accepts a request that is already fulfilled, because Docker
    /// repeats requests after a failure.
    pub fn driver(&mut self, change: DriverChange, now_ms: u64) -> Result<(), DockerDriverError> {
        let driver = &mut self.state.driver;
        match change {
            DriverChange::AddNetwork(id, network) => {
                check(&self.snapshot, &network)?;
                self.state.driver.networks.insert(id, network);
            }
            DriverChange::RemoveNetwork(id) => drop(driver.networks.remove(&id)),
            DriverChange::AddEndpoint { id, network, address, mac } => {
                let Some(there) = driver.networks.get(&network) else {
                    return Err(DockerDriverError::NoNetwork(network));
                };
                let subnet = there.subnet;
                if !subnet.contains(address) {
                    return Err(DockerDriverError::Outside { address, subnet });
                }
                let endpoint =
                    DriverEndpoint { network, address, mac, since_ms: now_ms, place: None };
                driver.endpoints.insert(id, endpoint);
            }
            DriverChange::Leave(id) => {
                if let Some(endpoint) = driver.endpoints.get_mut(&id) {
                    endpoint.place = None;
                }
            }
            DriverChange::RemoveEndpoint(id) => drop(driver.endpoints.remove(&id)),
        }
        Ok(())
    }

    /// Stores the future place of an endpoint's container.
    pub fn join_driver_endpoint(
        &mut self,
        id: &TaskId,
        netns: PathBuf,
    ) -> Result<Joined, DockerDriverError> {
        let driver = &mut self.state.driver;
        let endpoint = driver.endpoints.get_mut(id);
        let endpoint = endpoint.ok_or_else(|| DockerDriverError::NoEndpoint(id.clone()))?;
        let wanted = driver.networks.get(&endpoint.network);
        let wanted =
            wanted.ok_or_else(|| DockerDriverError::NoNetwork(endpoint.network.clone()))?;
        let view = find(&self.snapshot, wanted)
            .ok_or(DockerDriverError::NotDeclared { subnet: wanted.subnet })?;
        let network = view.network.name.clone();
        if let Some(problem) = view.problems.first() {
            return Err(DockerDriverError::Contested { network, problem: problem.clone() });
        }
        endpoint.place = Some(DriverPlace { network: network.clone(), netns });
        Ok(Joined { network, address: endpoint.address, mac: endpoint.mac })
    }

    /// Forgets endpoints that no longer exist: those whose containers ended while no agent ran, and
    /// those that were never used. `attached` contains the attachments in the kernel. Docker takes
    /// the links of `unplugged` ones out of their containers, or is about to move them there.
    pub fn retain_driver_endpoints(
        &mut self,
        attached: &BTreeSet<TaskId>,
        unplugged: &BTreeSet<TaskId>,
        now_ms: u64,
    ) {
        let endpoints = &mut self.state.driver.endpoints;
        endpoints.retain(|id, endpoint| {
            let lasts = |ms| now_ms < endpoint.since_ms + ms;
            match endpoint.place {
                Some(_) => attached.contains(id) && (!unplugged.contains(id) || lasts(JOINING_MS)),
                None => lasts(KEEP_UNUSED_MS),
            }
        });
    }

    /// Returns true if the ID belongs to an endpoint whose link Docker has moved or will move.
    pub fn is_driver_endpoint(&self, id: &TaskId) -> bool {
        let endpoint = self.state.driver.endpoints.get(id);
        endpoint.is_some_and(|endpoint| endpoint.place.is_some())
    }

    /// Returns the networks that Docker's containers have joined.
    pub(crate) fn driver_networks(&self) -> BTreeSet<NetworkName> {
        let places = self.state.driver.endpoints.values();
        let places = places.filter_map(|endpoint| endpoint.place.as_ref());
        places.map(|place| place.network.clone()).collect()
    }

    /// Returns the records of containers on Docker's networks. Skips addresses that are already in
    /// records of tasks.
    pub(crate) fn driver_records(&self, tasks: &[Task]) -> Vec<Task> {
        if self.state.driver.endpoints.is_empty() {
            return Vec::new();
        }
        let told: BTreeSet<_> = tasks
            .iter()
            .flat_map(|task| &task.endpoints)
            .map(|endpoint| (&endpoint.network, endpoint.ip))
            .collect();
        let endpoints = self.state.driver.endpoints.iter();
        let joined = endpoints.filter_map(|(id, endpoint)| {
            let place = endpoint.place.as_ref()?;
            let ip = endpoint.address.into();
            (!told.contains(&(&place.network, ip))).then(|| Task {
                id: id.clone(),
                service: None,
                slot: 0,
                endpoints: vec![Endpoint {
                    network: place.network.clone(),
                    ip,
                    mac: Some(endpoint.mac),
                }],
                state: TaskState::Healthy,
                weight: 0,
                docker: Vec::new(),
                closed: Vec::new(),
                labels: None,
                listeners: None,
                awaits_port: false,
                open_ports: None,
            })
        });
        joined.collect()
    }
}

/// Returns the network that Docker means.
fn find<'a>(snapshot: &'a Snapshot, wanted: &DriverNetwork) -> Option<&'a NetworkView> {
    let mut networks = snapshot.networks.values();
    match wanted.vni {
        Some(vni) => networks.find(|view| view.network.vni == vni),
        None => networks.find(|view| view.network.subnet == wanted.subnet),
    }
}

/// Returns an error if a network of Docker conflicts with another one. Accepts a network that is
/// already known.
pub fn check(snapshot: &Snapshot, network: &DriverNetwork) -> Result<(), DockerDriverError> {
    let subnet = network.subnet;
    for view in snapshot.networks.values().filter(|v| v.is_declared()) {
        let there = &view.network;
        let other = || there.name.clone();
        if there.subnet == subnet && network.vni.is_none_or(|vni| vni == there.vni) {
            continue;
        }
        if let Some(vni) = network.vni.filter(|vni| *vni == there.vni) {
            return Err(DockerDriverError::VniTaken { vni, other: other() });
        }
        if let Some(taken) = there.ranges().find(|range| range.overlaps(subnet)) {
            return Err(DockerDriverError::SubnetTaken { subnet, taken, other: other() });
        }
    }
    match claims::node_within(snapshot, subnet) {
        Some(node) => Err(DockerDriverError::SubnetOfNodes {
            subnet,
            address: node.underlay,
            node: node.name.clone(),
        }),
        None => Ok(()),
    }
}
