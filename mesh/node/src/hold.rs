//! Keeps a service of labels declared while its last container is being replaced, so that its ports can hold their clients.

use std::collections::BTreeSet;

use portolan_docker::DesiredService;
use portolan_model::{PublishedPort, Service, ServiceId, ServiceView};

use crate::Node;

/// The time in which a successor may start without a sign, as in `docker restart`.
const SUCCESSOR_GRACE_MS: u64 = 2000;

/// The wait of a service whose last container has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Succession {
    /// The time of that end, in Unix milliseconds.
    since_ms: u64,
    /// The length of the wait, as far as it is known.
    wait_ms: u64,
}

impl Node {
    /// Returns true if a service that this node's containers declared has no task, and none is about to come.
    pub(crate) fn is_abandoned(&mut self, view: &ServiceView, now_ms: u64) -> bool {
        let id = &view.service.id;
        if !view.tasks.is_empty() {
            return false;
        }
        if self.engine_memory.superseded.contains(id) {
            return true;
        }

        let service = &view.service;
        let regular_ms = u64::from(service.effective_hold_ms(self.settings.hold_ms));
        let is_extended =
            regular_ms > 0 && service.hold_ms.is_none() && self.snapshot.awaits_first_check(view);
        let mut projects = self.docker.iter().flat_map(|engine| &engine.observed.starting_projects);
        let is_announced = projects.any(|project| service.stack.as_ref() == Some(project));

        let succession = self
            .engine_memory
            .successions
            .entry(id.clone())
            .or_insert(Succession { since_ms: now_ms, wait_ms: regular_ms });
        // The clock may have been set back.
        let waited_ms = now_ms.abs_diff(succession.since_ms);
        succession.wait_ms = match (is_announced, is_extended) {
            _ if service.hold_ms.is_some() => regular_ms,
            // The engine may report the successor a moment after it has stopped announcing it.
            (false, _) => succession.wait_ms.min(waited_ms + SUCCESSOR_GRACE_MS),
            (true, false) => succession.wait_ms.max(regular_ms),
            (true, true) => regular_ms + u64::from(Service::HOLD_EXTENSION_MS),
        };
        waited_ms >= succession.wait_ms
    }

    /// Notes the services whose containers are gone, and whose port a new service of this engine wants, as after a rename.
    /// Waiting for their next container would keep that port dead.
    ///
    /// Call this before the engine's services are declared. A service that already competed for the port is no successor,
    /// or it would take the port during every redeployment.
    ///
    /// `changed` has all services that are new or gone, and `present` has those of them that the engine wants.
    pub(crate) fn note_superseded(
        &mut self,
        present: &[&DesiredService],
        changed: &BTreeSet<ServiceId>,
    ) {
        let declared = &self.state.docker.services;
        let memory = &mut self.engine_memory;
        let is_absent =
            |id: &ServiceId| declared.contains_key(id) && !memory.wanted_ids.contains(id);
        memory.superseded.retain(is_absent);

        let is_known = |id| declared.contains_key(id) || self.snapshot.services.contains_key(id);
        let new = present.iter().filter(|wanted| !is_known(&wanted.service.id));
        let new_ports: Vec<&PublishedPort> = new.flat_map(|new| &new.service.ports).collect();
        let is_wanted = |port| new_ports.iter().any(|new| new.excludes(port));

        let absent = changed.iter().filter(|id| is_absent(id));
        for view in absent.filter_map(|id| self.snapshot.services.get(id)) {
            if view.ports.iter().any(is_wanted) {
                memory.superseded.insert(view.service.id.clone());
            }
        }
    }

    /// Forgets the services that have a task again, or are gone.
    pub(crate) fn forget_successions(&mut self) {
        let services = &self.snapshot.services;
        self.engine_memory
            .successions
            .retain(|id, _| services.get(id).is_some_and(|service| service.tasks.is_empty()));
    }

    /// Returns the times at which [`Self::is_abandoned`] becomes true.
    pub(crate) fn hold_deadlines(&self) -> impl Iterator<Item = u64> + '_ {
        self.engine_memory
            .successions
            .values()
            .map(|succession| succession.since_ms + succession.wait_ms)
    }
}
