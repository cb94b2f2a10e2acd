//! The names of published ports, also of those that have no number.

use std::fmt::Display;

use portolan_docker::observed::SwarmService;
use portolan_model::PublishedPort;

/// Names a port as `8080:80/tcp`, or by its target if an agent has yet to choose its number.
pub(super) fn of(port: &PublishedPort) -> String {
    if port.published == 0 { random(port.target, port.protocol) } else { port.to_string() }
}

/// Names a service's ports in host mode that have no number. Docker chooses another one for each task.
pub(super) fn random_host_ports(service: &SwarmService) -> impl Iterator<Item = String> {
    let ports = service.ports.iter().filter(|port| port.host && port.published == 0);
    ports.map(|port| random(port.target, &port.protocol))
}

/// Names a port whose number is not chosen yet.
pub(super) fn random(target: impl Display, protocol: impl Display) -> String {
    format!("a random port for {target}/{protocol}")
}
