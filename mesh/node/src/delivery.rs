//! What the overlay has to know to deliver a container's clients at its engine's address.

use std::collections::BTreeSet;

use portolan_model::{Delivery, HealthProbe, Ports, Protocol, Service, TaskState};
use portolan_overlay::{DeliveryRequest, PortRange};

use crate::{Node, state::LocalTask};

impl Node {
    /// Returns the request for a task's endpoint on `ingress`.
    pub(crate) fn delivery(&self, task: &LocalTask) -> DeliveryRequest {
        let Some((docker, service)) = task.docker.as_ref().zip(self.service_of(task)) else {
            return DeliveryRequest::default();
        };

        let published = self.ports_of(task).map(|port| Ports::targets_of(&port));
        let targets: Vec<Ports> = match (docker.mesh_address, &task.mesh_targets) {
            (Some(_), Some(remembered)) => remembered.clone(),
            (Some(_), None) => service.mesh_targets(),
            (None, _) => published.chain(self.checked_port(task)).collect(),
        };
        DeliveryRequest {
            is_wanted: service.delivery_with(self.settings.ingress_calls) == Delivery::Engine,
            mesh_address: docker.mesh_address,
            targets: ranges(targets),
        }
    }

    /// Fixes the mesh's targets of each task that has become healthy. Docker does not open later ones in a running task.
    pub(crate) fn remember_mesh_targets(&mut self) {
        let changed = self.state.tasks.values().filter_map(|task| {
            let targets = self.next_mesh_targets(task)?;
            (task.mesh_targets.as_ref() != Some(&targets)).then(|| (task.id.clone(), targets))
        });
        for (id, targets) in changed.collect::<Vec<_>>() {
            self.state.tasks.entry(id).and_modify(|task| task.mesh_targets = Some(targets));
        }
    }

    fn next_mesh_targets(&self, task: &LocalTask) -> Option<Vec<Ports>> {
        task.docker.as_ref()?.mesh_address?;
        let declared = self.service_of(task)?.mesh_targets();
        let Some(known) = &task.mesh_targets else {
            return (self.task_state(task) == TaskState::Healthy).then_some(declared);
        };

        // The declaration may have come later than the task for which it is meant. A port that refuses has no client to lose.
        let was_never_open = |ports: &Ports| {
            ports.protocol == Some(Protocol::Tcp)
                && task.closed.iter().any(|it| it.contains(ports.first) && !it.has_stopped)
        };
        let late = declared.into_iter().filter(|it| !known.contains(it) && was_never_open(it));
        Some(known.iter().copied().chain(late).collect())
    }

    fn service_of(&self, task: &LocalTask) -> Option<&Service> {
        Some(&self.snapshot.services.get(task.service.as_ref()?)?.service)
    }

    /// Returns the port that the task's health check names.
    fn checked_port(&self, task: &LocalTask) -> Option<Ports> {
        let (HealthProbe::Tcp { port } | HealthProbe::Http { port, .. }) =
            self.health_check(task)?.probe;
        (port != 0).then_some(Ports { first: port, last: port, protocol: Some(Protocol::Tcp) })
    }
}

fn ranges(targets: Vec<Ports>) -> BTreeSet<PortRange> {
    let range =
        |Ports { first, last, protocol }| Some(PortRange { protocol: protocol?, first, last });
    targets.into_iter().filter_map(range).collect()
}
