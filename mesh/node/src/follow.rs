//! Following the declarations of other nodes, and removing what has expired.

use std::collections::BTreeSet;

use portolan_model::{NetworkName, ServiceId, TaskId};

use super::{
    AttachState, Node,
    repeat::{KEEP_UNUSED_MS, network_key, service_key},
};

/// The minimum time for which a removal is published, so that every node learns of it.
const KEEP_REMOVAL_MS: u64 = 10 * 60 * 1000;
/// The time for which removals wait for a missing member.
const KEEP_MISSING_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// The time for which a slice is kept after this node's last task has left the network.
const KEEP_SLICE_MS: u64 = 60 * 1000;

impl Node {
    /// Publishes the current version of everything declared on this node, and of all services and
    /// networks that its tasks use. So these outlive the node that declared them.
    pub(crate) fn follow_declarations(&mut self, now_ms: u64) {
        let snapshot = std::sync::Arc::clone(&self.snapshot);
        let tasks = self.state.tasks.values();
        let mut used: BTreeSet<ServiceId> = tasks.filter_map(|task| task.service.clone()).collect();
        // The copies of restricted workers count nowhere else, so signers keep what any task uses.
        let (is_restricted, is_signer) =
            (self.roles.is_restricted(), self.roles.is_signer(self.identity.id));
        let of_cluster =
            (is_restricted && is_signer).then(|| snapshot.services.values()).into_iter().flatten();
        let of_cluster: Vec<_> =
            of_cluster.filter(|view| !view.tasks.is_empty()).map(|view| &view.service).collect();
        used.extend(of_cluster.iter().map(|service| service.id.clone()));
        let services: BTreeSet<ServiceId> =
            self.state.services.keys().chain(&used).cloned().collect();
        for id in services {
            let key = service_key(&id);
            if !self.keeps(&key, used.contains(&id), now_ms) {
                self.state.services.remove(&id);
                continue;
            }
            let alive = snapshot.services.get(&id).map(|view| &view.service);
            let Some(winner) = alive.or_else(|| snapshot.removed_services.get(&id)) else {
                continue;
            };
            self.note_rollback(winner, now_ms);
            self.publish_copy_of_service(winner);
            if self.state.services.get(&id) != Some(winner) {
                self.state.services.insert(id.clone(), (**winner).clone());
            }
            if winner.removed {
                self.state.removals.entry(key).or_insert(now_ms);
            }
        }
        self.drop_tasks_of_removed();
        let mut used = self.driver_networks();
        let tasks = self.state.tasks.values();
        used.extend(tasks.flat_map(|task| task.networks.iter().cloned()));
        used.extend(of_cluster.iter().flat_map(|service| service.task_networks()));
        used.extend((is_restricted || is_signer).then(NetworkName::ingress));
        let held = self.state.slices.keys();
        let networks: BTreeSet<NetworkName> =
            self.state.networks.keys().chain(held).chain(&used).cloned().collect();
        for name in networks {
            let key = network_key(&name);
            if !self.keeps(&key, used.contains(&name), now_ms) {
                self.state.networks.remove(&name);
                continue;
            }
            let alive = snapshot.networks.get(&name).map(|view| &view.network);
            // The ingress network exists before any node has declared it.
            let alive = alive.filter(|network| network.spec_version > 0);
            let Some(winner) = alive.or_else(|| snapshot.removed_networks.get(&name)) else {
                continue;
            };
            if !(winner.removed || used.contains(&name) || self.state.networks.contains_key(&name))
            {
                continue;
            }
            self.publish_copy_of_network(winner);
            if self.state.networks.get(&name) != Some(winner) {
                self.state.networks.insert(name.clone(), (**winner).clone());
            }
            if winner.removed {
                self.state.removals.entry(key).or_insert(now_ms);
                self.state.slices.remove(&name);
            }
        }
    }

    /// Removes the tasks whose services are removed.
    pub(crate) fn drop_tasks_of_removed(&mut self) {
        let services = &self.state.services;
        let is_removed = |id: &ServiceId| services.get(id).is_some_and(|service| service.removed);
        self.state.tasks.retain(|_, task| !task.service.as_ref().is_some_and(is_removed));
    }

    /// Marks tasks that serve without a health check as healthy. If the service gets a health check
    /// later, they stay in rotation until its first result.
    pub(crate) fn trust_unchecked(&mut self) {
        let snapshot = std::sync::Arc::clone(&self.snapshot);
        let tasks = self.state.tasks.values();
        let awaited = tasks.filter(|task| self.awaits_port(task));
        let awaited: BTreeSet<TaskId> = awaited.map(|task| task.id.clone()).collect();
        let unchecked = |id: &ServiceId| {
            let view = snapshot.services.get(id);
            view.is_some_and(|view| view.service.health.is_none())
        };
        for task in self.state.tasks.values_mut() {
            let attached = self.attach.get(&task.id) == Some(&AttachState::Attached);
            if attached
                && !awaited.contains(&task.id)
                && task.service.as_ref().is_some_and(unchecked)
            {
                task.healthy = Some(true);
            }
        }
    }

    /// Removes tasks whose drain is over, removals that every node knows, and unused slices. Keeps
    /// Docker's tasks, because Docker reports when they are gone.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        self.state.tasks.retain(|_, task| {
            task.docker.is_some() || task.drain_until_ms.is_none_or(|until| now_ms < until)
        });
        let me = self.identity.id;
        let missing = &mut self.state.missing;
        missing.retain(|_, since| now_ms < *since + KEEP_MISSING_MS);
        let all_here = missing.is_empty();
        let over = |since: Option<&u64>| {
            since.is_none_or(|since| {
                since + KEEP_MISSING_MS <= now_ms || (all_here && since + KEEP_REMOVAL_MS <= now_ms)
            })
        };
        let (removals, catalog) = (&self.state.removals, &self.catalog);
        // The removal of a stopped service tells the DNS servers that its project still has this name.
        let stopped = self.docker.as_ref().map(|engine| &engine.observed.compose_services);
        let is_stopped = |(project, name): (&str, &str)| {
            stopped.is_none_or(|all| all.contains(&(project.to_owned(), name.to_owned())))
        };
        self.state.services.retain(|id, service| {
            !service.removed
                || service.compose_name().is_some_and(is_stopped)
                || !over(removals.get(&format!("service {id}")))
                || catalog.repeats_older_service(me, service)
        });
        self.state.networks.retain(|name, network| {
            !network.removed
                || !over(removals.get(&format!("network {name}")))
                || catalog.repeats_older_network(me, name, network.spec_version)
        });
        let services = self.state.services.values().filter(|service| service.removed);
        let networks = self.state.networks.values().filter(|network| network.removed);
        let noted: BTreeSet<String> = (services.map(|service| service_key(&service.id)))
            .chain(networks.map(|network| network_key(&network.name)))
            .collect();
        self.state.removals.retain(|key, _| noted.contains(key));
        let tasks = self.state.tasks.values();
        let mut used = self.driver_networks();
        used.extend(tasks.flat_map(|task| task.networks.iter().cloned()));
        self.state.slices.retain(|network, held| {
            if used.contains(network) || *network == NetworkName::ingress() {
                held.unused_since_ms = None;
                return true;
            }
            now_ms < *held.unused_since_ms.get_or_insert(now_ms) + KEEP_SLICE_MS
        });
    }

    /// Returns all times at which something expires.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = u64> + '_ {
        let drains = self.state.tasks.values().filter_map(|task| task.drain_until_ms);
        let removals = self.state.removals.values().map(|since| since + KEEP_REMOVAL_MS);
        let slices = self.state.slices.values();
        let slices = slices.filter_map(|held| Some(held.unused_since_ms? + KEEP_SLICE_MS));
        let tasks = self.state.tasks.values();
        let drained = tasks.filter(|task| task.service.is_some()).filter_map(|task| {
            Some(self.state.draining_since_ms? + u64::from(self.drain_ms(task)))
        });
        let repeated = self.state.repeated.values();
        let repeated = repeated.filter_map(|held| Some(held.unused_since_ms? + KEEP_UNUSED_MS));
        let moments = drains.chain(removals).chain(slices).chain(drained);
        moments.chain(repeated)
    }

    /// Corrects stored times after the clock was set back. A time in the future counts as now.
    pub(crate) fn mind_the_clock(&mut self, now_ms: u64) {
        let longest: Vec<u64> =
            self.state.tasks.values().map(|task| now_ms + u64::from(self.drain_ms(task))).collect();
        for (task, longest) in self.state.tasks.values_mut().zip(longest) {
            task.drain_until_ms = task.drain_until_ms.map(|until| until.min(longest));
        }
        self.synced_ms = self.synced_ms.map(|since| since.min(now_ms));
        let state = &mut self.state;
        let unused = state.slices.values_mut().map(|held| &mut held.unused_since_ms);
        let repeated = state.repeated.values_mut();
        let repeated = repeated.map(|held| &mut held.unused_since_ms);
        let unused = unused.chain(repeated);
        for since in unused.chain([&mut state.draining_since_ms]) {
            *since = since.map(|since| since.min(now_ms));
        }
        for since in state.removals.values_mut().chain(state.missing.values_mut()) {
            *since = now_ms.min(*since);
        }
    }
}
