//! What other nodes learn about a task of this node: its state, its addresses and its ports.

use portolan_model::{HealthCheck, Labelled, PublishedPort, Record, Task, TaskState};

use super::{AttachState, Node, state::LocalTask};

impl Node {
    pub(crate) fn task_record(&self, task: &LocalTask) -> Task {
        let labels = task.docker.as_ref().and_then(|docker| docker.labels.clone());
        let labels = labels.map(|labels| Labelled { stand_in: self.stand_in(task), ..labels });
        let mut record = Task {
            id: task.id.clone(),
            service: task.service.clone(),
            slot: task.slot,
            endpoints: task.endpoints.clone(),
            state: self.task_state(task),
            weight: task.weight,
            docker: task.docker.as_ref().map_or_else(Vec::new, |docker| docker.addresses.clone()),
            closed: task.closed.clone(),
            labels: labels.or_else(|| task.targets()),
            listeners: self.published_listeners(task),
            awaits_port: self.task_state(task) == TaskState::Starting
                && self.state.draining_since_ms.is_none()
                && self.is_attached(&task.id)
                && task.docker.as_ref().is_some_and(|docker| docker.reason.is_none())
                && self.awaits_port(task),
            open_ports: self.port_tracker.ports_of(&task.id),
        };
        if self.own_records.has_task(&record) {
            return record;
        }

        // A task with many networks may have no room for them, and must still be published.
        let is_too_long = |record: &Task| Record::Task(record.clone()).encode().is_err();
        if !task.ports.is_empty() && is_too_long(&record) {
            record.labels = None;
        }
        if record.open_ports.is_some() && is_too_long(&record) {
            record.open_ports = None;
        }
        if record.listeners.is_some() && is_too_long(&record) {
            record.listeners = None;
        }
        if !record.closed.is_empty() && is_too_long(&record) {
            record.closed.clear();
        }
        if record.labels.is_some() && is_too_long(&record) {
            record.labels = record.labels.map(|labels| Labelled { ports: Vec::new(), ..labels });
            if is_too_long(&record) {
                record.labels = None;
            }
        }
        record
    }

    pub(crate) fn task_state(&self, task: &LocalTask) -> TaskState {
        let docker = task.docker.as_ref().map(|docker| docker.state);
        let is_stopping =
            docker == Some(TaskState::Draining) || self.observed.stopping.contains(&task.id);
        if task.drain_until_ms.is_some() || is_stopping {
            return TaskState::Draining;
        }
        if self.attach.get(&task.id) != Some(&AttachState::Attached) {
            return TaskState::Starting;
        }
        if let Some(state @ (TaskState::Starting | TaskState::Unhealthy)) = docker {
            return state;
        }
        if self.awaits_port(task) {
            return TaskState::Starting;
        }
        match (self.health_check(task), task.healthy) {
            (None, _) | (_, Some(true)) => TaskState::Healthy,
            (_, Some(false)) => TaskState::Unhealthy,
            (_, None) => TaskState::Starting,
        }
    }

    /// Returns the health check of a task's service, or the version of it in the task's own labels. A container on
    /// none of Portolan's networks has none, because the agent cannot reach it.
    pub fn health_check<'a>(&'a self, task: &'a LocalTask) -> Option<&'a HealthCheck> {
        if task.docker.is_some() && task.networks.is_empty() && task.endpoints.is_empty() {
            return None;
        }
        let service = &self.snapshot.services.get(task.service.as_ref()?)?.service;
        let own = task.docker.as_ref().and_then(|docker| docker.health.as_ref());
        let own = own.filter(|_| service.is_of_labels());
        service.health.as_ref().map(|of_service| own.unwrap_or(of_service))
    }

    /// Returns the ports of a task's service, with the targets that they have in this task.
    pub fn ports_of<'a>(
        &'a self,
        task: &LocalTask,
    ) -> impl Iterator<Item = PublishedPort> + use<'a> {
        let view = task.service.as_ref().and_then(|id| self.snapshot.services.get(id));
        let labels = self.snapshot.tasks.get(&task.id).and_then(|view| view.task.labels.as_ref());
        view.into_iter().flat_map(move |view| {
            let ports = view.service.ports.iter().chain(view.links.borrowed_ports());
            ports.map(move |port| view.service.port_in(labels, port))
        })
    }
}
