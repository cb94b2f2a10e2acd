//! The records that name containers. Rules and the map need them also for containers that are no tasks, and for drained
//! tasks, which have no other record.

use std::net::IpAddr;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{FirstCheck, NetworkName, Ports, Record, Rules, ServiceId, TaskId};

/// The most entries of [`Container::private_ports`] in a record. More become one range that covers them all.
const MAX_PRIVATE_PORTS: usize = 16;

/// The containers for which an address has the same meaning.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// The containers of the same node, as on a bridge.
    #[n(0)]
    Node,
    /// All containers, as with macvlan.
    #[n(1)]
    Lan,
    /// The containers on an overlay network of Docker, which is known by the start of its id.
    #[n(2)]
    Docker(#[n(0)] String),
    /// The containers on one of Portolan's networks.
    #[n(3)]
    Own(#[n(0)] NetworkName),
}

impl Scope {
    /// Returns the scope of the overlay network with this id in Docker.
    pub fn of_docker(id: &str) -> Self {
        Self::Docker(id.chars().take(10).collect())
    }
}

/// A container, or several that share a network namespace. It runs on the node that owns the record.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Container {
    /// The id that it has as a task, or would have.
    #[n(0)]
    pub id: TaskId,
    /// The names by which rules may call it. The map shows the first.
    #[n(1)]
    pub names: Vec<String>,
    /// The container's stack, or its project in Compose.
    #[n(2)]
    pub project: Option<String>,
    /// The service whose name and rules it has.
    #[n(3)]
    pub service: Option<ServiceId>,
    /// The container's start, in Unix milliseconds. Of two containers with one address, the later one has it.
    #[n(4)]
    pub started_ms: u64,
    /// The container's addresses. Its record as a task may have more.
    #[n(5)]
    pub addresses: Vec<(Scope, IpAddr)>,
    /// The rules in its own labels, which replace those of its service.
    #[n(6)]
    pub rules: Option<Rules>,
    /// True if its sockets are not those of the node's kernel, as under gVisor.
    #[n(7)]
    pub has_own_kernel: bool,
    /// The names in its rules that are services of its own project, even while they have no running container.
    #[n(8)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub project_services: Vec<String>,
    /// The first run of its health check, if Docker has one for it.
    #[n(9)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_check: Option<FirstCheck>,
    /// True if it has engine networks, and all of them are internal.
    #[n(10)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
    /// The container's ports that its engine publishes with an allow list, or only at loopback addresses.
    #[n(11)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub private_ports: Vec<Ports>,
}

impl Container {
    /// Creates a record without names, addresses and rules.
    pub const fn new(id: TaskId) -> Self {
        Self {
            id,
            names: Vec::new(),
            project: None,
            service: None,
            started_ms: 0,
            addresses: Vec::new(),
            rules: None,
            has_own_kernel: false,
            project_services: Vec::new(),
            first_check: None,
            is_internal: false,
            private_ports: Vec::new(),
        }
    }

    /// Returns the addresses on Portolan's networks.
    pub fn endpoints(&self) -> impl Iterator<Item = (&NetworkName, IpAddr)> + Clone {
        self.addresses.iter().filter_map(|(scope, ip)| match scope {
            Scope::Own(network) => Some((network, *ip)),
            _ => None,
        })
    }

    /// Adds the service and the addresses that the container has as a task.
    pub fn add_task<'a>(
        &mut self,
        service: Option<&ServiceId>,
        endpoints: impl Iterator<Item = (&'a NetworkName, IpAddr)>,
    ) {
        if service.is_some() {
            self.service = service.cloned();
        }
        for address in endpoints.map(|(network, ip)| (Scope::Own(network.clone()), ip)) {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
    }

    /// Returns a copy that fits into a record. Other nodes need its `to` only to explain it. Their relays apply its
    /// `from`, which therefore only gets stricter.
    #[must_use]
    pub fn shortened(&self) -> Self {
        let mut short = self.clone();
        if short.private_ports.len() > MAX_PRIVATE_PORTS {
            let first = short.private_ports.iter().map(|ports| ports.first).min().unwrap_or(0);
            let last = short.private_ports.iter().map(|ports| ports.last).max().unwrap_or(u16::MAX);
            short.private_ports = vec![Ports { first, last, protocol: None }];
        }

        while Record::Container(short.clone()).encode().is_err() {
            let has_dropped = short.first_check.take().is_some()
                || short.rules.as_mut().and_then(|rules| rules.to.take()).is_some()
                || short.project_services.pop().is_some()
                || short.rules.as_mut().and_then(|rules| rules.from.as_mut()?.pop()).is_some()
                || short.names.len() > 2 && short.names.pop().is_some()
                || short.addresses.pop().is_some();
            if !has_dropped {
                break;
            }
        }
        short
    }
}
