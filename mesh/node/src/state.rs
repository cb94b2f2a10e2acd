//! The state that a node keeps over a restart: the declarations made on it, its tasks and its
//! claims.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
};

use imbl::OrdMap;
use ipnetwork::Ipv4Network;
use portolan_api::TaskLocator;
use portolan_docker::KnownImages;
use portolan_model::{
    AddressDeclaration, AddressPart, Container, DockerAddress, DockerPart, Endpoint, HealthCheck,
    Labelled, MacAddress, Network, NetworkName, NodeId, Placement, Service, ServiceId, Setting,
    Slice, TaskId, TaskState, TunnelAddress, Verdicts,
};
use serde::{Deserialize, Serialize};

use super::{origin::Origin, reuse::AddressHistory};

/// The version of the saved form.
pub const FORMAT: u32 = 1;

/// A task that runs on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalTask {
    /// The id, which is unique in the cluster.
    pub id: TaskId,
    /// The service, or `None` for a namespace that is only attached.
    pub service: Option<ServiceId>,
    /// The task's number within its service, from 1.
    pub slot: u32,
    /// The task's share of new flows, relative to the other tasks.
    pub weight: u16,
    /// The network namespace of the task, or its address.
    pub place: TaskLocator,
    /// The start of the process of [`TaskLocator::Pid`], in clock ticks since boot. The kernel may reuse
    /// the PID, so the PID alone does not identify the process.
    #[serde(default)]
    pub pid_started: Option<u64>,
    /// The networks of the task, in the order of its interfaces.
    pub networks: Vec<NetworkName>,
    /// The addresses that the task has been given so far.
    pub endpoints: Vec<Endpoint>,
    /// The stack file that declares the task. Such a task waits for its namespace if that is
    /// missing. Other tasks are removed with their namespace.
    pub file: Option<String>,
    /// Docker's report about the task, or `None` if Docker does not run it.
    #[serde(default)]
    pub docker: Option<DockerTask>,
    /// The last result of the health checks, or `None` before the first. It stays valid over a
    /// restart of the agent.
    #[serde(default)]
    pub healthy: Option<bool>,
    /// The published ports at which the task does not listen. The next agent must not send clients there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<portolan_model::ClosedPorts>,
    /// The sockets that were last found. The next agent must not take the task's IPv6 address away.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listeners: Option<portolan_model::Listeners>,
    /// True if the task's link has an IPv6 address. It stays if new clients no longer use it, because open connections may.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_ipv6: bool,
    /// The published TCP ports of a Swarm's task, with the targets that they had at its start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<portolan_model::PublishedPort>,
    /// The ports that Docker opened at [`DockerTask::mesh_address`] when the task started, or `None` until it is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_targets: Option<Vec<portolan_model::Ports>>,
    /// The end of the drain, in Unix milliseconds. The task is removed then.
    pub drain_until_ms: Option<u64>,
    /// True if only the kernel knew of the task, because the state was lost. The agent leaves its links as they are.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recovered: bool,
}

impl LocalTask {
    /// Creates a task without a service and without networks.
    pub const fn new(id: TaskId, place: TaskLocator) -> Self {
        Self {
            id,
            service: None,
            slot: 0,
            weight: 0,
            place,
            pid_started: None,
            networks: Vec::new(),
            endpoints: Vec::new(),
            file: None,
            docker: None,
            healthy: None,
            closed: Vec::new(),
            listeners: None,
            has_ipv6: false,
            ports: Vec::new(),
            mesh_targets: None,
            drain_until_ms: None,
            recovered: false,
        }
    }
}

/// A container of Docker's that is a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerTask {
    /// The container's name.
    pub name: String,
    /// The last start of the container, in Unix milliseconds.
    pub started_ms: u64,
    /// The endpoints whose addresses and interfaces come from Docker. The agent does not attach
    /// them again.
    pub given: Vec<Endpoint>,
    /// The container's addresses on Docker's own overlay networks.
    #[serde(default)]
    pub addresses: Vec<DockerAddress>,
    /// The container's address on the network of Swarm's own mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_address: Option<Ipv4Addr>,
    /// The state of the task, as far as Docker knows.
    pub state: TaskState,
    /// True if a HEALTHCHECK determines the state.
    pub checked: bool,
    /// The reason why the task is not in rotation.
    pub reason: Option<String>,
    /// The container's labels, as other nodes need them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labelled>,
    /// The health check in the container's own labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
}

/// The declarations of this node's Docker engine, by name. Each value is the identity of the engine
/// in its Swarm, or `None` for a declaration of the engine alone. Only the engine that declared
/// something removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerDeclared {
    /// The declared services.
    pub services: OrdMap<ServiceId, Option<String>>,
    /// The declared networks.
    pub networks: BTreeMap<NetworkName, Option<String>>,
}

/// The requests of Docker to its network driver on this node, by Docker's identities.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerDriverState {
    /// The networks that Docker has created on this node.
    pub networks: BTreeMap<String, DriverNetwork>,
    /// The endpoints by the first digits of their Docker identity.
    pub endpoints: BTreeMap<TaskId, DriverEndpoint>,
}

/// A network that Docker has created with its network driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverNetwork {
    /// The subnet from which Docker assigns addresses.
    pub subnet: Ipv4Network,
    /// The VNI, if the network was created with one. In a Swarm the manager chooses it.
    pub vni: Option<u32>,
}

/// An address that Docker has assigned on a [`DriverNetwork`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverEndpoint {
    /// Docker's identity of the network.
    pub network: String,
    /// The address, within the network's subnet.
    pub address: Ipv4Addr,
    /// The address of the container's link.
    pub mac: MacAddress,
    /// The creation of the endpoint, in Unix milliseconds.
    pub since_ms: u64,
    /// The place of the container. It is `None` before the container joins and after it leaves.
    pub place: Option<DriverPlace>,
}

/// A container's place on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverPlace {
    /// Portolan's name of the network.
    pub network: NetworkName,
    /// The path of the container's network namespace.
    pub netns: PathBuf,
}

/// The slices held on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldSlices {
    /// The slices, with the times of their claims.
    pub slices: Vec<Slice>,
    /// The time since which this node has no task on the network, in Unix milliseconds.
    pub unused_since_ms: Option<u64>,
}

/// A declaration of another node that this node repeats, so that its tasks are served without the
/// other node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeated {
    /// The record's original bytes. A newer version may have put more into it than this version
    /// knows.
    #[serde(with = "hexadecimal")]
    pub came: Vec<u8>,
    /// The identity of this node's engine in the Swarm that declares it.
    pub swarm: Option<String>,
    /// The time since which nothing on this node uses the declaration, in Unix milliseconds.
    pub unused_since_ms: Option<u64>,
}

mod hexadecimal {
    use std::fmt::Write;

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        let digits = bytes.iter().fold(String::new(), |mut digits, byte| {
            // Writing to a string does not fail.
            let _ = write!(digits, "{byte:02x}");
            digits
        });
        to.serialize_str(&digits)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        let digits = String::deserialize(from)?;
        let pairs = digits.as_bytes().chunks(2);
        let byte = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
        let bytes: Option<Vec<u8>> = pairs.map(byte).collect();
        bytes.ok_or_else(|| D::Error::custom("a record contains non-hexadecimal characters"))
    }
}

/// Everything that a node remembers.
///
/// Whatever grows with the cluster's services is shared between clones. So a clone is cheap, and a comparison skips
/// what has not changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalState {
    format: u32,
    /// The machine that wrote the state.
    #[serde(default)]
    pub origin: Origin,
    /// The id of the cluster in which the state was written, if the node had an identity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The start of the node's drain, in Unix milliseconds.
    pub draining_since_ms: Option<u64>,
    /// True from `portolan node cordon` until `uncordon`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cordoned: bool,
    /// True from the moment at which an agent begins to leave until the next one starts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_left: bool,
    /// The services that this node publishes: its own and the repeated ones.
    pub services: OrdMap<ServiceId, Arc<Service>>,
    /// The networks that this node publishes, likewise.
    pub networks: BTreeMap<NetworkName, Network>,
    /// The repeated declarations, by kind and name.
    #[serde(default)]
    pub repeated: OrdMap<String, Repeated>,
    /// The published removals, by kind and name, with the time of each in Unix milliseconds.
    pub removals: OrdMap<String, u64>,
    /// The tasks and attachments on this node.
    pub tasks: BTreeMap<TaskId, LocalTask>,
    /// The slices that this node has claimed on each network.
    pub slices: BTreeMap<NetworkName, HeldSlices>,
    /// The addresses of tasks that other nodes may know.
    #[serde(default, skip_serializing_if = "is_initial")]
    pub(crate) address_history: AddressHistory,
    /// The names of the cluster's members, including this node.
    #[serde(default)]
    pub nodes: BTreeSet<String>,
    /// The addresses of the other members and of the missing ones, by name. The next agent joins them, because the nodes
    /// in its configuration may not exist any more.
    #[serde(default)]
    pub addresses: BTreeMap<String, IpAddr>,
    /// The members that disappeared, with the time of each in Unix milliseconds.
    #[serde(default)]
    pub missing: BTreeMap<String, u64>,
    /// The declarations of this node's Docker engine.
    #[serde(default)]
    pub docker: DockerDeclared,
    /// The images of the engine's containers. The engine may have dropped them when the next agent asks.
    #[serde(default, skip_serializing_if = "KnownImages::is_empty")]
    pub images: KnownImages,
    /// The cluster's state of encryption. The next agent must not send in clear text until it has heard from a member.
    #[serde(default, skip_serializing_if = "is_initial")]
    pub encryption: Setting,
    /// The node's address in the tunnel of encryption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_address: Option<TunnelAddress>,
    /// The node's part in the encryption of Docker's networks. After a boot it holds before any member has answered.
    #[serde(default, skip_serializing_if = "is_initial")]
    pub docker_encryption: DockerPart,
    /// The latest command about each floating address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub floating: BTreeMap<IpAddr, AddressDeclaration>,
    /// The node's parts in the floating addresses. The next agent keeps a claim only if the kernel still has the address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub address_parts: BTreeMap<IpAddr, AddressPart>,
    /// On a manager, that node itself, and the nodes that have a zone in the Swarm or are drained there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placements: Vec<Placement>,
    /// On a manager, the services of the Swarm that it does not declare.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unserved: Arc<Vec<Service>>,
    /// The containers of this node. A new agent publishes them until the engine has listed its own, or rules would refuse them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Arc<Vec<Container>>,
    /// What this node has learned about the tasks of restricted workers.
    #[serde(default, skip_serializing_if = "is_initial")]
    pub verdicts: Verdicts,
    /// True while this node is a new signer among restricted workers, and may still have to learn the settings from them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_recovering: bool,
    /// On a signer, the claims of addresses that have lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overruled: Vec<(NodeId, Ipv4Network)>,
    /// The requests of Docker to its network driver.
    #[serde(default)]
    pub driver: DockerDriverState,
    /// The stack files applied at the start: the SHA-256 of the applied text by path.
    pub stack_files: BTreeMap<String, String>,
}

/// Returns the key of a service in [`LocalState::repeated`] and [`LocalState::removals`].
pub(crate) fn service_key(id: &ServiceId) -> String {
    format!("service {id}")
}

/// Returns the service that such a key stands for, or `None` for a network.
pub(crate) fn service_of_key(key: &str) -> Option<ServiceId> {
    key.strip_prefix("service ")?.parse().ok()
}

/// Returns the key of a network in the same maps.
pub(crate) fn network_key(name: &NetworkName) -> String {
    format!("network {name}")
}

fn is_initial<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Default for LocalState {
    fn default() -> Self {
        Self {
            format: FORMAT,
            origin: Origin::default(),
            cluster: None,
            draining_since_ms: None,
            is_cordoned: false,
            has_left: false,
            services: OrdMap::new(),
            networks: BTreeMap::new(),
            repeated: OrdMap::new(),
            removals: OrdMap::new(),
            tasks: BTreeMap::new(),
            slices: BTreeMap::new(),
            address_history: AddressHistory::default(),
            nodes: BTreeSet::new(),
            addresses: BTreeMap::new(),
            missing: BTreeMap::new(),
            docker: DockerDeclared::default(),
            images: KnownImages::default(),
            encryption: Setting::default(),
            tunnel_address: None,
            docker_encryption: DockerPart::default(),
            floating: BTreeMap::new(),
            address_parts: BTreeMap::new(),
            placements: Vec::new(),
            unserved: Arc::default(),
            containers: Arc::default(),
            verdicts: Verdicts::default(),
            is_recovering: false,
            overruled: Vec::new(),
            driver: DockerDriverState::default(),
            stack_files: BTreeMap::new(),
        }
    }
}
