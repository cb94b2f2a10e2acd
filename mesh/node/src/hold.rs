//! Keeps a service of labels declared while its last container is being replaced, so that its ports can hold their clients.

use portolan_model::{Service, ServiceView};

use crate::Node;

/// The time in which a successor may start without a sign, as in `docker restart`.
const SUCCESSOR_GRACE_MS: u32 = 2000;

impl Node {
    /// Sets the default of the option `hold`.
    #[must_use]
    pub const fn with_hold(mut self, hold_ms: u32) -> Self {
        self.hold_ms = hold_ms;
        self
    }

    /// Returns true if a service that this node's containers declared has no task, and none is about to come.
    pub(crate) fn is_abandoned(&mut self, view: &ServiceView, now_ms: u64) -> bool {
        let id = &view.service.id;
        if !view.tasks.is_empty() {
            return false;
        }
        let since = *self.taskless_since_ms.entry(id.clone()).or_insert(now_ms);
        // The clock may have been set back.
        now_ms.abs_diff(since) >= self.successor_wait_ms(&view.service)
    }

    /// Forgets the services that have a task again, or are gone.
    pub(crate) fn forget_successions(&mut self) {
        let services = &self.snapshot.services;
        self.taskless_since_ms
            .retain(|id, _| services.get(id).is_some_and(|it| it.tasks.is_empty()));
    }

    /// Returns the times at which [`Self::is_abandoned`] becomes true.
    pub(crate) fn hold_deadlines(&self) -> impl Iterator<Item = u64> + '_ {
        self.taskless_since_ms.iter().filter_map(|(id, since)| {
            Some(since + self.successor_wait_ms(&self.snapshot.services.get(id)?.service))
        })
    }

    fn successor_wait_ms(&self, service: &Service) -> u64 {
        let hold_ms = service.effective_hold_ms(self.hold_ms);
        let projects = self.docker.iter().flat_map(|it| &it.observed.starting_projects);
        let is_announced = projects.into_iter().any(|it| service.stack.as_ref() == Some(it));
        u64::from(if is_announced { hold_ms } else { hold_ms.min(SUCCESSOR_GRACE_MS) })
    }
}
