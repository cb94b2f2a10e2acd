//! Following the declarations of other nodes, and removing what has expired.

use std::{collections::BTreeSet, sync::Arc};

use portolan_model::{NetworkName, Service, ServiceId, TaskId};

use super::{
    AttachState, Node,
    changes::Pass,
    repeat::KEEP_UNUSED_MS,
    state::{Repeated, network_key, service_key, service_of_key},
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
        let snapshot = Arc::clone(&self.snapshot);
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
        let mut services = self.take_changes(Pass::Declarations);
        // Whether a repeated service stays depends on the tasks and on the time.
        services.extend(self.state.repeated.keys().filter_map(|key| service_of_key(key)));
        services.retain(|id| self.state.services.contains_key(id));
        services.extend(used.iter().cloned());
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
                self.state.services.insert(id.clone(), Arc::clone(winner));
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

    /// Stops saying that tasks of other nodes have ended, once those nodes no longer publish them.
    pub(crate) fn forget_ended(&mut self) {
        self.ended.retain(|task| self.catalog.has_task(task));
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
        let snapshot = Arc::clone(&self.snapshot);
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
        self.expire_removed_services(over);

        let (removals, catalog) = (&self.state.removals, &self.catalog);
        self.state.networks.retain(|name, network| {
            !network.removed
                || !over(removals.get(&network_key(name)))
                || catalog.repeats_older_network(me, name, network.spec_version)
        });
        let removed = self.state.networks.values().filter(|network| network.removed);
        let noted: BTreeSet<String> = removed.map(|network| network_key(&network.name)).collect();
        // The keys of networks come before those of services.
        let notes = self.state.removals.keys().take_while(|key| service_of_key(key).is_none());
        for key in notes.filter(|key| !noted.contains(*key)).cloned().collect::<Vec<_>>() {
            self.state.removals.remove(&key);
        }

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

    /// Forgets the removals of services that no node needs any more. `is_over` judges the time of a removal.
    fn expire_removed_services(&mut self, is_over: impl Fn(Option<&u64>) -> bool) {
        let mut services = self.take_changes(Pass::Expiry);
        let old = self.state.removals.iter().filter(|(_, since)| is_over(Some(since)));
        services.extend(old.filter_map(|(key, _)| service_of_key(key)));

        for id in services {
            let key = service_key(&id);
            let Some(removed) = self.state.services.get(&id).filter(|service| service.removed)
            else {
                self.state.removals.remove(&key);
                continue;
            };
            if !is_over(self.state.removals.get(&key)) {
                continue;
            }

            if self.is_stopped(removed)
                || self.catalog.repeats_older_service(self.identity.id, removed)
            {
                self.revisit(Pass::Expiry, id);
            } else {
                self.state.services.remove(&id);
                self.state.removals.remove(&key);
            }
        }
    }

    /// Returns true if a removed service may still have stopped containers here. Its removal then tells the DNS servers
    /// that its project still has this name.
    fn is_stopped(&self, service: &Service) -> bool {
        let known = self.docker.as_ref().map(|engine| &engine.observed.compose_services);
        service.compose_name().is_some_and(|(project, name)| {
            known.is_none_or(|all| all.contains(&(project.to_owned(), name.to_owned())))
        })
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
        self.membership.synced_ms = self.membership.synced_ms.map(|since| since.min(now_ms));
        let state = &mut self.state;
        let unused = state.slices.values_mut().map(|held| &mut held.unused_since_ms);
        for since in unused.chain([&mut state.draining_since_ms]) {
            *since = since.map(|since| since.min(now_ms));
        }
        for since in state.missing.values_mut() {
            *since = now_ms.min(*since);
        }

        for (key, repeated) in &state.repeated.clone() {
            if repeated.unused_since_ms > Some(now_ms) {
                let repeated = Repeated { unused_since_ms: Some(now_ms), ..repeated.clone() };
                state.repeated.insert(key.clone(), repeated);
            }
        }
        for (key, since) in &state.removals.clone() {
            if *since > now_ms {
                state.removals.insert(key.clone(), now_ms);
            }
        }
    }
}
