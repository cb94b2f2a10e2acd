//! The services of the tasks that canaries lend to other services' frontends. Counters name a task's own service, or nobody would
//! see a canary fail.

use std::collections::{BTreeMap, BTreeSet};

use portolan_model::{Snapshot, TaskId};
use portolan_plane::{BackendStats, FrontendStats, PlaneKind, PlaneStats};

/// The name of each lent task's service. A task stays while a plane has counters for it.
#[derive(Debug, Clone, Default)]
pub struct CanaryTasks(BTreeMap<TaskId, String>);

impl CanaryTasks {
    /// Returns the name of the service that the counters of a frontend's task belong to.
    pub fn service_of<'a>(&'a self, frontend: &'a FrontendStats, task: &TaskId) -> &'a str {
        self.0.get(task).unwrap_or(&frontend.service_name)
    }

    /// Returns the counters of a frontend's tasks by the names of their services. The frontend's own service is always there.
    pub fn sides<'a>(
        &'a self,
        frontend: &'a FrontendStats,
    ) -> BTreeMap<&'a str, Vec<&'a BackendStats>> {
        let mut sides = BTreeMap::from([(frontend.service_name.as_str(), Vec::new())]);
        for (task, _, stats) in &frontend.backends {
            sides.entry(self.service_of(frontend, task)).or_default().push(stats);
        }
        sides
    }

    /// Returns the name of a lent task's service.
    pub(crate) fn get(&self, task: &TaskId) -> Option<&String> {
        self.0.get(task)
    }

    pub(super) fn is_crowded(&self, snapshot: &Snapshot) -> bool {
        /// The number of tasks that have ended, from which on their counters are looked for.
        const SPARE: usize = 4096;
        self.0.len() > snapshot.tasks.len() + SPARE
    }

    /// Adds the tasks of the present canaries.
    pub(super) fn follow(&mut self, snapshot: &Snapshot) {
        for view in snapshot.services.values().filter(|it| it.links.primary.is_some()) {
            self.0.extend(view.tasks.iter().map(|id| (id.clone(), view.service.name.clone())));
        }
    }

    /// Forgets the tasks that have ended and have no counters.
    pub(super) fn trim(&mut self, snapshot: &Snapshot, planes: &[(PlaneKind, PlaneStats)]) {
        if self.0.is_empty() {
            return;
        }
        let frontends = planes.iter().flat_map(|(_, it)| &it.frontends);
        let counted: BTreeSet<&TaskId> =
            frontends.flat_map(|it| &it.backends).map(|it| &it.0).collect();
        self.0.retain(|task, _| counted.contains(task) || snapshot.tasks.contains_key(task));
    }
}
