//! The tasks that still run after their drain. They leave the records of tasks, so that no plane and no name leads to them.
//! But they still call and can be called, so a record of a container keeps them known to the rules and to the DNS server.

use std::{collections::BTreeMap, sync::Arc};

use portolan_model::{Container, Standing, TaskId, TaskState, TaskView};

use crate::{Node, TaskError};

impl Node {
    /// Does the same as [`Self::find_task`], and returns the task's view.
    pub fn find_task_view(&self, name: &str) -> Result<TaskView, TaskError> {
        self.view_of(&self.find_task(name)?).ok_or_else(|| TaskError::NoTask(name.to_owned()))
    }

    /// Returns the view of one of this node's tasks, even if it has been drained.
    pub(crate) fn view_of(&self, id: &TaskId) -> Option<TaskView> {
        self.snapshot.tasks.get(id).cloned().or_else(|| {
            Some(TaskView {
                task: Arc::new(self.task_record(self.state.tasks.get(id)?)),
                node: self.identity.id,
                state: TaskState::Draining,
                standing: Standing::Normal,
            })
        })
    }

    /// Sets the containers that share a namespace, each with the record of that namespace.
    pub(crate) fn set_sharers(&mut self, sharers: Vec<(TaskId, Container)>) {
        let restrictions = |(id, namespace): (TaskId, Container)| {
            let record = Container {
                // The relay applies the namespace's `from` for each of its tasks.
                rules: namespace.rules,
                project: namespace.project,
                project_services: namespace.project_services,
                is_internal: namespace.is_internal,
                private_ports: namespace.private_ports,
                ..Container::new(id.clone())
            };
            (id, record.shortened())
        };
        self.sharers = sharers.into_iter().map(restrictions).collect();
    }

    /// Returns the records of the containers. Those for tasks come when a drain begins, so that other nodes have them at its end.
    pub(crate) fn container_records(&self) -> impl Iterator<Item = Container> {
        let containers = self.state.containers.iter();
        let mut all: BTreeMap<&TaskId, Container> =
            containers.map(|container| (&container.id, container.clone())).collect();

        // A container's task takes no part in calls on `ingress` until its restrictions are known.
        for (id, record) in self.sharers.iter().filter(|(id, _)| self.state.tasks.contains_key(*id))
        {
            all.entry(id).or_insert_with(|| record.clone());
        }

        let draining = self.state.tasks.values().filter(|task| self.drained(task, u64::MAX));
        for task in draining.filter(|task| self.why_barred(task).is_none()) {
            let record = all.entry(&task.id).or_insert_with(|| Container::new(task.id.clone()));
            let endpoints = task.endpoints.iter().map(|endpoint| (&endpoint.network, endpoint.ip));
            record.add_task(task.service.as_ref(), endpoints);
            *record = record.shortened();
        }
        all.into_values()
    }
}
