//! Makes the zones of a snapshot from those of the last one. Only the names of changed services are derived again.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
};

use hickory_server::proto::rr::Name;
use portolan_model::{
    ComposeNames, Container, NetworkName, NetworkView, Scope, ServiceId, Snapshot, TaskId,
    TaskView, Workload, differences,
};

use super::{
    Entry, Membership, Ttls, Zone, Zones,
    build::{Builder, origin},
};

impl Zones {
    /// Builds the zones of a snapshot.
    pub(crate) fn new(snapshot: &Snapshot, ttls: Ttls) -> Self {
        let empty = Self {
            snapshot: Snapshot::empty(snapshot.me),
            synced: false,
            networks: BTreeMap::new(),
            subnets: Vec::new(),
            own: BTreeSet::new(),
            internal_clients: BTreeSet::new(),
            projects: HashMap::new(),
            compose_names: Arc::default(),
            members: imbl::HashMap::new(),
            ttls,
        };
        empty.with_changes(snapshot)
    }

    /// Returns the same as [`Self::new`], but does only the work of the changes.
    pub(crate) fn updated(&self, snapshot: &Snapshot) -> Self {
        let zones = self.with_changes(snapshot);
        if snapshot.needs_oracle() {
            assert_eq!(zones, Self::new(snapshot, self.ttls), "the zones have missed a change");
        }
        zones
    }

    fn with_changes(&self, snapshot: &Snapshot) -> Self {
        let changed = snapshot.changed_services(&self.snapshot);
        let mut by_network = self.by_network(&changed, snapshot);

        let mut networks = BTreeMap::new();
        for (name, view) in &snapshot.networks {
            let mut zone = Zone::succeeding(self.networks.get(name), view, snapshot);
            if let Some(services) = by_network.remove(name) {
                zone.replace(services, &self.snapshot, snapshot, self.ttls);
            }
            networks.insert(name.clone(), zone);
        }

        let gateways = snapshot.own_networks().map(|(_, ip)| IpAddr::V4(ip));
        Self {
            snapshot: snapshot.clone(),
            synced: snapshot.synced,
            subnets: networks.values().map(|zone| zone.subnet).collect(),
            networks,
            own: gateways.chain(snapshot.node(&snapshot.me).map(|me| me.own_address())).collect(),
            internal_clients: clients(snapshot, |client| client.is_internal)
                .map(|(ip, _)| ip)
                .collect(),
            projects: clients(snapshot, |client| client.project.is_some())
                .filter_map(|(ip, container)| Some((ip, container.project.clone()?)))
                .collect(),
            compose_names: self.next_compose_names(snapshot),
            members: self.next_members(snapshot),
            ttls: self.ttls,
        }
    }

    /// Returns the services whose names have to be derived again on each network. On a new network, these are all.
    fn by_network<'a>(
        &'a self,
        changed: &'a BTreeSet<ServiceId>,
        snapshot: &'a Snapshot,
    ) -> BTreeMap<&'a NetworkName, BTreeSet<&'a ServiceId>> {
        let mut services: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for id in changed {
            let views = [self.snapshot.services.get(id), snapshot.services.get(id)];
            for place in views.into_iter().flatten().flat_map(|view| &view.service.networks) {
                services.entry(&place.name).or_default().insert(id);
            }
        }

        let is_new = |network: &NetworkName| !self.networks.contains_key(network);
        if snapshot.networks.keys().any(is_new) {
            for (id, view) in &snapshot.services {
                for place in view.service.networks.iter().filter(|place| is_new(&place.name)) {
                    services.entry(&place.name).or_default().insert(id);
                }
            }
        }
        services
    }

    fn next_compose_names(&self, snapshot: &Snapshot) -> Arc<ComposeNames> {
        let is_of_project = |snapshot: &Snapshot, id: &ServiceId| {
            let live = snapshot.services.get(id).map(|view| &view.service);
            let service = live.or_else(|| snapshot.removed_services.get(id));
            service.map(Arc::as_ref).is_some_and(ComposeNames::has_names_of)
        };
        let changed = snapshot.changed_declarations(&self.snapshot);
        if changed.iter().any(|id| is_of_project(&self.snapshot, id) || is_of_project(snapshot, id))
        {
            Arc::new(ComposeNames::of(snapshot))
        } else {
            Arc::clone(&self.compose_names)
        }
    }

    fn next_members(&self, snapshot: &Snapshot) -> imbl::HashMap<IpAddr, Vec<Membership>> {
        let of_task = |view: &TaskView| {
            let endpoints = view.task.endpoints.iter();
            memberships(&view.task.id, true, &endpoints.map(|end| (&end.network, end.ip)))
        };
        let of_container =
            |container: &Arc<Container>| memberships(&container.id, false, &container.endpoints());

        let tasks = differences(&self.snapshot.tasks, &snapshot.tasks)
            .map(|(_, old, new)| (old.map(of_task), new.map(of_task)));
        // A drained task has only the record of a container.
        let containers = differences(&self.snapshot.containers, &snapshot.containers)
            .filter(|((_, node), ..)| *node == snapshot.me)
            .map(|(_, old, new)| (old.map(of_container), new.map(of_container)));

        let mut members = self.members.clone();
        for (old, new) in tasks.chain(containers) {
            for (ip, gone) in old.into_iter().flatten() {
                let mut left = members.remove(&ip).unwrap_or_default();
                left.retain(|membership| *membership != gone);
                if !left.is_empty() {
                    members.insert(ip, left);
                }
            }
            for (ip, membership) in new.into_iter().flatten() {
                let all = members.entry(ip).or_default();
                all.reserve_exact(1);
                all.push(membership);
                all.sort();
            }
        }
        members
    }
}

impl Zone {
    /// Returns the zone of a network, with the names that it had in the last snapshot.
    fn succeeding(last: Option<&Self>, view: &NetworkView, snapshot: &Snapshot) -> Self {
        Self {
            name: view.network.name.clone(),
            origin: origin(&view.network.name),
            subnet: view.network.subnet,
            internal: view.network.internal,
            gateway: view.gateway(&snapshot.me),
            names: last.map(|zone| zone.names.clone()).unwrap_or_default(),
            tops: last.map(|zone| zone.tops.clone()).unwrap_or_default(),
            pointers: last.map(|zone| zone.pointers.clone()).unwrap_or_default(),
        }
    }

    /// Replaces the names that some services had in one snapshot by those that they have in another.
    fn replace(
        &mut self,
        services: BTreeSet<&ServiceId>,
        before: &Snapshot,
        after: &Snapshot,
        ttls: Ttls,
    ) {
        let old = Builder::build(before, &self.name, &services, ttls);
        let mut new = Builder::build(after, &self.name, &services, ttls);
        let names: HashSet<Name> = old.names.into_keys().chain(new.names.keys().cloned()).collect();
        let addresses: BTreeSet<IpAddr> =
            old.pointers.into_keys().chain(new.pointers.keys().copied()).collect();

        // Other services may have a part in the same names and addresses.
        let of_names = names.iter().filter_map(|name| Some(&self.names.get(name)?.sources));
        let of_addresses = addresses.iter().filter_map(|ip| Some(&self.pointers.get(ip)?.sources));
        let count = services.len();
        let mut involved: BTreeSet<&ServiceId> = services;
        involved.extend(of_names.chain(of_addresses).flatten());
        if involved.len() > count {
            new = Builder::build(after, &self.name, &involved, ttls);
        }

        #[expect(clippy::iter_over_hash_type, reason = "each name is replaced by itself")]
        for name in names {
            let entry = new.names.remove(&name);
            self.set_name(name, entry);
        }
        for ip in addresses {
            match new.pointers.remove(&ip) {
                Some(pointer) => self.pointers.insert(ip, pointer),
                None => self.pointers.remove(&ip),
            };
        }
    }

    fn set_name(&mut self, name: Name, entry: Option<Entry>) {
        let top = (name.iter().len() > 1).then(|| name.trim_to(1));
        let exists = entry.is_some();
        let existed = match entry {
            Some(entry) => self.names.insert(name, Arc::new(entry)).is_some(),
            None => self.names.remove(&name).is_some(),
        };

        if let Some(top) = top.filter(|_| exists != existed) {
            let count = self.tops.remove(&top).unwrap_or(0);
            let count = if exists { count + 1 } else { count.saturating_sub(1) };
            if count > 0 {
                self.tops.insert(top, count);
            }
        }
    }
}

/// Returns the addresses of a client on several networks. It resolves the names of all of them at each.
fn memberships<'a>(
    client: &TaskId,
    is_task: bool,
    endpoints: &(impl Iterator<Item = (&'a NetworkName, IpAddr)> + Clone),
) -> Vec<(IpAddr, Membership)> {
    let membership = |(network, ip): (&NetworkName, IpAddr)| {
        let others = endpoints.clone().map(|(other, _)| other).filter(|other| *other != network);
        let also_on: Vec<NetworkName> = others.cloned().collect();
        let has_others = !also_on.is_empty();
        has_others.then(|| {
            (ip, Membership { is_task, client: client.clone(), network: network.clone(), also_on })
        })
    };
    endpoints.clone().filter_map(membership).collect()
}

/// Returns the addresses from which some containers can query this node. Those on other nodes reach its gateways too.
fn clients(
    snapshot: &Snapshot,
    is_selected: fn(&Container) -> bool,
) -> impl Iterator<Item = (IpAddr, &Container)> {
    let selected = snapshot.containers.iter().filter(move |(_, container)| is_selected(container));
    selected.flat_map(|(place, container)| {
        let is_local = place.1 == snapshot.me;
        let addresses = Workload::of(snapshot, place.clone(), Some(container)).addresses;
        addresses.into_iter().filter_map(move |(scope, ip)| {
            let can_ask = matches!(scope, Scope::Own(_)) || scope == Scope::Node && is_local;
            can_ask.then_some((ip, &**container))
        })
    })
}

#[cfg(test)]
mod tests {
    use portolan_model::{ServiceView, TaskState};
    use proptest::{collection::vec, option, prelude::*, sample::select};

    use super::*;
    use crate::testing::{World, service};

    /// Names that collide with each other, or with the derived names of another service.
    const NAMES: [&str; 6] = ["web", "WEB", "web.1", "tasks.web", "db", "db.example"];
    const NETWORKS: [&[&str]; 3] = [&["front"], &["back"], &["front", "back"]];

    /// Returns a cluster with so few names and addresses that many of them are shared.
    fn snapshot() -> impl Strategy<Value = Snapshot> {
        let name = || select(&NAMES[..]);
        let networks = || select(&NETWORKS[..]);
        let state = select(&[TaskState::Healthy, TaskState::Starting][..]);
        let services = vec((name(), name(), networks(), option::of(1..4_u8)), 0..5);
        let tasks = vec((0..6_u8, name(), 1..3_u32, state, networks(), 1..4_u8), 0..6);

        (networks(), services, tasks).prop_map(|(declared, services, tasks)| {
            let mut world = World::default();
            world.node();
            for network in declared {
                world.network(network, &format!("10.{}.0.0/24", network.len()), false);
            }
            for (name, alias, networks, vip) in services {
                let aliases = [alias];
                let vip = vip.map(|last| [10, 4, 0, last]);
                let places: Vec<_> = networks.iter().map(|on| (*on, vip, &aliases[..])).collect();
                world.service(service(name, &places));
            }
            for (id, service, slot, state, networks, last) in tasks {
                let ip = format!("10.4.0.{last}");
                let places: Vec<_> = networks.iter().map(|on| (*on, ip.as_str())).collect();
                world.task_named(&format!("t{id}"), service, slot, 1, state, &places);
            }
            world.snapshot()
        })
    }

    proptest! {
        #[test]
        fn updated_zones_equal_new_ones(
            first in snapshot(),
            changes in vec((snapshot(), select(&NAMES[..]), 0..3), 1..8),
        ) {
            let ttls = Ttls { task: 5, vip: 60 };
            let mut zones = Zones::new(&first, ttls);
            for (other, name, kind) in changes {
                // Most changes are small, so that unchanged services share names with changed ones.
                let mut next = zones.snapshot.clone();
                let id: ServiceId = name.parse().unwrap();
                match (kind, other.services.get(&id)) {
                    (0, _) => next = other,
                    (_, Some(view)) => drop(next.services.insert(id, ServiceView { tasks: Vec::new(), ..view.clone() })),
                    (_, None) => drop(next.services.remove(&id)),
                }

                zones = zones.with_changes(&next);
                prop_assert_eq!(&zones, &Zones::new(&next, ttls));
            }
        }
    }
}
