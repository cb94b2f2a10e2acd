//! Frontends, backends and policies, as planes get them. At a reload, the relay passes them on to the next version, so a
//! new field needs a default.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use imbl::OrdMap;
use ipnetwork::Ipv4Network;
use portolan_firewall::Clients;
use portolan_model::{
    Balancing, ClientLimits, NetworkName, NodeId, PlaneChoice, Ports, Protocol, ProxyProtocol,
    ServiceId, TaskId,
};
use serde::{Deserialize, Serialize};

use crate::{Hold, Ipv6Clients};

/// The address part of a frontend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FrontendAddress {
    /// Every address of the node, IPv4 and IPv6, including loopback.
    Node,
    /// One address. The node may get it later.
    Ip(IpAddr),
    /// A service's virtual address on a network of this node. Only tasks on that network and processes of the node
    /// reach it.
    Vip(NetworkName, IpAddr),
}

/// The address, port and protocol to which clients connect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Frontend {
    /// The address.
    pub address: FrontendAddress,
    /// The port. A VIP has port 0, which means every port.
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
}

impl Frontend {
    /// Returns true for a published port, and false for a virtual address.
    pub const fn is_published(&self) -> bool {
        !matches!(self.address, FrontendAddress::Vip(..))
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            FrontendAddress::Node => f.write_str("*")?,
            FrontendAddress::Ip(IpAddr::V6(ip)) | FrontendAddress::Vip(_, IpAddr::V6(ip)) => {
                write!(f, "[{ip}]")?;
            }
            FrontendAddress::Ip(ip) | FrontendAddress::Vip(_, ip) => write!(f, "{ip}")?,
        }
        match self.port {
            0 => write!(f, ":*/{}", self.protocol),
            port => write!(f, ":{port}/{}", self.protocol),
        }
    }
}

/// The state of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendState {
    /// The backend gets new flows.
    Active,
    /// The backend only keeps its open flows.
    Draining,
}

/// A task to which a frontend can send new flows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Backend {
    /// The task. Together with the frontend, the task identifies the backend, even if the backend's state or weight
    /// changes.
    pub task: TaskId,
    /// The task's name for metrics and display: `web.1`.
    pub name: String,
    /// The task's node.
    pub node: NodeId,
    /// True if the task is on this node.
    pub local: bool,
    /// True if the service prefers this node's zone, and the task is not in it. It gets new flows only if no other
    /// backend does.
    #[serde(default)]
    pub far: bool,
    /// The task's address.
    pub ip: IpAddr,
    /// The task's IPv6 address for IPv6 clients from outside. If there is none, the relay connects these clients to
    /// [`Backend::ip`].
    pub ipv6: Option<Ipv6Addr>,
    /// True while it is unknown whether the task listens on IPv6. The fast path gives IPv6 clients to other tasks meanwhile.
    #[serde(default)]
    pub awaits_ipv6: bool,
    /// The task's port; 0 means the port that the client dialled.
    pub port: u16,
    /// The state, which decides whether the backend gets new flows.
    pub state: BackendState,
    /// The share of new flows, relative to the other backends; 0 means none.
    pub weight: u16,
}

impl Backend {
    /// Returns true if the backend gets new flows.
    pub fn is_active(&self) -> bool {
        self.state == BackendState::Active && self.weight > 0
    }
}

/// The settings for a frontend's flows. All times are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent options")]
pub struct Policy {
    /// The method by which a backend is chosen.
    pub balancing: Balancing,
    /// Prefer backends on this node, if there are any.
    pub local_first: bool,
    /// Reset a TCP connection at both ends after this time without data; `None` means never.
    pub tcp_idle_ms: Option<u32>,
    /// Forget a UDP flow after this time without a packet.
    pub udp_idle_ms: u32,
    /// Forget a brief UDP flow sooner, as [`portolan_model::UdpTimeout::Default`] does.
    #[serde(default)]
    pub shortens_brief_flows: bool,
    /// The version of the PROXY protocol towards the backends.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Send the header of the PROXY protocol in every UDP datagram, not only in a flow's first.
    #[serde(default)]
    pub proxy_every_datagram: bool,
    /// Clients that may connect.
    pub allow: Clients,
    /// Further clients that may connect: those of long named lists, which many frontends share. A format that needs them has
    /// to store each set once.
    #[serde(skip)]
    pub allow_shared: Vec<Arc<Clients>>,
    /// For a virtual address with rules, the tasks that may connect to each port. A plane that hides their addresses from
    /// the backend has to check them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub callers: Option<Vec<(Ports, Clients)>>,
    /// The same for tasks with other rules: those of a canary, or of their containers' labels.
    #[serde(rename = "canary_callers", default, skip_serializing_if = "Vec::is_empty")]
    pub task_callers: Vec<TaskCallers>,
    /// The plane that the service asks for.
    pub plane: PlaneChoice,
    /// True if the port belongs to a Swarm's service. Docker may open it at any moment, so no plane must hold it.
    #[serde(default)]
    pub is_swarms: bool,
    /// True while the last container of a service is ending. Its successor may publish the port with the engine, so no plane
    /// must bind it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub frees_port: bool,
    /// The limits for each client.
    #[serde(default)]
    pub limits: ClientLimits,
    /// True if a plane that hides the client's address may serve only the node's own processes. The fast path then keeps
    /// the port after its lease has run out.
    #[serde(default)]
    pub requires_client_address: bool,
    /// The treatment of a new connection that no task accepts.
    #[serde(default)]
    pub hold: Hold,
    /// The ports of a virtual address on which its new tasks already listen. Calls to them pass during a hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_ports: Vec<u16>,
    /// The plane for IPv6 clients while no backend decides on it.
    #[serde(default)]
    pub ipv6: Ipv6Clients,
}

impl Policy {
    /// Returns true if the client may connect.
    pub fn allows(&self, client: IpAddr) -> bool {
        self.allow.contains(client) || self.allow_shared.iter().any(|set| set.contains(client))
    }

    /// Returns the treatment of a new connection to a port.
    pub fn hold_at(&self, port: u16) -> Hold {
        if self.open_ports.contains(&port) { Hold::Armed } else { self.hold }
    }

    /// Returns the time until which some new clients have to wait, on the clock of [`Hold::Until`].
    pub const fn wait_end_ms(&self) -> Option<u64> {
        match self.hold {
            Hold::Until(end @ 1..) => Some(end),
            _ => self.ipv6.wait_end_ms(),
        }
    }
}

/// The callers that some tasks accept.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TaskCallers {
    /// The tasks.
    pub tasks: Vec<TaskId>,
    /// See [`Policy::callers`].
    pub callers: Vec<(Ports, Clients)>,
}

/// A frontend with everything that a plane needs to know.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FrontendSpec {
    /// The frontend's key.
    pub frontend: Frontend,
    /// The frontend's service.
    pub service: ServiceId,
    /// The service's name for metrics and display.
    pub service_name: String,
    /// The backends that are active or draining, ordered by task id.
    pub backends: Vec<Backend>,
    /// The settings for the frontend's flows.
    pub policy: Policy,
    /// The source addresses for planes that open connections themselves.
    pub sources: Option<Sources>,
}

impl FrontendSpec {
    /// Returns the reason why only the relay can carry the frontend's new flows.
    pub fn needs_relay(&self) -> Option<&'static str> {
        let is_ipv6 = matches!(self.frontend.address, FrontendAddress::Ip(IpAddr::V6(_)));
        if self.policy.plane == PlaneChoice::Relay {
            Some("its service is set to use the relay")
        } else if self.policy.proxy_protocol.is_some() {
            Some("it uses the PROXY protocol")
        } else if self.backends.iter().any(|backend| backend.ip.is_ipv6()) {
            Some("it has a task with an IPv6 address")
        } else if is_ipv6 && !self.has_ipv6_backends() {
            Some("its address is IPv6, but not all of its tasks have IPv6 addresses")
        } else {
            None
        }
    }

    /// Returns the tasks whose own rules refuse a caller at a port.
    pub fn refusing_tasks(&self, caller: IpAddr, port: u16) -> Vec<TaskId> {
        let allows = |(ports, callers): &(Ports, Clients)| {
            ports.contains((self.frontend.protocol, port)) && callers.contains(caller)
        };
        let refusing =
            self.policy.task_callers.iter().filter(|group| !group.callers.iter().any(allows));
        refusing.flat_map(|group| group.tasks.iter().cloned()).collect()
    }

    /// Returns the backends that get new flows.
    pub fn active_backends(&self) -> impl Iterator<Item = &Backend> + Clone {
        self.backends.iter().filter(|backend| backend.is_active())
    }

    /// Returns true if all backends that get new flows have IPv6 addresses, or are expected to get them. Only then does the fast
    /// path carry IPv6 clients.
    pub fn has_ipv6_backends(&self) -> bool {
        let mut active = self.active_backends();
        let is_expected = match self.policy.ipv6 {
            Ipv6Clients::Relayed => return false,
            Ipv6Clients::WaitUntil(_) => true,
            Ipv6Clients::ByBackends => {
                self.policy.hold.is_running()
                    || active.clone().any(|backend| backend.ipv6.is_some())
            }
        };
        active.all(|backend| backend.ipv6.is_some() || backend.awaits_ipv6 && is_expected)
    }
}

/// This node's source addresses for connections to backends. A single address would limit the node to about 28,000
/// connections per backend.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Sources {
    /// The network of the backends for which these addresses are used. For all other backends, the kernel chooses the
    /// source address.
    pub within: Ipv4Network,
    /// The addresses. Planes skip those that are not configured yet.
    pub addresses: Vec<Ipv4Addr>,
}

/// Frontends by key: the desired state from [`crate::frontends`], or the actual state from a plane. The map is
/// persistent, so a changed copy shares the unchanged parts.
pub type Frontends = OrdMap<Frontend, Arc<FrontendSpec>>;
