//! The catalog: the records of all nodes as received. It merges them into a [`Snapshot`].

mod contest;
mod floating;
mod merge;
mod owner;
mod workers;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    NetworkName, NodeId, Reach, Record, RecordKey, Roles, Service, ServiceId, Snapshot, TaskId,
    TaskView, Verdict, Verdicts,
};
use owner::{Held, Owner, Owners};
use workers::{Filter, Outcome};

/// The number of changed tasks above which a full merge is faster than looking up each task at
/// every node.
const FEW_TASKS: usize = 256;
/// The same for services, each of which is compared with all others.
const FEW_SERVICES: usize = 16;

/// The records of all nodes. A single task writes them, and readers get a [`Snapshot`].
#[derive(Debug, Clone)]
pub struct Catalog {
    owners: BTreeMap<NodeId, Owner>,
    roles: Arc<Roles>,
    is_new: bool,
    verdicts: Verdicts,
    /// What the last merge has found about restricted workers.
    filtered: Outcome,
    revision: u64,
    /// The result of the last merge. Most changes of tasks, containers and services are applied to it directly.
    merged: Snapshot,
    /// The services whose records have changed since the last snapshot.
    changed_services: BTreeSet<ServiceId>,
    /// True if `merged` is outdated and a full merge is due.
    stale: bool,
}

impl Catalog {
    /// Creates an empty catalog for this node.
    pub fn new(me: NodeId) -> Self {
        Self {
            owners: BTreeMap::new(),
            roles: Arc::default(),
            is_new: false,
            verdicts: Verdicts::default(),
            filtered: Outcome::default(),
            revision: 0,
            merged: Snapshot::empty(me),
            changed_services: BTreeSet::new(),
            stale: true,
        }
    }

    /// Sets the roles of the members. `is_new` is true if this node has only just met its cluster. Then what it remembers is of
    /// no value, and as the only signer it takes the cluster's settings from the majority of the workers.
    pub fn set_roles(&mut self, roles: &Arc<Roles>, is_new: bool) {
        let is_new = is_new && roles.is_restricted();
        if (&self.roles, self.is_new) != (roles, is_new) {
            (self.roles, self.is_new) = (Arc::clone(roles), is_new);
            self.revision += 1;
            self.stale = true;
        }
    }

    /// Sets which tasks of restricted workers count.
    pub fn set_verdicts(&mut self, verdicts: &Verdicts) {
        if self.verdicts != *verdicts {
            self.verdicts = verdicts.clone();
            self.revision += 1;
            self.stale = true;
        }
    }

    /// Returns a number that rises with every change. Results computed at the same revision are
    /// still valid.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Replaces all records of one node. Returns true if anything changed.
    pub fn set_owner(
        &mut self,
        owner: NodeId,
        visible: bool,
        records: impl IntoIterator<Item = Record>,
    ) -> bool {
        let records = records.into_iter().map(|record| (record.key(), record));
        let new: BTreeMap<RecordKey, Record> = records.collect();
        let known = self.owners.get(&owner).into_iter();
        let gone = known.flat_map(|known| known.records.keys());
        let gone = gone.filter(|key| !new.contains_key(key)).cloned();
        let gone: Vec<RecordKey> = gone.collect();
        let gone = gone.into_iter().map(|key| (key, None));
        let new = new.into_iter().map(|(key, record)| (key, Some(record)));
        self.change_owner(owner, visible, gone.chain(new))
    }

    /// Changes some records of one node. `None` removes a record. Returns true if anything changed.
    pub fn change_owner(
        &mut self,
        owner: NodeId,
        visible: bool,
        changes: impl IntoIterator<Item = (RecordKey, Option<Record>)>,
    ) -> bool {
        let changes = changes.into_iter().map(|(key, record)| (key, record.map(Held::from)));
        self.store(owner, visible, changes)
    }

    /// Changes this node's own records of services. The snapshots share their memory with the caller.
    pub fn change_own_services(
        &mut self,
        changes: impl IntoIterator<Item = (ServiceId, Option<Arc<Service>>)>,
    ) {
        let changes = changes
            .into_iter()
            .map(|(id, service)| (RecordKey::Service(id), service.map(Held::Service)));
        self.store(self.merged.me, true, changes);
    }

    fn store(
        &mut self,
        owner: NodeId,
        visible: bool,
        changes: impl Iterator<Item = (RecordKey, Option<Held>)>,
    ) -> bool {
        let mut all = self.owners.get(&owner).is_none_or(|o| o.visible != visible);
        let entry = self.owners.entry(owner).or_default();
        entry.visible = visible;
        let mut tasks = BTreeSet::new();
        let mut services = BTreeSet::new();
        for (key, new) in changes {
            if entry.records.get(&key) == new.as_ref() {
                continue;
            }
            match &key {
                RecordKey::Task(id) | RecordKey::Container(id) => drop(tasks.insert(id.clone())),
                RecordKey::Service(id) => drop(services.insert(id.clone())),
                RecordKey::Repeat(repeated) => match &**repeated {
                    RecordKey::Service(id) => drop(services.insert(id.clone())),
                    _ => all = true,
                },
                _ => all = true,
            }
            match new {
                Some(new) => drop(entry.records.insert(key, new)),
                None => drop(entry.records.remove(&key)),
            }
        }
        if !all && tasks.is_empty() && services.is_empty() {
            return false;
        }
        self.revision += 1;
        // The limits of workers depend on the services, and only a full merge applies them.
        let needs_filter = self.roles.is_restricted() && !services.is_empty();
        self.changed_services.extend(services);
        self.stale |= all
            || needs_filter
            || tasks.len() > FEW_TASKS
            || self.changed_services.len() > FEW_SERVICES;
        for id in tasks {
            self.stale = self.stale || self.needs_filter(&id);
            if self.stale {
                break;
            }
            self.follow_task(&id);
            self.follow_container(id, owner);
        }
        true
    }

    /// Sets the reach of a node. Returns true if that changes the snapshot.
    pub fn set_reach(&mut self, node: NodeId, reach: Reach) -> bool {
        let Some(owner) = self.owners.get_mut(&node).filter(|owner| owner.reach != reach) else {
            return false;
        };
        let before = std::mem::replace(&mut owner.reach, reach);
        // While a node stays silent, only the timeouts of its tasks' services change anything.
        let differs = |record: &Held| match record {
            Held::Task(task) => {
                let service = task.service.as_ref().and_then(|id| self.merged.services.get(id));
                let is_lost = |reach| merge::is_lost(reach, service.map(|view| &*view.service));
                is_lost(before) != is_lost(reach)
            }
            _ => false,
        };
        let changed = std::mem::discriminant(&before) != std::mem::discriminant(&reach)
            || owner.records.values().any(differs);
        self.revision += u64::from(changed);
        self.stale |= changed;
        changed
    }

    /// Forgets a node. Returns true if it was known.
    pub fn remove_owner(&mut self, owner: &NodeId) -> bool {
        let known = self.owners.remove(owner).is_some();
        self.revision += u64::from(known);
        self.stale |= known;
        known
    }

    /// Returns the nodes whose records are stored, including absent nodes.
    pub fn owners(&self) -> impl Iterator<Item = &NodeId> {
        self.owners.keys()
    }

    /// Returns true if a signer publishes a service or its removal.
    pub fn is_known_to_signers(&self, id: &ServiceId) -> bool {
        let key = RecordKey::Service(id.clone());
        self.owners
            .iter()
            .any(|(node, it)| self.roles.is_signer(*node) && it.records.contains_key(&key))
    }

    /// Returns true if a node publishes a task, even if the task is known to have ended.
    pub fn has_task(&self, id: &TaskId) -> bool {
        let key = RecordKey::Task(id.clone());
        self.owners.values().any(|owner| owner.records.contains_key(&key))
    }

    /// Returns true if a node other than `except` still publishes an older declaration of the
    /// service.
    pub fn repeats_older_service(&self, except: NodeId, service: &Service) -> bool {
        self.others(except, &RecordKey::Service(service.id.clone()))
            .any(|record| matches!(record, Held::Service(s) if s.version() < service.version()))
    }

    /// Returns true if a node other than `except` still publishes an older declaration of the
    /// network.
    pub fn repeats_older_network(&self, except: NodeId, name: &NetworkName, version: u64) -> bool {
        self.others(except, &RecordKey::Network(name.clone()))
            .any(|record| matches!(record, Held::Network(n) if n.spec_version < version))
    }

    fn others(&self, except: NodeId, key: &RecordKey) -> impl Iterator<Item = &Held> {
        self.owners
            .iter()
            .filter(move |(node, _)| **node != except)
            .filter_map(move |(_, owner)| owner.records.get(key))
    }

    /// Merges all records. `synced` tells if all sources have reported.
    pub fn snapshot(&mut self, synced: bool) -> Snapshot {
        for id in std::mem::take(&mut self.changed_services) {
            self.stale = self.stale || !self.follow_service(&id);
        }

        if std::mem::take(&mut self.stale) {
            let (roles, is_new, verdicts) = (&self.roles, self.is_new, &self.verdicts);
            let filter =
                Filter { owners: &self.owners, roles, is_new, verdicts, last: &self.merged };
            let owners = filter.apply(&mut self.filtered);
            let distrusted =
                verdicts.workers.iter().filter(|(_, it)| matches!(it, Verdict::Only(_)));
            self.merged = Snapshot {
                is_recovering: filter.is_recovering(),
                distrusted: distrusted.map(|(node, _)| *node).collect(),
                lost_claims: self.filtered.lost_claims.clone(),
                ..merge::merge(&owners, roles, &self.merged)
            };
        } else if self.merged.needs_oracle() && !self.roles.is_restricted() {
            let mut oracle = Self { stale: true, ..self.clone() };
            assert_eq!(self.merged, oracle.snapshot(false), "the catalog has missed a change");
        }
        Snapshot { synced, ..self.merged.clone() }
    }

    /// Updates one service in the merged snapshot. Returns false if that may affect others, which needs a full merge.
    fn follow_service(&mut self, id: &ServiceId) -> bool {
        if !merge::merge_one_service(&self.owners, id, &mut self.merged) {
            return false;
        }

        // The standing of a task on a silent node depends on its service's timeout.
        if !self.merged.silent.is_empty() {
            let tasks = self.merged.tasks.values().map(|view| &view.task);
            let own = tasks.filter(|task| task.service.as_ref() == Some(id));
            for task in own.map(|task| task.id.clone()).collect::<Vec<_>>() {
                self.follow_task(&task);
            }
        }
        true
    }

    /// Returns true if the limits of workers may affect a task, so that only a full merge gives the right result.
    fn needs_filter(&self, id: &TaskId) -> bool {
        if !self.roles.is_restricted() {
            return false;
        }
        let key = RecordKey::Task(id.clone());
        let holder = |network: &NetworkName, ip| {
            let mut claims = self.merged.claimed.get(network)?.iter();
            claims.find(|(_, slice)| slice.prefix.contains(ip)).map(|(node, _)| *node)
        };
        let tasks =
            self.owners.iter().filter_map(|(node, owner)| match owner.records.get(&key)? {
                Held::Task(task) => Some((*node, task)),
                _ => None,
            });
        self.filtered.has_twins
            || tasks.enumerate().any(|(earlier, (node, task))| {
                earlier > 0
                    || self.verdicts.workers.contains_key(&node)
                    || self.verdicts.lowered_weights.contains_key(&node)
                    || workers::trespasses(node, task, holder)
            })
    }

    /// Returns true if a node whose word counts says that a task has ended.
    fn has_ended(&self, id: &TaskId) -> bool {
        let key = RecordKey::Ended(id.clone());
        self.owners
            .iter()
            .any(|(node, it)| it.records.contains_key(&key) && self.roles.trusts(*node))
    }

    /// Updates one container in the merged snapshot from the current records.
    fn follow_container(&mut self, id: TaskId, node: NodeId) {
        let owner = self.owners.get(&node).filter(|owner| !owner.has_left());
        match owner.and_then(|owner| owner.records.get(&RecordKey::Container(id.clone()))) {
            Some(Held::Container(container)) if !self.has_ended(&id) => {
                self.merged.containers.insert((id, node), Arc::clone(container))
            }
            _ => self.merged.containers.remove(&(id, node)),
        };
    }

    /// Updates one task in the merged snapshot from the current records.
    fn follow_task(&mut self, id: &TaskId) {
        let key = RecordKey::Task(id.clone());
        let present = self.owners.iter().filter(|(_, owner)| !owner.has_left());
        let has_ended = self.has_ended(id);
        let found = present.filter(|_| !has_ended).filter_map(|(node, owner)| {
            match owner.records.get(&key) {
                Some(Held::Task(task)) => Some((*node, owner, task)),
                _ => None,
            }
        });
        let new = found.min_by_key(|(_, owner, _)| !owner.visible);
        let new =
            new.map(|(node, owner, task)| merge::task_view(node, owner.reach, task, &self.merged));
        let old = self.merged.tasks.get(id).cloned();
        if old == new {
            return;
        }
        // Remove the task from its old place first: its order among the others depends on its old
        // slot.
        let place = |view: &TaskView| (view.task.service.clone(), view.task.slot);
        let moved = old.as_ref().map(place) != new.as_ref().map(place);
        if let Some(old) = old.filter(|_| moved)
            && let Some(service) = &old.task.service
            && let Some(view) = self.merged.services.get_mut(service)
        {
            view.tasks.retain(|task| task != id);
        }
        let Some(new) = new else {
            self.merged.tasks.remove(id);
            return;
        };
        if moved
            && let Some(service) = &new.task.service
            && let Some(view) = self.merged.services.get_mut(service)
        {
            let slot = |task: &TaskId| self.merged.tasks.get(task).map(|view| view.task.slot);
            let at = (Some(new.task.slot), id);
            let before = |task: &TaskId| (slot(task), task) < at;
            let place = view.tasks.partition_point(before);
            view.tasks.insert(place, id.clone());
        }
        self.merged.tasks.insert(id.clone(), new);
    }
}
