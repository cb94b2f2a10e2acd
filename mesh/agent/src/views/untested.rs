//! The published ports that `portolan verify --ports` cannot test.

use portolan_api::UntestedPort;
use portolan_model::{Protocol, TaskState};

use super::Facts;

impl Facts {
    /// Returns these ports with their reasons. A port fails if its service should have a healthy task.
    pub(crate) fn untested_ports(&self) -> Vec<UntestedPort> {
        let snapshot = &self.cx.snapshot;
        let mut all = Vec::new();
        for view in snapshot.services.values() {
            let sides =
                [&view.service.id].into_iter().chain(view.links.canaries.iter().map(|it| &it.0));
            let has_task = sides
                .flat_map(|id| snapshot.tasks_of(id))
                .any(|it| it.state == TaskState::Healthy && it.task.weight > 0);
            let row = |port: String, reason: &str, fails: bool| UntestedPort {
                port,
                service: view.service.name.clone(),
                reason: reason.to_owned(),
                fails,
            };
            for port in &view.ports {
                let (reason, fails) = match view.tasks.first().and_then(|id| self.task(id)) {
                    _ if has_task && port.protocol == Protocol::Tcp => continue,
                    _ if has_task => ("UDP has no handshake to test".to_owned(), false),
                    Some(task) => (
                        format!(
                            "no task is healthy; {} on {}: {}",
                            task.name, task.node, task.reason
                        ),
                        true,
                    ),
                    None if view.service.is_scaled_to_zero => {
                        ("its service is scaled to 0".to_owned(), false)
                    }
                    None => ("its service has no task".to_owned(), snapshot.expects_task(view)),
                };
                all.push(row(port.to_string(), &reason, fails));
            }
            all.extend(
                view.service
                    .docker_ports
                    .iter()
                    .map(|port| row(port.to_string(), "Docker serves it in host mode", false)),
            );
        }
        for view in snapshot
            .unserved_services
            .values()
            .filter(|it| !snapshot.services.contains_key(&it.service.id))
        {
            all.extend(view.service.docker_ports.iter().map(|port| UntestedPort {
                port: port.to_string(),
                service: view.service.name.clone(),
                reason: "its service is left to Docker".to_owned(),
                fails: false,
            }));
        }
        all
    }
}
