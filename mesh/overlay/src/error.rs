//! Errors of the overlay, and the objects that they concern.

use std::{fmt, io, net::Ipv4Addr, path::PathBuf};

use ipnetwork::Ipv4Network;
use portolan_model::{NetworkName, Remedy, TaskId};

use crate::netlink::NetlinkError;

/// An error of the overlay.
#[derive(Debug, thiserror::Error)]
pub enum OverlayError {
    /// The overlay could not open a netlink socket. Nothing has changed.
    #[error("cannot open a netlink socket; the overlay needs root or CAP_NET_ADMIN")]
    Open(#[source] io::Error),
    /// The kernel refused an operation. Earlier operations stay in force.
    #[error("cannot {operation} {object}")]
    Kernel {
        /// The operation: `add`, `remove`, `list` and so on.
        operation: &'static str,
        /// The object: `link ptbr4096`, `route 10.208.2.0/24`.
        object: String,
        /// The kernel's answer.
        #[source]
        source: NetlinkError,
    },
    /// A link is missing although it was just created or seen. Another program has removed it.
    #[error("link {0} disappeared while it was being set up")]
    LinkGone(String),
    /// A kernel setting of a link could not be written. The other settings are written.
    #[error("cannot write {}", path.display())]
    Setting {
        /// The setting, under `/proc/sys`.
        path: PathBuf,
        /// The reason.
        #[source]
        source: io::Error,
    },
    /// A kernel setting of a link is read-only in this container. The other settings are written.
    #[error(
        "cannot write {}, which is read-only in this container: mount the node's /proc/sys/net at /host/sysnet, as deploy/portolan-stack.yml does",
        path.display()
    )]
    ReadOnly {
        /// The setting, under `/proc/sys`.
        path: PathBuf,
    },
    /// The packet filter could not be changed.
    #[error("cannot program the packet filter: {0}")]
    Filter(String),
    /// The table that leads a task's clients to its engine's address could not be changed.
    #[error("cannot program the task's address translation")]
    Translation(#[source] portolan_netfilter::Error),
    /// A link of a task has a traffic shaper that leaves no room for the overlay's filter.
    #[error("the task's link {0} has an ingress qdisc, but Portolan needs clsact")]
    IngressQdisc(String),
    /// The program `nft` is not installed. Nothing has changed.
    #[error(
        "nft is not installed, but it is needed to isolate networks from each other and from the node: install the nftables package"
    )]
    NoNft,
    /// The namespace never existed or is gone. Nothing has changed.
    #[error("task {task}: network namespace {namespace} does not exist")]
    NoNamespace {
        /// The task to be attached.
        task: TaskId,
        /// The path or process that was given.
        namespace: String,
        /// The reason why it cannot be opened.
        #[source]
        source: io::Error,
    },
    /// The namespace is the node's own. Nothing has changed.
    #[error(
        "task {0}: its network namespace is the node's own, which reaches the overlay without being \
         attached; register the task by address instead"
    )]
    OwnNamespace(TaskId),
    /// The request names a network twice. Nothing has changed.
    #[error("task {task}: network {network} is listed twice")]
    NetworkTwice {
        /// The task to be attached.
        task: TaskId,
        /// The network.
        network: NetworkName,
    },
    /// The kernel has no VXLAN links. Nothing has changed.
    #[error(
        "this kernel does not support VXLAN; the overlay needs Linux 5.10 or later with CONFIG_VXLAN"
    )]
    NoVxlan(#[source] NetlinkError),
    /// The VXLAN link could not be set up because its UDP port is in use. The link exists, but is down.
    #[error(
        "UDP port {port} is in use by another program or another VXLAN link, such as Docker Swarm's; {remedy}, the same on all nodes", remedy = Remedy::ChangeDataPathPort
    )]
    PortInUse {
        /// The port.
        port: u16,
        /// The kernel's answer.
        #[source]
        source: NetlinkError,
    },
    /// The kernel has no WireGuard links. The node sends nothing that has to be encrypted.
    #[error(
        "this kernel has no WireGuard; run `modprobe wireguard`, or install a kernel with CONFIG_WIREGUARD"
    )]
    NoWireGuard,
    /// The WireGuard link could not be set up because its UDP port is in use.
    #[error(
        "UDP port {0} is in use by another program; {remedy}", remedy = Remedy::ChangeWireGuardPort
    )]
    TunnelPortInUse(u16),
    /// The kernel gave no random bytes for a key.
    #[error("cannot get random bytes from the kernel")]
    Random(#[source] io::Error),
    /// A slice contains an address that the node needs outside the overlay. The node routes the rest of the network,
    /// but not this slice.
    #[error(
        "network {network}: this node cannot reach tasks in {slice}, because it needs {address} outside the overlay; give the network another subnet with `portolan network move {network}`"
    )]
    SliceInUse {
        /// The network.
        network: NetworkName,
        /// The slice.
        slice: Ipv4Network,
        /// The address, of this node or of another one.
        address: Ipv4Addr,
    },
    /// A link of another program has a name that the overlay needs. Nothing has changed.
    #[error("link {name} exists but is not a {expected}; remove or rename it")]
    NameTaken {
        /// The link's name.
        name: String,
        /// The kind of link that the overlay needs.
        expected: &'static str,
    },
}

/// A part of a network that this node does not route, because the route would cut off an address that the node needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Conflict {
    pub(crate) network: NetworkName,
    pub(crate) slice: Ipv4Network,
    /// An address of this node outside the overlay, or the underlay address of another node.
    pub(crate) address: Ipv4Addr,
}

impl From<Conflict> for OverlayError {
    fn from(conflict: Conflict) -> Self {
        let Conflict { network, slice, address } = conflict;
        Self::SliceInUse { network, slice, address }
    }
}

/// One failed operation of [`crate::Overlay::reconcile`]. The other operations were still carried out.
#[derive(Debug)]
pub struct Failure {
    /// The object that failed.
    pub subject: Subject,
    /// The reason.
    pub error: OverlayError,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.subject, self.error)
    }
}

/// The object of a [`Failure`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// All networks.
    All,
    /// An update of the packet filter. The networks keep working with its earlier rules.
    Filter,
    /// One network.
    Network(NetworkName),
    /// The tunnel of encryption.
    Encryption,
    /// A part without which the networks still work, such as `routing rules`.
    Part(&'static str),
}

impl Subject {
    /// The way of Docker's own packets through the tunnel.
    pub const DOCKER: Self = Self::Part("encryption of Docker's networks");

    pub(crate) const fn failed(self, error: OverlayError) -> Failure {
        Failure { subject: self, error }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::All => "overlay",
            Self::Filter => "packet filter",
            Self::Network(name) => name.as_str(),
            Self::Encryption => "encryption",
            Self::Part(part) => part,
        })
    }
}

/// Adds the operation and its object to a kernel error.
pub(crate) trait Doing<T> {
    fn doing(
        self,
        operation: &'static str,
        object: impl FnOnce() -> String,
    ) -> Result<T, OverlayError>;
}

impl<T> Doing<T> for Result<T, NetlinkError> {
    fn doing(
        self,
        operation: &'static str,
        object: impl FnOnce() -> String,
    ) -> Result<T, OverlayError> {
        self.map_err(|source| OverlayError::Kernel { operation, object: object(), source })
    }
}
