//! The table of the published ports, and of what serves them on each node.

use std::collections::BTreeMap;

use anyhow::Result;
use portolan_api::PortRow;
use portolan_command::table::Table;
use serde_json::Value;

use crate::{
    json::{items, text},
    lines::{printable, say},
    manager::{Manager, Node, Obstacle, names},
    port_names,
    step::Report,
};

/// The server of a port in host mode.
const IN_HOST_MODE: &str = "Docker on the nodes that run its tasks (host mode)";

/// Prints the table.
pub(super) async fn show(
    manager: &Manager,
    nodes: &[Node],
    reports: &BTreeMap<String, Report>,
) -> Result<()> {
    let services: Vec<Value> = manager.engine.get("/services").await?;
    say("");
    table(&services, nodes, reports).lines().for_each(say);
    Ok(())
}

fn table(services: &[Value], nodes: &[Node], reports: &BTreeMap<String, Report>) -> String {
    // The value is the port's mode in the Swarm, or empty if a label publishes it.
    let mut ports = BTreeMap::<(u64, &str, &str), &str>::new();
    for row in reports.values().flat_map(|report| &report.ports) {
        ports.extend(port_of(row).map(|(port, protocol)| ((port, protocol, &*row.service), "")));
    }
    let mut random_ports = Vec::new();
    for service in services {
        let name = text(service, "/Spec/Name");
        for port in items(service, "/Endpoint/Ports") {
            let number =
                |field| port.get(field).and_then(Value::as_u64).filter(|number| *number > 0);
            let protocol = text(port, "/Protocol");
            let mode = text(port, "/PublishMode");
            if let Some(published) = number("PublishedPort") {
                ports.insert((published, protocol, name), mode);
            } else if let Some(target) = number("TargetPort").filter(|_| mode == "host") {
                random_ports.push([
                    port_names::random(target, protocol),
                    name.to_owned(),
                    IN_HOST_MODE.to_owned(),
                ]);
            }
        }
    }
    if ports.is_empty() && random_ports.is_empty() {
        return "No service publishes a port yet".to_owned();
    }
    let living = nodes.iter().filter(|node| node.obstacle != Some(Obstacle::Down));
    let mut table = Table::new(["PORT", "SERVICE", "SERVED BY"]);
    for ((port, protocol, service), mode) in ports {
        let mut servers = BTreeMap::<String, Vec<&Node>>::new();
        for node in living.clone() {
            let mut rows = reports.get(&node.id).into_iter().flat_map(|report| &report.ports);
            let row =
                rows.find(|row| port_of(row) == Some((port, protocol)) && row.service == service);
            let server = match (row, mode) {
                (Some(row), _) => server(row),
                (None, "ingress") if reports.contains_key(&node.id) => "Swarm's mesh".to_owned(),
                (None, "ingress") => "Swarm's mesh or an earlier agent".to_owned(),
                (None, _) => continue,
            };
            servers.entry(server).or_default().push(node);
        }
        let served = servers.into_iter().map(|(server, nodes)| {
            if nodes.len() == living.clone().count() {
                format!("{server} on all nodes")
            } else {
                format!("{server} on {}", names(nodes))
            }
        });
        let served = match mode {
            "host" => IN_HOST_MODE.to_owned(),
            _ => served.collect::<Vec<_>>().join("; "),
        };
        table.row(
            [format!("{port}/{protocol}"), service.to_owned(), served].map(|it| printable(&it)),
        );
    }
    for row in random_ports {
        table.row(row.map(|cell| printable(&cell)));
    }
    table.render()
}

/// Parses a frontend such as `*:8080/tcp`.
fn port_of(row: &PortRow) -> Option<(u64, &str)> {
    let (port, protocol) = row.frontend.strip_prefix("*:")?.split_once('/')?;
    Some((port.parse().ok()?, protocol))
}

fn server(row: &PortRow) -> String {
    let plane = match (&row.problem, row.plane.as_str()) {
        (Some(problem), _) => return format!("nothing ({problem})"),
        (None, "docker") => return "Swarm's mesh".to_owned(),
        (None, "ebpf") => "the fast path",
        (None, _) => "the relay",
    };
    if row.active == 0 { format!("{plane}, which has no task yet,") } else { plane.to_owned() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_port_names_what_serves_it_on_each_node() {
        let nodes = ["a", "b", "c"].map(|id| json!({"ID": id, "Status": {"State": "ready"}}));
        let service = |name: &str, port: u16, mode: &str| {
            let ports = json!([{"PublishedPort": port, "Protocol": "tcp", "PublishMode": mode}]);
            json!({"Spec": {"Name": name}, "Endpoint": {"Ports": ports}})
        };
        let report = |plane: &str| {
            let row = json!({"frontend": "*:80/tcp", "service": "web", "active": 1, "draining": 0, "plane": plane});
            Report { ports: vec![serde_json::from_value(row).unwrap()], ..Report::default() }
        };
        let reports = [("a".to_owned(), report("ebpf")), ("b".to_owned(), report("relay"))].into();
        let services = [service("db", 5432, "host"), service("web", 80, "ingress")];
        assert_eq!(
            table(&services, &Node::parse_all(&nodes), &reports),
            "PORT       SERVICE   SERVED BY\n\
             80/tcp     web       Swarm's mesh or an earlier agent on c; the fast path on a; the relay on b\n\
             5432/tcp   db        Docker on the nodes that run its tasks (host mode)\n"
        );
    }

    #[test]
    fn a_port_in_host_mode_without_a_number_is_listed() {
        let ports = json!([{"TargetPort": 5432, "Protocol": "tcp", "PublishMode": "host"}]);
        let service = json!({"Spec": {"Name": "db"}, "Endpoint": {"Ports": ports}});
        assert_eq!(
            table(&[service], &[], &BTreeMap::new()).lines().nth(1),
            Some(
                "a random port for 5432/tcp   db        Docker on the nodes that run its tasks (host mode)"
            )
        );
    }
}
