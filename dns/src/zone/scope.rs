//! Decides which names a client can look up, from its address and the address that it queried.

use std::{collections::BTreeSet, net::IpAddr};

use ipnetwork::IpNetwork;
use portolan_model::{INGRESS_NETWORK, NetworkName};

use super::{Zone, Zones};
use crate::NodeClients;

/// The kind of address at which a query arrived.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Door {
    /// The node's gateway address on a network.
    Network(NetworkName),
    /// The node's own address, which serves clients of all networks and of none.
    Node,
}

/// The treatment of names outside the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Others {
    /// Forward the query.
    Forward,
    /// Refuse the query, so that the client asks its other server.
    Refuse,
    /// Answer that the name does not exist.
    Deny,
}

/// The names that a client can look up.
#[derive(Debug)]
pub(crate) struct Scope<'a> {
    pub(super) zones: &'a Zones,
    /// The networks whose names the client sees. The first one that knows a name answers.
    pub(super) networks: Vec<&'a Zone>,
    /// True if the client may be on more networks that are not known yet.
    pub(super) incomplete: bool,
    /// The client's Compose project, and the projects and services of this node's engine.
    pub(super) project: Option<(&'a str, &'a BTreeSet<(String, String)>)>,
    /// The treatment of all other names.
    pub(crate) others: Others,
}

impl Zones {
    /// Returns the scope of a client at the gateway address of a network. Returns `None` if the
    /// client is not allowed there.
    pub(crate) fn on(
        &self,
        network: &NetworkName,
        client: IpAddr,
        allow: &[IpNetwork],
    ) -> Option<Scope<'_>> {
        // If the zone is missing, the network was removed, and its listener is about to close.
        let zone = self.networks.get(network)?;
        let admitted = zone.contains(client)
            || self.own.contains(&client)
            || allow.iter().any(|allowed| allowed.contains(client));
        admitted.then(|| self.of_task(zone, client))
    }

    /// Returns the scope of a client at the node's own address. Returns `None` if the client is
    /// outside.
    pub(crate) fn at_node(
        &self,
        clients: &NodeClients,
        client: IpAddr,
        allow: &[IpNetwork],
    ) -> Option<Scope<'_>> {
        if client.is_loopback() || clients.own.contains(&client) || self.own.contains(&client) {
            let served = self.networks.values().filter(|zone| zone.gateway.is_some());
            return Some(self.among(served.filter(|zone| !zone.internal).collect(), false));
        }
        if let Some(zone) = self.networks.values().find(|zone| zone.contains(client)) {
            return Some(self.of_task(zone, client));
        }
        if let Some(networks) = clients.tasks.get(&client) {
            let zones = networks.iter().filter_map(|name| self.networks.get(name));
            let mut scope = self.among(zones.collect(), false);
            // A network that is not known yet may be internal.
            scope.incomplete = scope.networks.len() < networks.len();
            let is_internal =
                !networks.is_empty() && scope.networks.iter().all(|zone| zone.internal);
            if is_internal || self.internal_clients.contains(&client) {
                scope.others = Others::Deny;
            }
            return Some(scope);
        }
        let mut local = clients.local.iter().chain(allow);
        let inside = local.any(|subnet| subnet.contains(client));
        inside.then(|| self.among(Vec::new(), clients.incomplete))
    }

    /// Returns the scope of a task at its address on a network. That network comes first, because a
    /// stub resolver believes the first server that answers.
    fn of_task<'a>(&'a self, zone: &'a Zone, client: IpAddr) -> Scope<'a> {
        let mut memberships = self.members.get(&client).into_iter().flatten();
        let membership = memberships.rfind(|membership| membership.network == zone.name);
        let further = membership.into_iter().flat_map(|membership| &membership.also_on);
        let further: Vec<_> = further.filter_map(|name| self.networks.get(name)).collect();
        let others = match zone.internal {
            _ if self.internal_clients.contains(&client) => Others::Deny,
            false => Others::Forward,
            true if further.iter().any(|zone| !zone.internal) => Others::Refuse,
            true => Others::Deny,
        };
        Scope {
            zones: self,
            networks: [zone].into_iter().chain(further).collect(),
            incomplete: false,
            project: None,
            others,
        }
    }

    /// Returns the scope of a client that prefers none of its networks. `ingress` comes last,
    /// because any task may be on it.
    fn among<'a>(&'a self, mut networks: Vec<&'a Zone>, incomplete: bool) -> Scope<'a> {
        networks.sort_by_key(|zone| zone.name.as_str() == INGRESS_NETWORK);
        Scope { zones: self, networks, incomplete, project: None, others: Others::Forward }
    }
}

impl Zone {
    fn contains(&self, client: IpAddr) -> bool {
        match client {
            IpAddr::V4(ip) => self.subnet.contains(ip),
            IpAddr::V6(_) => false,
        }
    }
}

#[cfg(test)]
mod tests;
