//! The first contact of a node that has run alone, has left the cluster, or has booted.
//!
//! The other nodes get its records at the moment at which it gets theirs. If its tasks were healthy in them, clients would arrive
//! before its kernel has the way back, and before its fast path can keep their addresses. So they are published as starting until then.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use portolan_model::{Record, RecordKey, TaskId, TaskState};
use tokio::task::JoinSet;

use super::Runner;

/// The longest time for which tasks wait while the kernel loads the fast path.
const LOADING_TIMEOUT: Duration = Duration::from_secs(10);

/// The progress of the first contact.
#[derive(Default)]
pub(super) struct FirstContact {
    /// The tasks that other nodes may know from an earlier agent. It is `None` once no task is held back.
    known: Option<BTreeSet<TaskId>>,
    /// The true records of the tasks that are held back.
    held: BTreeMap<RecordKey, Record>,
    /// The wait for the kernel.
    preparing: JoinSet<()>,
}

impl FirstContact {
    /// Holds back all tasks but these.
    pub(super) fn awaited(known: BTreeSet<TaskId>) -> Self {
        Self { known: Some(known), ..Self::default() }
    }

    /// Notes that the node has company. The first call starts the wait for the kernel.
    fn begin(&mut self, programmed: impl Future<Output = ()> + Send + 'static) {
        if self.known.is_some() && self.preparing.is_empty() {
            self.preparing.spawn(programmed);
        }
    }

    /// Returns once, when the tasks may get clients. Dropping the future loses nothing.
    pub(super) async fn made(&mut self) {
        if self.preparing.join_next().await.is_none() {
            return std::future::pending().await;
        }
        self.known = None;
    }

    /// Changes the records that this node is about to publish. Once the contact is made, adds those that were held
    /// back.
    pub(super) fn hold_back(&mut self, changes: &mut BTreeMap<RecordKey, Option<Record>>) {
        self.held.retain(|key, _| !changes.contains_key(key));
        let Some(known) = &self.known else {
            let held = std::mem::take(&mut self.held);
            changes.extend(held.into_iter().map(|(key, record)| (key, Some(record))));
            return;
        };

        for (key, record) in changes {
            if let Some(Record::Task(task)) = record
                && task.state == TaskState::Healthy
                && !known.contains(&task.id)
            {
                self.held.insert(key.clone(), Record::Task(task.clone()));
                task.state = TaskState::Starting;
            }
        }
    }
}

impl Runner {
    /// Starts the wait for the kernel once the node has company.
    pub(super) fn prepare_first_contact(&mut self) {
        if self.node.snapshot().nodes.len() > 1 && self.node.snapshot().synced {
            let overlay = self.overlay.clone();
            let plane = self.plane.clone();
            self.first_contact.begin(async move {
                overlay.observed().await;
                // After that time, clients had better reach the tasks through the relay.
                let _is_loaded = tokio::time::timeout(LOADING_TIMEOUT, plane.loaded()).await;
                plane.configured().await;
            });
        }
    }

    /// Returns the tasks that may have clients of other nodes when the agent starts. Call this after [`Self::find_orphans`].
    pub(super) fn tasks_known_elsewhere(&mut self) -> BTreeSet<TaskId> {
        if self.node.take_has_left() {
            return BTreeSet::new();
        }
        let mut known = self.overlay.status().borrow().adopted.clone();
        let state = self.node.state();
        if !state.addresses.is_empty() {
            // Only a task with a link can be adopted.
            let without_link = state
                .tasks
                .values()
                .filter(|task| task.endpoints.iter().all(|endpoint| endpoint.mac.is_none()));
            known.extend(without_link.map(|task| task.id.clone()));
            // The links of Docker's driver have ids of their own.
            let with_given = state
                .tasks
                .values()
                .filter(|task| task.docker.as_ref().is_some_and(|docker| !docker.given.is_empty()));
            known.extend(with_given.map(|task| task.id.clone()));
        }
        known
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use portolan_model::Task;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn new_tasks_get_clients_once_the_kernel_knows_the_other_nodes() {
        let task = |id: &str| {
            Record::Task(Task {
                id: id.parse().unwrap(),
                service: None,
                slot: 0,
                endpoints: Vec::new(),
                state: TaskState::Healthy,
                weight: 1,
                docker: Vec::new(),
                closed: Vec::new(),
                labels: None,
                listeners: None,
                awaits_port: false,
                open_ports: None,
            })
        };
        let mut published = BTreeMap::new();
        let mut healthy = |contact: &mut FirstContact, changed: &[&str]| {
            let changed = changed.iter().map(|id| (task(id).key(), Some(task(id))));
            let mut changes = changed.collect();
            contact.hold_back(&mut changes);
            published.extend(changes);
            ["old", "new"].map(|id| published[&task(id).key()] == Some(task(id)))
        };
        let mut contact = FirstContact::awaited(["old".parse().unwrap()].into());
        let (program, programmed) = oneshot::channel::<()>();
        contact.begin(programmed.map(drop));
        assert!(contact.made().now_or_never().is_none());
        assert_eq!(healthy(&mut contact, &["old", "new"]), [true, false]);
        drop(program);
        contact.made().await;
        assert_eq!(healthy(&mut contact, &[]), [true, true]);
    }
}
