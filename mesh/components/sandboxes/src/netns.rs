//! One network namespace, and the reasons why it cannot be entered.

use std::io;

use ipnetwork::IpNetwork;
use portolan_api::TaskLocator;
use portolan_overlay::{ContainerNetns, NetnsRef, is_missing_netns};

/// A network namespace that the inventory has entered. This value does not keep it alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Netns {
    /// The file or the process by which it was found.
    pub at: NetnsRef,
    /// The inode, which tells it from a later namespace at the same path.
    pub inode: u64,
    /// The number by which eBPF programs know it. Linux tells it from 5.14 on.
    pub cookie: Option<u64>,
    /// The namespace's addresses when it was found.
    pub addresses: Vec<IpNetwork>,
}

/// The reason why nothing can be done in a container's namespace.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetnsError {
    /// The namespace is gone, and all that was in it.
    #[error("it has exited")]
    Ended,
    /// The container has no namespace of its own.
    #[error("it uses the node's own network")]
    HostNetwork,
    /// The namespace may exist, and its state is unknown. The text has the failed operation and its error.
    #[error("{0}")]
    Failed(String),
}

impl Netns {
    /// Enters a namespace for the first time. Its container is said to run, so a missing file is a failure too: the agent may
    /// not see the engine's mounts.
    pub(crate) fn read(at: NetnsRef) -> Result<Self, NetnsError> {
        let failed = |error| unreadable(&at, &error);
        let inside = ContainerNetns::open(&at).map_err(failed)?.ok_or(NetnsError::HostNetwork)?;
        let (inode, addresses) =
            (inside.number().map_err(failed)?, inside.addresses().map_err(failed)?);
        Ok(Self { cookie: inside.run(portolan_ebpf::netns_cookie).ok(), inode, addresses, at })
    }

    /// Enters the namespace again, and runs `work` in it. `failure` describes an error of that work.
    pub fn with<T>(
        &self,
        failure: &str,
        work: impl FnOnce(&ContainerNetns) -> io::Result<T>,
    ) -> Result<T, NetnsError> {
        let inside = ContainerNetns::reopen(&self.at, self.inode)
            .map_err(|error| classify(&self.at, &error))?
            .ok_or(NetnsError::Ended)?;
        work(&inside).map_err(|error| NetnsError::Failed(format!("{failure} ({error})")))
    }
}

/// Opens the namespace at a place where a container once was.
pub fn enter(at: &NetnsRef) -> Result<ContainerNetns, NetnsError> {
    // A process of the node may have taken the container's pid.
    ContainerNetns::open(at).map_err(|error| classify(at, &error))?.ok_or(NetnsError::Ended)
}

/// Returns the namespace that a task's declaration names, or `None` for a task at an address.
pub fn locate(place: &TaskLocator) -> Option<NetnsRef> {
    match place {
        TaskLocator::Netns(path) => Some(NetnsRef::Path(path.clone())),
        TaskLocator::Pid(pid) => Some(NetnsRef::Pid(*pid)),
        TaskLocator::Address(_) => None,
    }
}

pub(crate) fn classify(at: &NetnsRef, error: &io::Error) -> NetnsError {
    if is_missing_netns(error) { NetnsError::Ended } else { unreadable(at, error) }
}

fn unreadable(at: &NetnsRef, error: &io::Error) -> NetnsError {
    NetnsError::Failed(format!("cannot enter its network namespace {at} ({error})"))
}
