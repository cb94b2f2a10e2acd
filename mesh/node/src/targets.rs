//! The target ports of a Swarm's tasks. Swarm replaces the tasks of a service whose ports change, and each keeps the targets
//! with which it was started. Docker does not tell these, so the node remembers them.

use portolan_model::{Labelled, Protocol, PublishedPort, TaskState};

use crate::{Node, state::LocalTask};

/// The most ports of which a task keeps the targets. They take room in its record.
const MAX_PORTS: usize = 8;

impl LocalTask {
    /// Returns the targets for the task's record. Other nodes must know them before they hear of a change of the service.
    pub(crate) fn targets(&self) -> Option<Labelled> {
        let ports = self.ports.clone();
        (!ports.is_empty()).then(|| Labelled { ports, is_of_swarm: true, ..Labelled::default() })
    }
}

impl Node {
    pub(crate) fn follow_targets(&mut self) {
        // Until then, a new task may meet an outdated declaration.
        if !self.membership.is_complete {
            return;
        }
        let changed = self.state.tasks.values().filter_map(|task| {
            let ports = self.next_ports(task)?;
            (ports != task.ports).then(|| (task.id.clone(), ports))
        });
        for (id, ports) in changed.collect::<Vec<_>>() {
            self.state.tasks.entry(id).and_modify(|task| task.ports = ports);
        }
        self.remember_mesh_targets();
    }

    /// Returns the new value of [`LocalTask::ports`], or `None` if the task's service is unknown.
    fn next_ports(&self, task: &LocalTask) -> Option<Vec<PublishedPort>> {
        let service = &self.snapshot.services.get(task.service.as_ref()?)?.service;
        let is_replaced = service.is_of_swarm()
            && !service.has_label_ports
            && task.docker.as_ref().is_some_and(|it| it.labels.is_none());
        if !is_replaced || task.ports.is_empty() && self.task_state(task) != TaskState::Healthy {
            return Some(Vec::new());
        }
        // The declaration may have come later than the task for which it is meant. Only a single TCP port shows that, by refusing.
        let was_never_open = |port: &PublishedPort| {
            task.closed.iter().any(|closed| closed.contains(port.target) && !closed.has_stopped)
        };
        let tcp =
            service.ports.iter().filter(|port| port.protocol == Protocol::Tcp && port.count == 1);
        let own = task.targets();
        let ports = tcp.take(MAX_PORTS).map(|port| {
            let kept = service.port_in(own.as_ref(), port);
            if was_never_open(&kept) { *port } else { kept }
        });
        Some(ports.collect())
    }
}
