//! The zones: the names on each network, as a pure function of the snapshot. The zones of two snapshots share what is
//! equal.

mod build;
mod lookup;
mod projects;
mod scope;
#[cfg(test)]
mod tests;
mod update;
mod vip_names;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use hickory_server::proto::rr::{Name, Record};
use ipnetwork::Ipv4Network;
use portolan_model::{
    ComposeNames, NetworkName, PublishedPort, Service, ServiceId, Snapshot, TaskId,
};

pub(crate) use scope::{Door, Others, Scope};
pub use vip_names::VipNames;

/// The times for which clients may cache answers, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ttls {
    pub(crate) task: u32,
    pub(crate) vip: u32,
}

/// The names of all networks.
#[derive(Debug, PartialEq)]
pub(crate) struct Zones {
    /// The snapshot from which they were made.
    snapshot: Snapshot,
    /// True if a name that is not in the zones does not exist.
    synced: bool,
    networks: BTreeMap<NetworkName, Zone>,
    /// The subnets of all networks. No other server can know the names of their addresses.
    subnets: Vec<Ipv4Network>,
    /// The addresses of this node.
    own: BTreeSet<IpAddr>,
    /// The addresses of the containers that have only internal engine networks.
    internal_clients: BTreeSet<IpAddr>,
    /// The Compose project of each container that may query this node, by its addresses.
    projects: HashMap<IpAddr, String>,
    compose_names: Arc<ComposeNames>,
    /// The clients that are on several networks, by their addresses and in ascending order.
    members: imbl::HashMap<IpAddr, Vec<Membership>>,
    ttls: Ttls,
}

/// The names of one network. The comparison of keys ignores case.
#[derive(Debug, PartialEq)]
pub(crate) struct Zone {
    name: NetworkName,
    /// The optional suffix of every name, `<network>.`.
    origin: Name,
    subnet: Ipv4Network,
    internal: bool,
    /// This node's address on the network.
    gateway: Option<Ipv4Addr>,
    names: imbl::HashMap<Name, Arc<Entry>>,
    /// The last labels of longer names, each with the number of those. These names exist but have no records (RFC
    /// 8020).
    tops: imbl::HashMap<Name, usize>,
    pointers: imbl::HashMap<IpAddr, Pointer>,
}

/// The address of a client on one of its networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Membership {
    /// False for the record of a container. If two clients have the same address, a task counts.
    is_task: bool,
    client: TaskId,
    network: NetworkName,
    /// The client's other networks.
    also_on: Vec<NetworkName>,
}

/// The names of an address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Pointer {
    names: Vec<Name>,
    /// The services that have the address.
    sources: Vec<ServiceId>,
}

/// The data of a name.
#[derive(Debug, Default, PartialEq, Eq)]
struct Entry {
    /// The services that claim the name, including those that lose it.
    sources: Vec<ServiceId>,
    addresses: BTreeSet<IpAddr>,
    ttl: u32,
    /// The services with this name. Empty if it is the name of a task.
    services: Vec<Arc<Offer>>,
}

/// The data for the SRV records of a service.
#[derive(Debug, PartialEq, Eq)]
struct Offer {
    service: Arc<Service>,
    targets: Vec<Target>,
}

/// A task that takes flows.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    name: Name,
    ip: IpAddr,
    weight: u16,
    /// The task's own version of the service's ports, if it differs.
    ports: Option<Vec<PublishedPort>>,
}

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Found {
    /// The name exists in the mesh. Without answers, it has no records of the requested type.
    Records { answers: Vec<Record>, additionals: Vec<Record> },
    /// The name would belong to the mesh, but does not exist.
    NoName,
    /// The name would belong to the mesh, and may exist. Not all sources have reported yet.
    NotKnownYet,
    /// The name does not belong to the mesh.
    Foreign,
}

impl Found {
    /// Returns the result for a name that exists but has no records of the requested type.
    const fn nothing() -> Self {
        Self::Records { answers: Vec::new(), additionals: Vec::new() }
    }
}

/// Counters that rotate the order of addresses in answers, by name. They outlive the zones, so that
/// answers also rotate while the cluster changes all the time. Names that share a counter only skip
/// turns.
#[derive(Debug)]
pub(crate) struct Rotation([AtomicUsize; 256]);

impl Default for Rotation {
    fn default() -> Self {
        Self([const { AtomicUsize::new(0) }; 256])
    }
}

impl Rotation {
    fn next(&self, name: &Name) -> usize {
        // The 32-bit FNV-1a hash.
        let hash = name.iter().flatten().fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte.to_ascii_lowercase())).wrapping_mul(0x0100_0193)
        });
        self.0
            .get((hash ^ (hash >> 16)) as usize % self.0.len())
            .map_or(0, |counter| counter.fetch_add(1, Ordering::Relaxed))
    }
}

impl Zones {
    pub(crate) const fn is_synced(&self) -> bool {
        self.synced
    }

    /// Returns the networks that this node serves, each with the address to listen on.
    pub(crate) fn served(&self) -> impl Iterator<Item = (&NetworkName, Ipv4Addr)> {
        self.networks.iter().filter_map(|(name, zone)| Some((name, zone.gateway?)))
    }
}
