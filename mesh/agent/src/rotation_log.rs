//! The debug log of which tasks get clients, and why the others do not.

use std::collections::BTreeMap;

use portolan_model::{TaskId, TaskView};
use tracing::Level;

use crate::{
    shared::Shared,
    views::{Facts, task_word},
};

/// The last line of each task.
#[derive(Default)]
pub(crate) struct RotationLog(BTreeMap<TaskId, Line>);

#[derive(PartialEq, Eq)]
struct Line {
    task: String,
    node: String,
    state: &'static str,
    is_in_rotation: bool,
    reason: String,
    /// The first port of each range at which the task does not listen.
    closed_ports: Vec<u16>,
}

impl RotationLog {
    /// Logs the tasks that have changed since the last call. It costs nothing at other log levels.
    pub(crate) async fn follow(&mut self, shared: &Shared) {
        if !tracing::enabled!(Level::DEBUG) {
            return;
        }
        let facts = Facts::gather(shared).await;

        let mut before = std::mem::take(&mut self.0);
        for (id, view) in &facts.cx.snapshot.tasks {
            let line = Line::of(&facts, view);
            if before.remove(id).as_ref() != Some(&line) {
                line.log(id);
            }
            self.0.insert(id.clone(), line);
        }
        for (id, Line { task, node, .. }) in before {
            tracing::debug!(task, %id, node, "task is gone");
        }
    }
}

impl Line {
    fn of(facts: &Facts, view: &TaskView) -> Self {
        let snapshot = &facts.cx.snapshot;
        Self {
            task: snapshot.task_name(&view.task),
            node: snapshot.node_name(&view.node),
            state: task_word(view.state),
            is_in_rotation: view.is_in_rotation(),
            reason: facts.reason(view),
            closed_ports: view.task.closed.iter().map(|ports| ports.first).collect(),
        }
    }

    fn log(&self, id: &TaskId) {
        let Self { task, node, state, reason, closed_ports, .. } = self;
        if !self.is_in_rotation {
            tracing::debug!(task, %id, node, state, reason, "task is out of rotation");
        } else if closed_ports.is_empty() {
            tracing::debug!(task, %id, node, "task is in rotation");
        } else {
            tracing::debug!(task, %id, node, ?closed_ports, "task is in rotation, except at ports where it does not listen");
        }
    }
}
