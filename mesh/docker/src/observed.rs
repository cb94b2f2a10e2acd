//! The state of an engine, reduced to the relevant fields.
//!
//! Each object is parsed on its own. Unknown fields, missing fields and nulls are accepted. An
//! object that cannot be parsed is reported as [`Unreadable`] and does not affect the others.

mod health_config;
mod read;
mod time;
mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use ipnetwork::{IpNetwork, Ipv4Network};
use portolan_model::{CheckTimes, MacAddress, PortBinding, Protocol, PublishedPort};

pub use health_config::HealthConfig;
pub(crate) use read::Listed;
pub use read::{Readable, read, read_list};

/// All known objects of one engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// The engine and its role in a Swarm.
    pub engine: Engine,
    /// The Swarm's services. Empty on a worker.
    pub services: Vec<SwarmService>,
    /// The Swarm's tasks on this node. Empty on a worker.
    pub tasks: Vec<SwarmTask>,
    /// The Swarm's nodes. Empty on a worker.
    pub nodes: Vec<SwarmNode>,
    /// The networks that the engine knows.
    pub networks: Vec<DockerNetwork>,
    /// The engine's own running or paused containers.
    pub containers: Vec<Container>,
    /// True while the first answers about some containers are awaited. None of these is a task.
    pub awaits_containers: bool,
    /// The projects and services of Compose that have a container, running or not.
    pub compose_services: BTreeSet<(String, String)>,
    /// The projects of Compose that had a container waiting to start when one of their containers last ended or started.
    pub starting_projects: BTreeSet<String>,
    /// The addresses at which services with a default name publish ports, by the last list that included stopped containers.
    pub stopped_port_addresses: BTreeMap<portolan_model::ServiceId, BTreeSet<IpAddr>>,
    /// The latest ends of containers.
    pub exits: Vec<Exit>,
    /// The objects that could not be parsed.
    pub unreadable: Vec<Unreadable>,
}

/// The end of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// The container's id.
    pub container: String,
    /// The exit code of its program.
    pub code: i32,
    /// True if it has run out of memory.
    pub is_out_of_memory: bool,
}

impl std::fmt::Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cause = match self.code {
            137 if self.is_out_of_memory => ", out of memory",
            137 => ", by SIGKILL",
            143 => ", by SIGTERM",
            _ => "",
        };
        write!(f, "exit code {}{cause}", self.code)
    }
}

/// The engine itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Engine {
    /// The host name.
    pub name: String,
    /// The engine's version, such as `20.10.24`.
    pub version: String,
    /// True if the engine runs as an ordinary user.
    pub is_rootless: bool,
    /// The engine's role in a Swarm. `None` if it is in no Swarm.
    pub swarm: Option<Swarm>,
    /// How the engine programs the kernel.
    pub firewall: FirewallBackend,
}

/// Docker's `--firewall-backend`, which also selects the balancer of a Swarm.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum FirewallBackend {
    /// iptables, with IPVS as the balancer. Engines that name no back end have this one.
    #[default]
    Iptables,
    /// nftables, for the balancer too. There is no `DOCKER-USER` chain.
    Nftables,
    /// A back end that Portolan does not know, with the engine's name for it.
    Other(String),
}

impl FirewallBackend {
    /// Returns where users put their own rules for Docker's ports, worded for a remedy.
    pub const fn user_chain(&self) -> &'static str {
        match self {
            Self::Iptables => "the DOCKER-USER chain",
            Self::Nftables | Self::Other(_) => "an nftables chain with the prerouting hook",
        }
    }
}

/// An engine's role in a Swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Swarm {
    /// The node's id. It is empty while the engine does not know it, for example until a locked
    /// Swarm is unlocked.
    pub node_id: String,
    /// True if the node is a manager. Only managers know services and nodes.
    pub manager: bool,
    /// `active`, or the reason why the node does not take part now: `pending`, `locked`, `error`.
    pub state: String,
    /// The engine's message about why it is not active.
    pub error: String,
    /// The node's address in the Swarm.
    pub address: Option<IpAddr>,
    /// The addresses of the known managers.
    pub managers: Vec<IpAddr>,
    /// The UDP port of the overlay networks. Only managers know it, and not in a Swarm that predates Docker 19.03.
    pub data_path_port: Option<u16>,
}

/// A service of the Swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts that the engine reports")]
pub struct SwarmService {
    /// The service's id. It is never reused.
    pub id: String,
    /// The service's name, including that of its stack.
    pub name: String,
    /// A number that rises with every change of the service. It is the index of the change in the
    /// Swarm's log, so it is the same on every manager.
    pub version: u64,
    /// The hash of the tasks' template and their number. Unlike the version, it stays when a new leader stores all services
    /// again, or an update makes progress. It differs between engines of different versions.
    pub tasks_hash: u64,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// The time of the last change, in Unix milliseconds.
    pub updated_ms: u64,
    /// The number of tasks that should run. `None` for a job, and for a global service without tasks.
    pub wanted: Option<u32>,
    /// The number of tasks that run on all nodes. No event reports a change, so it can be half a minute old.
    pub running: Option<u32>,
    /// The reason why no task keeps running, in the Swarm's words. The watcher takes it from the service's tasks.
    pub failure: Option<String>,
    /// True if its last two tasks have both failed after they had started.
    pub is_crash_looping: bool,
    /// True if its last change was a rollback.
    pub is_rolled_back: bool,
    /// True while an update or a rollback runs.
    pub is_updating: bool,
    /// True if an update stops the only replica before it starts the next one.
    pub stops_only_replica: bool,
    /// True if an update stops all tasks before it starts new ones.
    pub stops_all_tasks: bool,
    /// True if it has `--replicas-max-per-node`.
    pub limits_replicas_per_node: bool,
    /// True if its tasks can write to a named volume or to a path of their node.
    pub has_writable_volume: bool,
    /// True if the Swarm replaces no task that has ended, as for a migration or a backup.
    pub runs_once: bool,
    /// True if it runs once, or has the mode of a job.
    pub is_job: bool,
    /// The image of its tasks.
    pub image: String,
    /// Its changes to the image's health check.
    pub health_config: HealthConfig,
    /// The labels of the service.
    pub labels: BTreeMap<String, String>,
    /// The DNS servers of its containers. Without any, they inherit the engine's.
    pub dns_servers: Vec<IpAddr>,
    /// The labels that each of its containers gets.
    pub container_labels: BTreeMap<String, String>,
    /// True if the service's name resolves to the addresses of its tasks instead of a virtual
    /// address.
    pub dnsrr: bool,
    /// The ports as requested. If the published port is 0, the Swarm chooses one.
    pub ports: Vec<SwarmPort>,
    /// The ports as assigned by the Swarm. They follow a change of `ports` after some milliseconds.
    pub assigned: Vec<SwarmPort>,
    /// The networks of the service's tasks: the network's id and the service's aliases.
    pub networks: Vec<(String, Vec<String>)>,
    /// The virtual addresses that the Swarm assigned, by the network's id.
    pub vips: BTreeMap<String, Ipv4Addr>,
}

/// A published port of a Swarm service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwarmPort {
    /// The port that clients connect to.
    pub published: u16,
    /// The port in the task.
    pub target: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// True if Docker itself publishes the port, and only on the nodes of the tasks.
    pub host: bool,
}

impl SwarmService {
    /// Returns true if the Swarm wants tasks, and replaces those that fail.
    pub fn should_keep_running(&self) -> bool {
        self.wanted > Some(0) && !self.runs_once
    }

    /// Returns the ports that Swarm's mesh serves on every node, such as `80/tcp`.
    pub fn mesh_ports(&self) -> impl Iterator<Item = String> {
        let ports = self.assigned.iter().filter(|port| !port.host && port.published > 0);
        ports.map(|port| format!("{}/{}", port.published, port.protocol))
    }
}

/// A task of the Swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwarmTask {
    /// The task's id.
    pub id: String,
    /// The service's id.
    pub service: String,
    /// The node's id. Empty until the task has a node.
    pub node: String,
    /// The task's number within the service. `None` for global services.
    pub slot: Option<u32>,
    /// The current state.
    pub state: Progress,
    /// The desired state.
    pub desired: Progress,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// The reason why the task has failed, was rejected, or finds no node.
    pub error: Option<String>,
    /// True if the task has failed with an exit code. Docker also sets one if it cannot start the program.
    pub has_crashed: bool,
    /// True if its program has exited by itself with the code 0.
    pub is_complete: bool,
    /// The image, such as `nginx:alpine@sha256:...`. Empty if the engine does not report it.
    pub image: String,
}

impl SwarmTask {
    /// The maximum length of an error for users, in characters.
    const MAX_ERROR: usize = 200;

    /// Returns the error of the latest task that has ended or cannot start. The Swarm also keeps older tasks, whose
    /// errors may be long mended.
    pub(crate) fn last_error<'a>(tasks: impl IntoIterator<Item = &'a Self>) -> Option<String> {
        let is_stuck = |task: &Self| task.error.is_some() && task.desired != Progress::After;
        let decided =
            tasks.into_iter().filter(|task| task.state == Progress::After || is_stuck(task));
        let error = decided.max_by_key(|task| task.created_ms)?.error.as_ref()?;
        Some(
            error
                .chars()
                .map(|c| if c.is_control() { ' ' } else { c })
                .take(Self::MAX_ERROR)
                .collect(),
        )
    }
}

/// The progress of a Swarm task. It only moves forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    /// The task does not run yet: `new`, `pending`, `assigned`, `accepted`, `preparing`, `ready`,
    /// `starting`.
    Before,
    /// The task runs: `running`.
    Running,
    /// The task does not run any more: `complete`, `shutdown`, `failed`, `rejected`, `orphaned`,
    /// `remove`.
    After,
}

/// A node of the Swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwarmNode {
    /// The node's id.
    pub id: String,
    /// The host name.
    pub name: String,
    /// The node's address.
    pub address: Option<IpAddr>,
    /// `manager` or `worker`.
    pub role: String,
    /// `active`, `pause` or `drain`.
    pub availability: String,
    /// The value of the node's label `zone`.
    pub zone: Option<String>,
    /// True if the node's engine is connected to the Swarm.
    pub ready: bool,
    /// The time at which the node joined, in Unix milliseconds.
    pub created_ms: u64,
    /// The time of its last change. The Swarm also stores a node again when its engine connects, as after a boot.
    pub updated_ms: u64,
}

impl SwarmNode {
    /// Returns true if the agent with this name and address runs on the node.
    pub fn is(&self, name: &str, address: IpAddr) -> bool {
        self.address == Some(address) || self.name == name
    }
}

/// A network of the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerNetwork {
    /// The network's id.
    pub id: String,
    /// The network's name.
    pub name: String,
    /// The driver: `overlay`, `bridge`, or the name of a plugin.
    pub driver: String,
    /// True if the network belongs to the whole Swarm.
    pub swarm: bool,
    /// True if nothing is forwarded out of the network.
    pub internal: bool,
    /// True if the Swarm's own routing mesh uses the network for published ports.
    pub ingress: bool,
    /// The first IPv4 subnet.
    pub subnet: Option<Ipv4Network>,
    /// The gateway of each subnet. On a bridge network, these are the machine's own addresses.
    pub gateways: Vec<IpAddr>,
    /// The options that the driver was given or has set.
    pub options: BTreeMap<String, String>,
    /// The creation time, in Unix milliseconds. On a worker, it is the time when the node got its
    /// first task on the network.
    pub created_ms: u64,
}

/// A container of this engine.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent facts")]
pub struct Container {
    /// The container's id.
    pub id: String,
    /// The container's name, without the slash.
    pub name: String,
    /// The image, as requested.
    pub image: String,
    /// The id of the image.
    pub image_id: String,
    /// The name of a service of this task in Nomad, `JOB-GROUP-TASK`, according to the container's environment. An image
    /// can contain these variables too.
    pub nomad_service: Option<String>,
    /// The namespace of the task's job in Nomad, from the same source.
    pub nomad_namespace: Option<String>,
    /// The container's place in a pod of Podman.
    pub pod: Option<Pod>,
    /// The container's labels. They include those of the image, which the engine adds when it
    /// creates the container.
    pub labels: BTreeMap<String, String>,
    /// The relevant labels of the image. `None` if the engine does not know them any more.
    pub image_labels: Option<BTreeMap<String, String>>,
    /// True if the engine reports that the Swarm started the container. Labels prove nothing,
    /// because anyone can set them.
    pub of_swarm: bool,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// The time of the last start, in Unix milliseconds.
    pub started_ms: u64,
    /// True if the container has ended before and was started again.
    pub restarted: bool,
    /// The process id of the main process, or 0 if there is none.
    pub pid: u32,
    /// The container's state.
    pub state: ContainerState,
    /// The result of the HEALTHCHECK. `None` without one.
    pub health: Option<Health>,
    /// The times of the HEALTHCHECK.
    pub check_times: Option<CheckTimes>,
    /// The path of the container's network namespace.
    pub sandbox: Option<PathBuf>,
    /// True if the container uses the node's network.
    pub on_host_network: bool,
    /// True if it was disconnected from the last of the engine's networks.
    pub is_disconnected: bool,
    /// The configured stop signal, as a name or a number. If it is empty, the signal is SIGTERM.
    pub stop_signal: String,
    /// The configured time from the stop signal to SIGKILL, in seconds. `None` also if it is unlimited.
    pub stop_timeout_s: Option<u32>,
    /// The name of its runtime, such as `runc`.
    pub runtime: String,
    /// The host ports that the engine or Nomad maps to the container.
    pub published: Vec<PublishedPort>,
    /// The ways in which the engine publishes the container's ports.
    pub bindings: Vec<Binding>,
    /// The published ports that the engine reassigns at each start.
    pub assigned_ports: Vec<PublishedPort>,
    /// True if the engine is Podman.
    pub of_podman: bool,
    /// The container's networks.
    pub networks: Vec<ContainerNetwork>,
    /// True if the container has received its stop signal and has not ended yet. The engine does
    /// not report this, but its events show it.
    pub stopping: bool,
}

/// One way in which the engine publishes a port of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Binding {
    /// A port of the node leads to the container's port.
    OnNode {
        /// The node's side.
        binding: PortBinding,
        /// The container's port.
        target: u16,
    },
    /// The port is open at the container's own address, because its network has the gateway mode `routed`.
    Routed {
        /// TCP or UDP.
        protocol: Protocol,
        /// The container's port.
        target: u16,
        /// True for IPv6, and false for IPv4.
        is_ipv6: bool,
    },
    /// Any other way. Has the container's port as the engine writes it.
    Unknown(String),
}

/// A labelled container's place in its pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    /// The pod's id.
    pub id: String,
    /// The name of the pod's first container with the same labels for Portolan. For labels of the pod itself, it is the pod's name.
    pub service: String,
    /// The id of that container.
    pub first: String,
    /// The id of the container that holds the pod's network.
    pub infra: Option<String>,
    /// The start of that container in Unix milliseconds, once it has been looked up.
    pub started_ms: Option<u64>,
}

/// The state of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerState {
    /// The container runs.
    Running,
    /// The container is frozen.
    Paused,
    /// The container has ended and will be started again.
    Restarting,
    /// The container does not run.
    Ended,
}

/// The result of a HEALTHCHECK.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// The check has not passed yet.
    Starting,
    /// The check passes.
    Healthy,
    /// The check fails. Contains its last output.
    Unhealthy(String),
}

/// A container's endpoint on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerNetwork {
    /// The network's name.
    pub name: String,
    /// The network's id.
    pub id: String,
    /// The container's address on the network.
    pub address: Option<Ipv4Addr>,
    /// The container's addresses of both families with their prefix lengths, each with the gateway.
    pub subnets: Vec<(IpNetwork, Option<IpAddr>)>,
    /// The container's MAC address on the network.
    pub mac: Option<MacAddress>,
}

/// The kind of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The engine.
    Engine,
    /// A service of the Swarm.
    Service,
    /// A task of the Swarm.
    Task,
    /// A node of the Swarm.
    Node,
    /// A network.
    Network,
    /// A container.
    Container,
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Engine => "engine",
            Self::Service => "service",
            Self::Task => "task",
            Self::Node => "node",
            Self::Network => "network",
            Self::Container => "container",
        })
    }
}

/// An object that could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    /// The kind of the object.
    pub kind: Kind,
    /// The object's id, if it could be read.
    pub id: String,
    /// The object's name, if it could be read.
    pub name: String,
    /// The problem and its position: `Spec.EndpointSpec.Ports[0].TargetPort: invalid value ...`.
    pub reason: String,
}
