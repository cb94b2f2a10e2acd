//! The configuration of an agent. It comes from a TOML file, `PORTOLAN_*` environment variables and
//! flags. Later sources override earlier ones.
//!
//! Each source is read into a [`Layer`], so that one place parses, checks and reports a key,
//! wherever it comes from. [`resolve`] turns the layers into a [`Config`] or a list of all errors.
//! A [`Machine`] supplies all facts about the machine.

mod flags;
mod identity;
mod key;
mod layer;
mod machine;
mod resolve;
pub mod swarm_service;
mod toml;
mod value;

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use ipnetwork::Ipv4Network;
use portolan_docker::LabelPolicy;
use portolan_identity::Token;
use portolan_model::{IngressCalls, PlaneChoice};

pub use flags::Flags;
pub use identity::{ClusterSettings, IDENTITY_COPY, IDENTITY_FILE};
pub use key::{
    ConfigKey, DEFAULT_BPF_DIR, DEFAULT_DNS_ADDRESS, DEFAULT_DOCKER, DEFAULT_FLOWS, DEFAULT_SOCKET,
};
pub use layer::{Layer, parse_env};
pub use machine::{Machine, reason, remedy};
pub use resolve::resolve;
pub use toml::parse_toml;
pub use value::Seed;

/// The settings of an agent, all checked. `docs/portolan.toml` lists the keys and their defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a key of the configuration")]
pub struct Config {
    /// The node's name, a DNS label. It must be unique in the cluster, because the node's id is
    /// derived from it. Default: the machine's host name.
    pub name: String,
    /// The address at which other nodes reach this one, for gossip and the overlay. A unicast
    /// address of this machine.
    pub advertise: IpAddr,
    /// The address at which other nodes reach this one instead, because a router translates it into `advertise`.
    pub public_address: Option<IpAddr>,
    /// The node's zone. It wins over the node's label in a Swarm.
    pub zone: Option<String>,
    /// The UDP and TCP port of gossip. Other nodes expect the same port, unless their `join` names
    /// another one.
    pub gossip_port: u16,
    /// Members to join. The agent retries members that do not answer and names that do not resolve.
    /// Empty for the first node.
    pub join: Vec<Seed>,
    /// The token with which the node asks for its admission, unless it has done so before.
    pub join_token: Option<Token>,
    /// True if the node founds a cluster with identities, unless it has an identity.
    pub new_cluster: bool,
    /// The file with the gossip keys, one per line. The node sends with the first one. Other users
    /// must not be able to read the file. `None` is only allowed with an identity, on a loopback
    /// address or with `insecure`.
    pub key_file: Option<PathBuf>,
    /// True if gossip may run without a key on an address that other machines can reach.
    pub insecure: bool,
    /// The cluster's name. Nodes with another cluster name are rejected, even if they have the key.
    pub cluster: String,
    /// The directory for records, claims and the boot number.
    pub state_dir: PathBuf,
    /// The unix socket of the admin API.
    pub socket: PathBuf,
    /// The address and port of `/metrics`, `/healthz`, `/readyz` and the status page. Port 0 stands
    /// for any free port.
    pub http: SocketAddr,
    /// True if the status page shows the addresses of clients to every browser.
    pub http_show_clients: bool,
    /// The UDP port of the overlay (VXLAN). It must be the same on every node.
    pub data_path_port: u16,
    /// The UDP port of WireGuard, which is in use while the overlay is encrypted. Nodes may have different ones.
    pub wireguard_port: u16,
    /// The subnet of the ingress network, if this node is the first of a cluster. With `None` the
    /// agent chooses one that no node uses. An existing cluster keeps its subnet.
    pub ingress_subnet: Option<Ipv4Network>,
    /// The program that leads a floating address to this node, where ARP does not.
    pub address_command: Option<PathBuf>,
    /// Stack files to apply at the start, in order.
    pub stacks: Vec<PathBuf>,
    /// The Docker engine to follow, if any.
    pub docker: DockerChoice,
    /// When the agent serves the virtual addresses of Docker's overlay networks.
    pub docker_vips: VipChoice,
    /// True if tasks that listen on `[::]` see their IPv6 clients without the option `ipv6`.
    pub auto_ipv6: bool,
    /// Whether tasks may call each other over `ingress`. With `None`, only the tasks of a Swarm may not.
    pub ingress_calls: Option<IngressCalls>,
    /// The default of the option `hold` of services, in milliseconds.
    pub hold_ms: u32,
    /// The containers' labels that Portolan obeys.
    pub labels: LabelPolicy,
    /// The plane to use. The relay always runs. With `Ebpf`, the status reports a problem if the
    /// fast path does not work.
    pub plane: PlaneChoice,
    /// The directory for the fast path's pinned maps and links. The agent mounts a BPF file system
    /// if there is none. Each agent needs its own directory.
    pub bpf_dir: PathBuf,
    /// The number of established flows that the fast path can keep. If the table is full, new
    /// connections still work, but may break when many others follow.
    pub fast_path_flows: u32,
    /// True if the fast path sends tasks' replies directly to clients outside. The network must
    /// deliver packets that have another node's address as their source.
    pub direct_server_return: bool,
    /// True if the agent tests its published ports and its tasks without being asked.
    pub port_tests: bool,
    /// True if the agent counts the connections of containers.
    pub map: bool,
    /// True if the metrics of traffic name each task.
    pub task_metrics: bool,
    /// DNS servers for names outside Portolan. Empty: those in `/etc/resolv.conf`, which is read
    /// again when it changes.
    pub dns_upstream: Vec<SocketAddr>,
    /// The UDP and TCP port of DNS on the gateway addresses, and at `dns_address`.
    pub dns_port: u16,
    /// The address at which the node's containers and processes can ask for names. It is the same
    /// on every node, and the agent adds it to the node. With `None` only tasks can ask, at the
    /// gateway addresses.
    pub dns_address: Option<Ipv4Addr>,
    /// The format of log lines.
    pub log_format: LogFormat,
    /// The log filter: a level, or directives for `tracing_subscriber::EnvFilter`.
    pub log: String,
    /// The highest number of connections and UDP flows that the relay carries at once. It refuses
    /// and counts further ones.
    pub max_connections: usize,
}

/// When the agent serves the virtual addresses of Docker's overlay networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VipChoice {
    /// Only if Docker cannot, as with the `iptables` back end on a kernel without IPVS.
    Auto,
    /// For TCP even if Docker can.
    Always,
}

impl Config {
    /// Returns the address that other nodes dial.
    pub fn announced(&self) -> IpAddr {
        self.public_address.unwrap_or(self.advertise)
    }
}

/// The Docker engine to follow. Portolan serves the containers that it and its Swarm run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum DockerChoice {
    /// The engine at [`DEFAULT_DOCKER`], if there is one.
    #[default]
    Auto,
    /// No engine.
    Off,
    /// The engine at this unix socket. The status reports a problem if it does not answer.
    At(PathBuf),
}

impl DockerChoice {
    /// Returns the socket of the engine to follow.
    pub fn socket(&self) -> Option<&Path> {
        match self {
            Self::Auto => Some(Path::new(DEFAULT_DOCKER)),
            Self::Off => None,
            Self::At(socket) => Some(socket),
        }
    }
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Text for people.
    #[default]
    Text,
    /// One JSON object on each line.
    Json,
}

/// An error in the configuration.
///
/// Displayed as `/etc/portolan.toml:3: data_path_port: what is wrong; what to do about it`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigProblem {
    /// The place of the error: `/etc/portolan.toml:3: data_path_port`, `PORTOLAN_HTTP` or `--http`.
    /// If the key is set nowhere, its name alone.
    pub place: String,
    /// The error.
    pub message: String,
    /// The remedy.
    pub remedy: String,
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.place, self.message, self.remedy)
    }
}

#[cfg(test)]
mod tests;
