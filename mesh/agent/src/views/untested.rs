//! The published ports that `portolan verify --ports` cannot test.

use portolan_api::UntestedPort;
use portolan_model::{Protocol, ServiceState};

use super::Facts;

impl Facts {
    /// Returns these ports with their reasons. A port fails if its service should have a healthy task.
    pub(crate) fn untested_ports(&self) -> Vec<UntestedPort> {
        let snapshot = &self.cx.snapshot;
        let mut all = Vec::new();
        for view in snapshot.services.values() {
            let state = snapshot.service_state(view);
            let row = |port: String, reason: &str, fails: bool| UntestedPort {
                port,
                service: view.service.name.clone(),
                reason: reason.to_owned(),
                fails,
            };
            for port in &view.ports {
                let (reason, fails) = match state {
                    ServiceState::ScaledToZero => ("its service is scaled to 0".to_owned(), false),
                    ServiceState::Idle => ("its service has no tasks".to_owned(), false),
                    ServiceState::NoTask | ServiceState::OnLastResort => {
                        (format!("no task is healthy; {}", self.outage_cause(view)), true)
                    }
                    _ if port.protocol == Protocol::Tcp => continue,
                    _ => ("UDP has no handshake to test".to_owned(), false),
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
