//! The types of the admin API. The agent answers with them on its unix socket, and the CLI prints
//! them as JSON.
//!
//! | method and path | body | answer |
//! |---|---|---|
//! | GET `/v1/status` | | [`Status`] |
//! | GET `/v1/nodes`, `/v1/networks`, `/v1/services`, `/v1/tasks` | | a list of rows |
//! | POST `/v1/apply` | [`Apply`] | [`Applied`] |
//! | POST `/v1/rm` | [`Remove`] | [`Removed`] |
//! | POST `/v1/tasks` | [`AddTask`] | [`TaskRow`] |
//! | POST `/v1/tasks/{id}/drain`, DELETE `/v1/tasks/{id}` | | [`TaskRow`] |
//! | POST `/v1/networks/{name}/move` | [`Move`] | [`NetworkRow`] |
//! | POST `/v1/attach` | [`Attach`] | [`TaskRow`] |
//! | POST `/v1/node/drain`, `/v1/node/activate` | | [`NodeRow`] |
//! | POST `/v1/node/cordon`, `/v1/node/uncordon` | [`SetCordon`] | [`NodeRow`] |
//! | GET `/v1/events` with the fields of [`EventFilter`] | | [`Events`] |
//! | POST `/v1/leave` | [`Leave`] | `{}`, when done |
//! | GET `/v1/keys`, POST `/v1/keys/install`, `/v1/keys/use`, `/v1/keys/remove` | [`GossipKey`] | [`Keys`] |
//! | GET `/v1/flows?limit=N&service=S` | | a list of `portolan_plane::FlowView`, each with its `service` |
//! | GET `/v1/trace?client=C&frontend=F` | | one [`TraceLine`] on each line, and empty lines, until one side closes the connection; see [`TraceClient`], [`TraceFrontend`] |
//! | GET `/v1/explain?what=W` | | [`Explanation`] of a port, a service or a client |
//! | GET, POST `/v1/encryption` | [`SwitchEncryption`] | [`EncryptionReport`], when all nodes have switched |
//! | GET `/v1/addresses` | | a list of [`AddressRow`] |
//! | POST `/v1/addresses`, DELETE `/v1/addresses/{address}` | [`AddAddress`] | [`AddressRow`] |
//! | GET `/v1/explain/call?from=A&to=B:PORT` | | a list of [`CallVerdict`] |
//! | GET `/v1/map` | | [`ClusterMap`] |
//! | GET `/v1/top?what=W` | | [`Top`] of all ports, or of a service or port, after one second |
//! | GET `/v1/entrances` | | a list of [`EntranceRow`] |
//! | GET `/v1/bans` | | a list of [`BanRow`] |
//! | POST `/v1/bans`, `/v1/bans/lift` | [`AddBans`], [`LiftBans`] | [`BansChanged`] |
//! | GET `/v1/bans/of?client=ADDRESS`, `/v1/bans/exempt` | | a list of [`BanRow`] |
//! | POST `/v1/bans/exempt`, `/v1/bans/exempt/lift` | [`AddExemptions`], [`EndExemptions`] | [`BansChanged`] |
//! | GET `/v1/bans/lists` | | a list of [`BlockListRow`] |
//! | POST `/v1/bans/lists`, `/v1/bans/lists/lift` | [`ReplaceBlockList`], [`RemoveBlockList`] | [`BansChanged`] |
//! | GET `/v1/allow` | | [`AllowListRows`] |
//! | POST `/v1/allow`, `/v1/allow/remove` | [`ReplaceAllowList`], [`RemoveAllowList`] | [`AllowListChanged`] |
//! | GET `/v1/problems` | | [`ClusterProblems`] |
//! | GET `/v1/verify` | | a list of [`Check`] |
//! | GET `/v1/verify/ports` | | a list of [`NodePorts`] |
//! | GET `/v1/netcheck` | | a list of [`PeerRow`] |
//! | GET `/v1/join` | | [`Joining`] |
//! | GET `/v1/identity` | | [`IdentityList`] |
//! | POST `/v1/identity/on` | [`SwitchToIdentities`] | [`Signed`] |
//! | POST `/v1/identity/restrict` | [`RestrictWorkers`] | [`Signed`] |
//! | POST `/v1/identity/tokens`, DELETE `/v1/identity/tokens` | [`NewToken`] | [`IssuedToken`], [`Revoked`] |
//! | POST `/v1/node/remove` | [`RemoveNode`] | [`Signed`] |
//! | POST `/v1/node/promote`, `/v1/identity/recover` | [`NamedNode`] | [`Signed`] |
//! | POST `/v1/node/demote` | [`DemoteNode`] | [`Signed`] |
//! | GET `/v1/config` | | the configuration as text lines |
//! | GET `/v1/version` | | `{"version": "..."}` |
//!
//! An error has a status of 400 or above and an [`ErrorBody`].

mod addresses;
mod allow_lists;
mod clients;
mod diagnosis;
mod encryption;
mod entrances;
mod events;
mod identity;
mod map;
mod ports;
mod problem;
mod trace;
mod unheld;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

pub use portolan_provider::TaskLocator;

pub use addresses::{AddAddress, AddressDelay, AddressMove, AddressRow};
pub use allow_lists::{
    AllowListChanged, AllowListRow, AllowListRows, AllowedBy, RemoveAllowList, ReplaceAllowList,
};
pub use clients::{
    AddBans, AddExemptions, Ban, BanRow, BansChanged, BlockListRow, EndExemptions, LiftBans,
    MAX_LIST_ENTRIES, PortTraffic, RemoveBlockList, ReplaceBlockList, Top, TopClient, TopOrder,
    range_text,
};
pub use diagnosis::{
    Arrived, CanarySide, Check, ExplainedClient, ExplainedPart, ExplainedService, Explanation,
    NodeService, PeerRow, SideTraffic,
};
pub use encryption::{EncryptionReport, Obstacles, SwitchEncryption, TunnelRow};
pub use entrances::{EntranceRow, HiddenClients, RestrictionRow};
pub use events::{
    AffectedClients, Event, EventFilter, Events, Loss, Outage, Repeats, SAME_EVENT_MS, TaskExit,
    Uncounted, time_span,
};
pub use identity::{
    DemoteNode, HiddenSigner, IdentityList, IdentityRow, IssuedToken, NamedNode, NewToken,
    RemoveNode, RestrictWorkers, Revoked, Signed, SwitchToIdentities,
};
pub use map::{CallVerdict, ClusterMap, MapRow, NodeMap};
pub use ports::{ClosedPorts, FailedStep, NodePorts, TestedPort, UntestedPort};
pub use problem::{
    About, ClusterProblems, Code, EngineReport, Problem, ReportedProblem, Severity, Subject,
    Unanswered,
};
pub use trace::{
    TraceClient, TraceFrontend, TraceHop, TraceLine, TraceSide, TraceStart, TraceSyntax,
    TraceVerdict, TracedFrontend,
};
pub use unheld::{UnheldCaller, UnheldCause};

/// The errors of a request, for people. They are reported all at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// One line for each error: what is wrong, where, and the remedy.
    pub errors: Vec<String>,
    /// The causes, if a switch of encryption was refused before anything changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacles: Option<Obstacles>,
}

/// The header of an answer that confirms a change which the disk has not taken. It has the reason.
pub const WARNING: &str = "portolan-warning";

/// The state of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node's name.
    pub node: String,
    /// The address at which other nodes reach it.
    pub advertise: IpAddr,
    /// The address that they dial instead, if a router translates it.
    #[serde(default)]
    pub public_address: Option<IpAddr>,
    /// The version of the agent.
    pub version: String,
    /// `up`, `draining` or `leaving`.
    pub state: String,
    /// Seconds since the agent started.
    pub uptime_s: u64,
    /// The conditions that the node still waits for before it is ready.
    pub waiting_for: Vec<String>,
    /// The services whose clients another node would serve, but not this one.
    #[serde(default)]
    pub served_elsewhere: Vec<String>,
    /// All reasons why the node is not ready, as `/readyz` lists them.
    #[serde(default)]
    pub not_ready: Option<Vec<String>>,
    /// True if the first of these reasons is that the node waits for `waiting_for`.
    #[serde(default)]
    pub is_starting: bool,
    /// The number of members in each state: `alive`, `suspect`, `down`, `left`.
    pub members: Vec<(String, usize)>,
    /// The encryption of gossip, with the key in use.
    pub encryption: String,
    /// The encryption of the overlay, as in [`EncryptionReport::state`].
    #[serde(default)]
    pub overlay_encryption: String,
    /// The same as [`EncryptionReport::docker`].
    #[serde(default)]
    pub docker_encryption: bool,
    /// The same as [`EncryptionReport::unencrypted`].
    #[serde(default)]
    pub unencrypted: Vec<String>,
    /// The hash of all records, in hexadecimal. Nodes with the same records have the same hash.
    pub table_hash: String,
    /// The planes of this node.
    pub planes: Vec<PlaneRow>,
    /// The pinned objects of the fast path, by name below `bpf_dir`. They keep working without an
    /// agent.
    pub pins: Vec<String>,
    /// The Docker engine that the agent follows, if any.
    pub docker: Option<DockerRow>,
    /// The MTU of the overlay.
    pub overlay_mtu: u32,
    /// The node's frontends.
    pub ports: Vec<PortRow>,
    /// The numbers of objects in the cluster.
    pub counts: Counts,
    /// The errors among `findings`, each as a line.
    pub problems: Vec<String>,
    /// All errors and warnings of this node and of the cluster's objects.
    #[serde(default)]
    pub findings: Vec<Problem>,
    /// The traffic of this node. `None` until it has been measured.
    #[serde(default)]
    pub traffic: Option<Traffic>,
    /// The entrances that hide clients' addresses, or that are closed for that reason.
    #[serde(default)]
    pub hidden_clients: Vec<HiddenClients>,
    /// The services whose tasks can call each other over `ingress` without a rule.
    #[serde(default)]
    pub open_on_ingress: Vec<String>,
}

/// The connections that a node balances, at most ten seconds ago. A UDP flow counts as a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// The open connections.
    pub open: u64,
    /// The measured period. It is a minute, unless the agent has just started.
    pub period_s: u64,
    /// The new connections of that period.
    pub new: u64,
    /// The failed attempts of that period.
    pub failed: u64,
}

/// The Docker engine of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerRow {
    /// The path of its socket.
    pub socket: PathBuf,
    /// `connecting`, `up`, `troubled`, `down` or `absent`. `absent` means that there is no engine
    /// and the configuration does not require one.
    pub state: String,
    /// The reason why it is not up. Empty if it is.
    pub reason: String,
    /// The version. Empty until it is known.
    pub version: String,
    /// The role in a Swarm: `manager` or `worker`. Empty outside of a Swarm.
    pub swarm: String,
}

/// The numbers of objects in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Nodes that are members.
    pub nodes: usize,
    /// Networks, including the built-in one.
    pub networks: usize,
    /// Services.
    pub services: usize,
    /// Tasks.
    pub tasks: usize,
}

/// One plane of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaneRow {
    /// `relay` or `ebpf`.
    pub plane: String,
    /// True if it serves.
    pub serving: bool,
    /// True while the kernel loads its programs. It does not serve yet, but may do so soon.
    pub loading: bool,
    /// The reason why it serves or does not.
    pub reason: String,
    /// The number of frontends that it serves. The relay also listens for those that the fast path
    /// serves.
    pub frontends: usize,
}

/// One frontend of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRow {
    /// The frontend, such as `*:8080/tcp`.
    pub frontend: String,
    /// The service behind it.
    pub service: String,
    /// The number of backends that take new flows.
    pub active: usize,
    /// The number of backends that only keep their existing flows.
    pub draining: usize,
    /// The plane for new flows: `relay` or `ebpf`. It is `docker` if Swarm's own mesh has the port
    /// and the fast path does not handle packets before it.
    pub plane: String,
    /// The reason why the fast path, if it works on this node, does not serve the port; or a remark
    /// on the plane.
    pub plane_reason: Option<String>,
    /// The plane for new flows of IPv6 clients. `None` if the port accepts none.
    pub ipv6: Option<String>,
    /// The reason if IPv6 uses the relay although the fast path has the port and the service wants
    /// IPv6.
    pub ipv6_reason: Option<String>,
    /// The reason why tasks do not see the addresses of some clients. `None` if they see all, apart from those of the
    /// node's containers and of the clients in `ipv6`.
    #[serde(default)]
    pub hidden: Option<String>,
    /// The reason why the port is not served. `None` if it is.
    pub problem: Option<String>,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    /// The ID, in hexadecimal.
    pub id: String,
    /// The name.
    pub name: String,
    /// The address at which other nodes reach it.
    pub address: String,
    /// The state in gossip: `alive`, `suspect`, `down` or `left`.
    pub membership: String,
    /// `up`, `draining` or `leaving`. Empty until its record is known.
    pub state: String,
    /// The number of tasks that it runs.
    pub tasks: usize,
    /// The version of its agent.
    pub version: String,
    /// True for the node that answers the request.
    pub me: bool,
    /// The role in the Swarm: `manager` or `worker`. Empty if the answering node does not know it.
    #[serde(default)]
    pub swarm: String,
    /// The availability in the Swarm: `active`, `pause` or `drain`. Only managers know it.
    #[serde(default)]
    pub availability: String,
    /// The node's zone, or empty if it has none.
    #[serde(default)]
    pub zone: String,
    /// True if the node says that it is not ready, although it serves.
    #[serde(default)]
    pub cordoned: bool,
}

/// A request to cordon a node, or to end that.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SetCordon {
    /// The node's name. `None` is the node that answers.
    pub node: Option<String>,
    /// True to cordon the last node that is ready, or one without which a floating address loses a port.
    pub force: bool,
}

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRow {
    /// The name.
    pub name: String,
    /// The VNI.
    pub vni: u32,
    /// The subnet.
    pub subnet: String,
    /// True if it has no connection to the outside.
    pub internal: bool,
    /// The nodes on the network, with their slices.
    pub slices: Vec<(String, Vec<String>)>,
    /// The number of its endpoints.
    pub endpoints: usize,
    /// The problems.
    pub problems: Vec<String>,
}

/// A service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRow {
    /// The ID.
    pub id: String,
    /// The name.
    pub name: String,
    /// The stack it belongs to.
    pub stack: Option<String>,
    /// `vip` or `dnsrr`.
    pub endpoint_mode: String,
    /// The VIPs, each with its network.
    pub vips: Vec<(String, Ipv4Addr)>,
    /// The published ports, such as `8080:80/tcp`. Ports in host mode end with ` (host)`, and with
    /// ` (host, by Docker)` if Docker itself serves them. A worker of the Swarm asks a manager for
    /// the latter.
    pub ports: Vec<String>,
    /// True if IPv6 clients should reach its tasks at the tasks' own IPv6 addresses, by its option or by `ipv6_clients`.
    pub ipv6: bool,
    /// The number of tasks that take new flows.
    pub healthy: usize,
    /// The number of all its tasks that agents report.
    pub tasks: usize,
    /// The number of tasks that the Swarm wants. `None` for other services, and if no manager tells.
    #[serde(default)]
    pub wanted: Option<usize>,
    /// The version of its declaration.
    pub spec_version: u64,
    /// The problems.
    pub problems: Vec<String>,
}

/// A task, or an attachment without a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRow {
    /// The ID.
    pub id: String,
    /// The name, such as `web.1`.
    pub name: String,
    /// The service's name. Empty for an attachment.
    pub service: String,
    /// The number within the service.
    pub slot: u32,
    /// The name of its node.
    pub node: String,
    /// `starting`, `healthy`, `unhealthy` or `draining`.
    pub state: String,
    /// The reason why it gets no new flows. Empty if it does.
    pub reason: String,
    /// The share of new flows, relative to the service's other tasks.
    pub weight: u16,
    /// The network and address of each endpoint.
    pub endpoints: Vec<(String, IpAddr)>,
    /// The address of its DNS server: its node's gateway on its first network other than `ingress`.
    pub resolver: Option<Ipv4Addr>,
    /// The image. Only its own node and the Swarm's managers know it.
    #[serde(default)]
    pub image: Option<String>,
}

/// A request to apply a stack file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Apply {
    /// The text of the file.
    pub text: String,
    /// The file's name in messages.
    pub source: String,
    /// The name of the stack. It overrides the name in the file.
    pub name: Option<String>,
    /// Also remove the stack's services and networks that the file no longer contains.
    #[serde(default)]
    pub prune: bool,
}

/// The result of applying a stack file. Names are in order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Networks and services that were created.
    pub created: Vec<String>,
    /// Networks and services that were changed.
    pub updated: Vec<String>,
    /// Networks and services that stayed the same.
    pub unchanged: Vec<String>,
    /// Services that labels of containers declared before. From now on the file overrides the
    /// labels.
    #[serde(default)]
    pub over_labels: Vec<String>,
    /// Services and networks that were removed because the file no longer contains them. Only with
    /// `prune`.
    pub removed: Vec<String>,
    /// Static tasks that now run on this node.
    pub tasks: Vec<String>,
    /// Compose keys that were ignored because they do not concern the network.
    pub ignored: Vec<String>,
    /// Settings that may be missing because they are in other files, or in labels.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Published ports that Portolan chose, such as `web: 30123:80/tcp`.
    pub chosen_ports: Vec<String>,
    /// The problems of the stack's objects.
    pub problems: Vec<String>,
}

/// A request to remove a service or a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// The name of a stack or a service.
    pub name: String,
}

/// A request to change the subnet of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The new subnet, such as `10.1.0.0/20`. By default the agent chooses one that no node uses.
    pub subnet: Option<String>,
}

/// The objects that were removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// Names of services.
    pub services: Vec<String>,
    /// Names of networks.
    pub networks: Vec<String>,
}

/// A request to add a task on this node to a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddTask {
    /// The service's name or id.
    pub service: String,
    /// The place of the task.
    pub place: TaskLocator,
    /// The number within the service. By default the first free one.
    pub slot: Option<u32>,
    /// The share of new flows, relative to the service's other tasks. Default 1.
    pub weight: Option<u16>,
}

/// A request to attach a network namespace to a network, without being a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    /// The network's name.
    pub network: String,
    /// The namespace.
    pub place: TaskLocator,
}

/// A request to leave the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Leave {
    /// Also remove everything from the kernel and the state directory.
    pub clean: bool,
}

/// The answer to [`Leave`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// What no longer works on the node, with the remedies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The facts that another node needs to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    /// The address and port of this node.
    pub join: SocketAddr,
    /// The file with this node's keys. `None` if gossip is not encrypted.
    pub key_file: Option<PathBuf>,
    /// The id of the key with which the node sends packets. `None` if gossip is not encrypted.
    pub key: Option<String>,
    /// The cluster's name.
    pub cluster: String,
    /// The UDP port of the overlay.
    pub data_path_port: u16,
    /// The UDP port of the encrypted overlay. Every supported agent reports it.
    #[serde(default)]
    pub wireguard_port: Option<u16>,
    /// True if this node belongs to a Swarm. The agents of a Swarm's nodes find each other.
    pub swarm: bool,
    /// True if the node has an identity. Then the next node needs a token instead of the key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub identities: bool,
}

/// A request to install, use or remove a gossip key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GossipKey {
    /// To install a key, the key as `portolan keygen` prints it. Otherwise its id as `portolan
    /// keys` prints it.
    pub key: String,
}

/// The gossip keys of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// The ids of the keys, the one in use first. The keys themselves are never sent.
    pub ids: Vec<String>,
}
