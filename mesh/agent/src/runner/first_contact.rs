//! The first contact of a node that has run alone, for example while it waited for its admission.
//!
//! The other nodes get its records at the moment at which it gets theirs. If its tasks were healthy in them, clients would arrive
//! before its kernel has the way back. So they are published as starting until then.

use std::collections::BTreeSet;

use portolan_model::{Record, TaskId, TaskState};
use tokio::task::JoinSet;

/// The progress of the first contact.
#[derive(Default)]
pub(super) struct FirstContact {
    /// The tasks that other nodes may know from an earlier agent. It is `None` once no task is held back.
    known: Option<BTreeSet<TaskId>>,
    /// The wait for the kernel.
    preparing: JoinSet<()>,
}

impl FirstContact {
    /// Holds back all tasks but these.
    pub(super) fn awaited(known: BTreeSet<TaskId>) -> Self {
        Self { known: Some(known), ..Self::default() }
    }

    /// Notes that the node has company. The first call starts the wait for the kernel.
    pub(super) fn begin(&mut self, programmed: impl Future<Output = ()> + Send + 'static) {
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

    /// Changes the records that this node is about to publish.
    pub(super) fn hold_back(&self, records: &mut [Record]) {
        let Some(known) = &self.known else { return };
        for record in records {
            if let Record::Task(task) = record
                && task.state == TaskState::Healthy
                && !known.contains(&task.id)
            {
                task.state = TaskState::Starting;
            }
        }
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
            })
        };
        let healthy = |contact: &FirstContact| {
            let mut records = [task("old"), task("new")];
            contact.hold_back(&mut records);
            records.map(|it| matches!(it, Record::Task(Task { state: TaskState::Healthy, .. })))
        };
        let mut contact = FirstContact::awaited(["old".parse().unwrap()].into());
        let (program, programmed) = oneshot::channel::<()>();
        contact.begin(programmed.map(drop));
        assert!(contact.made().now_or_never().is_none());
        assert_eq!(healthy(&contact), [true, false]);
        drop(program);
        contact.made().await;
        assert_eq!(healthy(&contact), [true, true]);
    }
}
