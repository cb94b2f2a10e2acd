//! The difference between two snapshots. Finding it costs only as much as has changed, because they share the rest.

use std::collections::BTreeSet;

use imbl::{OrdMap, ordmap::DiffItem};

use crate::{ServiceId, Snapshot};

/// The most services, tasks and containers with which a debug build repeats its work from scratch.
const MAX_CHECKED_OBJECTS: usize = 64;

/// Returns each key whose value differs between two maps, with its old and its new value.
pub fn differences<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
    before.diff(after).map(|item| match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
    })
}

/// Returns the keys whose values differ between two maps.
pub fn changed_keys<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    differences(before, after).map(|(key, ..)| key)
}

impl Snapshot {
    /// Returns the services that have been declared, changed or removed since an earlier snapshot, or that other nodes
    /// declare now.
    pub fn changed_declarations(&self, before: &Self) -> BTreeSet<ServiceId> {
        let mut changed: BTreeSet<ServiceId> =
            changed_keys(&before.removed_services, &self.removed_services).cloned().collect();

        for (id, old, new) in differences(&before.services, &self.services) {
            let is_same = old.zip(new).is_some_and(|(old, new)| {
                old.service == new.service && old.declared_by == new.declared_by
            });
            if !is_same {
                changed.insert(id.clone());
            }
        }
        changed
    }

    /// Returns the services whose declarations, views or tasks have changed since an earlier snapshot.
    pub fn changed_services(&self, before: &Self) -> BTreeSet<ServiceId> {
        let views = changed_keys(&before.services, &self.services);
        let removals = changed_keys(&before.removed_services, &self.removed_services);
        let of_tasks = differences(&before.tasks, &self.tasks)
            .flat_map(|(_, old, new)| old.into_iter().chain(new))
            .filter_map(|view| view.task.service.as_ref());

        views.chain(removals).chain(of_tasks).cloned().collect()
    }

    /// Returns true if code that follows only the changes has to compare its result with one from scratch.
    ///
    /// Such code fails by missing a change. So debug builds check it in every test whose cluster is small.
    pub fn needs_oracle(&self) -> bool {
        let objects = self.services.len() + self.tasks.len() + self.containers.len();
        cfg!(debug_assertions) && objects + self.removed_services.len() <= MAX_CHECKED_OBJECTS
    }
}
