//! The tasks that get IPv6 clients because they listen on `[::]`. Only these tasks get an IPv6 address.

use std::collections::BTreeMap;

use portolan_model::{Listeners, PlaneChoice, TaskId};
use portolan_provider::TaskLocator;

use crate::{Node, state::LocalTask};

impl Node {
    /// Stores the sockets that were found. A port that is closed for now keeps its last finding.
    pub(crate) fn set_listeners(&mut self, found: &BTreeMap<TaskId, Listeners>) {
        for (id, new) in found {
            let Some(task) = self.state.tasks.get_mut(id) else { continue };
            let known = task.listeners.get_or_insert_default();
            for (known, ports) in
                [(&mut known.ipv6, &new.ipv6), (&mut known.ipv4_only, &new.ipv4_only)]
            {
                known.retain(|port| new.takes_ipv6(*port).is_none());
                known.truncate(Listeners::MAX.saturating_sub(ports.len()));
                known.extend(ports);
                known.sort();
            }
        }
    }

    /// Sets [`LocalTask::has_ipv6`].
    pub fn set_has_ipv6(&mut self, id: &TaskId, has_ipv6: bool) {
        if let Some(task) = self.state.tasks.get_mut(id) {
            task.has_ipv6 = has_ipv6;
        }
    }

    /// Returns a task's sockets, or `None` if they cannot decide on its IPv6 clients.
    pub(crate) fn listeners(&self, task: &LocalTask) -> Option<Listeners> {
        let view = self.snapshot.services.get(task.service.as_ref()?)?;
        // With `ipv6: true` or `proxy_protocol` the sockets decide nothing, but have to be known when that option goes.
        let may_take_ipv6 = view.port_owners().any(|owner| {
            !owner.ports.is_empty() && owner.plane != PlaneChoice::Relay && !owner.refuses_ipv6
        });
        (self.settings.auto_ipv6
            && self.observed.ipv6
            && may_take_ipv6
            && !matches!(task.place, TaskLocator::Address(_)))
        .then(|| task.listeners.clone().unwrap_or_default())
    }

    /// Returns the sockets for a task's record. Until a restarted agent knows a canary's primary, these are the stored ones.
    pub(crate) fn published_listeners(&self, task: &LocalTask) -> Option<Listeners> {
        let uses_stored = self.settings.auto_ipv6
            && self.observed.ipv6
            && task.has_ipv6
            && self.awaits_primary(&task.id);
        let stored = task.listeners.as_ref().filter(|_| uses_stored);
        let mut listeners = self.listeners(task).or_else(|| stored.cloned())?;
        if self.observed.lacking_ipv6.contains(&task.id) {
            listeners.ipv6.clear();
        }
        Some(listeners)
    }
}
