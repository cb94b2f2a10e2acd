//! Names the ports that an installation will close, and those that a removal will open or close.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IsTerminal},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use portolan_api::{AddressRow, EntranceRow, ServiceRow};
use portolan_command::client::Client;
use portolan_docker::{DesiredState, LabelPolicy, Observed, observed::read_list, translate};
use portolan_model::{PublishedPort, Restrictions, Service};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    lines::say,
    manager::{Manager, Node, names},
    port_names,
};

/// The wait for the node's agent.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most lines in a node's answer, which has to fit into a line of its log.
const MAX_LINES: usize = 60;
/// The most ports without a rule of Swarm's mesh in that answer.
const MAX_PORTS: usize = 256;

/// The effects of a removal that only a node's agent knows.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeChanges {
    /// Sentences about floating addresses, bans, containers and stack files.
    lines: Vec<String>,
    /// The ports of the Swarm's services that have no rule of Swarm's mesh, such as `*:80/tcp`.
    ports_without_mesh: BTreeSet<String>,
}

/// Prints the services that this version closes to some clients. In a terminal, it asks before it goes on.
pub(super) async fn confirm_closures(observed: &Observed, wanted: &DesiredState) -> Result<()> {
    confirm(
        "This version enforces restrictions that may close ports which are open now:",
        closures(observed, wanted),
        "correct or remove these labels",
    )
    .await
}

/// Prints some lines, if there are any. In a terminal, it asks before it goes on.
pub(super) async fn confirm(heading: &str, lines: Vec<String>, remedy: &str) -> Result<()> {
    if lines.is_empty() {
        return Ok(());
    }
    say(heading);
    for line in lines {
        say(&format!("  {line}"));
    }
    if io::stdin().is_terminal() {
        say("Continue? [y/N]");
        // The runtime does not wait for this thread, so Ctrl-C still ends the command.
        let (sender, answer) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || sender.send(io::stdin().lines().next()));
        let answer = answer.await?.transpose()?.unwrap_or_default();
        ensure!(
            matches!(answer.trim(), "y" | "Y" | "yes"),
            "{remedy}, or answer y; the Swarm is unchanged"
        );
    }
    Ok(())
}

/// Prints the ports that will open or close without Portolan, and the rules that will end. `changes` are the results of [`changes_on_node`].
pub(super) async fn name_changes(
    manager: &Manager,
    changes: impl Iterator<Item = (&Node, &NodeChanges)>,
) -> Result<()> {
    let (observed, wanted) = services(manager, |_| {}).await?;
    let mut lines = changes_of_swarm(&observed, &wanted);
    let mut of_nodes = BTreeMap::<String, Vec<&Node>>::new();
    for (node, changes) in changes {
        let lost = lost_rules(&observed, &changes.ports_without_mesh);
        for line in changes.lines.iter().cloned().chain(lost) {
            of_nodes.entry(line).or_default().push(node);
        }
    }
    lines.extend(of_nodes.into_iter().map(|(line, nodes)| format!("{line} (on {})", names(nodes))));
    if !lines.is_empty() {
        say("Removing Portolan affects these ports and restrictions:");
    }
    for line in lines {
        say(&format!("  {line}"));
    }
    Ok(())
}

/// Asks this node's agent for the changes that the Swarm does not know: those of floating addresses, bans, containers, stack files and Docker's rules.
pub(super) async fn changes_on_node(client: &Client, has_mesh: bool) -> NodeChanges {
    let client = client.clone().with_timeout(AGENT_TIMEOUT);
    let (addresses, entrances, services) = tokio::join!(
        client.get::<Vec<AddressRow>>("/v1/addresses"),
        client.get::<Vec<EntranceRow>>("/v1/entrances"),
        client.get::<Vec<ServiceRow>>("/v1/services")
    );
    let (Ok(entrances), Ok(services)) = (entrances, services) else {
        let line = "cannot list floating addresses or the ports published by stack files and non-Swarm containers, because the agent is unreachable";
        return NodeChanges { lines: vec![line.to_owned()], ..NodeChanges::default() };
    };
    node_changes(addresses.ok().as_deref(), &entrances, &services, has_mesh)
}

/// Derives the changes from the agent's answers. `addresses` is `None` if the agent did not list them.
fn node_changes(
    addresses: Option<&[AddressRow]>,
    entrances: &[EntranceRow],
    services: &[ServiceRow],
    has_mesh: bool,
) -> NodeChanges {
    let of_swarm = services.iter().filter(|it| it.spec_version >= Service::FIRST_OF_SWARM);
    let of_swarm: BTreeSet<&String> = of_swarm.map(|it| &it.id).collect();
    let has = |row: &EntranceRow, name| row.restrictions.iter().any(|it| it.name == name);
    let mut lines: BTreeSet<String> = match addresses {
        Some(rows) => rows
            .iter()
            .map(|row| {
                format!("address {}: this floating address becomes unreachable", row.address)
            })
            .collect(),
        None => {
            ["any floating addresses are removed; the agent did not list them".to_owned()].into()
        }
    };
    for row in entrances {
        if has(row, "bans") {
            lines.insert("all bans and block lists are lifted".to_owned());
        }
        if row.service_id.as_ref().is_some_and(|id| of_swarm.contains(id))
            || row.carrier == "swarm_mesh"
        {
            continue;
        }
        let (owner, port) = (&row.owner, &row.port);
        if matches!(row.carrier.as_str(), "ebpf" | "relay") {
            // A service that was just removed keeps its port while it drains.
            let is_removed = |id: &String| services.iter().all(|service| service.id != *id);
            if row.service_id.as_ref().is_some_and(is_removed) {
                continue;
            }
            lines.insert(format!("{owner}: {port} closes, because only Portolan publishes it"));
        } else if has(row, "allow") || row.hides_clients && has(row, "client_address") {
            lines.insert(format!("{owner}: {port} opens to all clients"));
        }
    }
    let more = lines.len().checked_sub(MAX_LINES).filter(|more| *more > 0);
    let more = more.map(|more| format!("{more} more ports change"));
    // Docker has no rule for a service without tasks either, and adds it with the first task.
    let running =
        services.iter().filter(|it| has_mesh && it.healthy > 0 && of_swarm.contains(&it.id));
    let running_ids: BTreeSet<&String> = running.map(|it| &it.id).collect();
    let ports = ports_without_mesh(entrances, &running_ids);
    let unchecked = (ports.len() > MAX_PORTS).then(|| {
        format!(
            "{} ports have no Swarm mesh rule, so more may close than are listed here",
            ports.len()
        )
    });
    NodeChanges {
        lines: lines.into_iter().take(MAX_LINES).chain(more).chain(unchecked).collect(),
        ports_without_mesh: ports.into_iter().take(MAX_PORTS).collect(),
    }
}

/// Returns the ports of the services with these ids that Portolan serves, and that have no rule of Swarm's mesh.
fn ports_without_mesh(entrances: &[EntranceRow], ids: &BTreeSet<&String>) -> BTreeSet<String> {
    let of_mesh = entrances.iter().filter(|it| it.carrier == "swarm_mesh");
    let of_mesh: BTreeSet<&String> = of_mesh.map(|it| &it.port).collect();
    let served = entrances.iter().filter(|it| it.carrier == "ebpf" || it.carrier == "relay");
    let chosen = served.filter(|it| it.service_id.as_ref().is_some_and(|id| ids.contains(id)));
    chosen.filter(|it| !of_mesh.contains(&it.port)).map(|it| it.port.clone()).collect()
}

/// Names the ports that Docker publishes although they have no rule of its mesh. Docker 26 loses a port's rule if an update
/// with `start-first` changes its target.
fn lost_rules(observed: &Observed, without_mesh: &BTreeSet<String>) -> Vec<String> {
    let lines = observed.services.iter().filter_map(|service| {
        let ports = service.assigned.iter().map(|it| format!("*:{}/{}", it.published, it.protocol));
        let lost: Vec<String> = ports.filter(|port| without_mesh.contains(port)).collect();
        let name = &service.name;
        (!lost.is_empty()).then(|| {
            format!(
                "service {name}: {} may close, because the agent found no Swarm mesh rule; \
                 `docker service update --force --update-order stop-first {name}` restores a lost rule",
                joined(&lost)
            )
        })
    });
    lines.collect()
}

/// Reads the Swarm's services as the agents will, after a change that is still to come.
pub(super) async fn services(
    manager: &Manager,
    change: impl FnOnce(&mut Observed),
) -> Result<(Observed, DesiredState)> {
    let listed: Value = manager.engine.get("/services").await?;
    let (services, unreadable) = read_list(listed)
        .map_err(|error| anyhow!(error.reason))
        .context("cannot read the Swarm's services")?;
    for service in &unreadable {
        say(&format!(
            "Warning: the ports of service {} are unknown: {}",
            service.name, service.reason
        ));
    }
    let networks =
        read_list(manager.engine.get("/networks").await?).map(|it| it.0).unwrap_or_default();
    let mut observed = Observed { services, networks, ..Observed::default() };
    change(&mut observed);
    let wanted = translate(&observed, &LabelPolicy::default());
    Ok((observed, wanted))
}

/// Returns the restrictions that the agents enforce, and Docker alone does not.
pub(super) fn closures(observed: &Observed, wanted: &DesiredState) -> Vec<String> {
    let misread = wanted.diagnostics.iter().filter(|it| it.diagnostic.shuts_out);
    let mut lines: Vec<String> = misread.map(|it| it.diagnostic.to_string()).collect();
    for service in declared(wanted) {
        let (name, asked) = (&service.name, service.restrictions());
        let swarm = observed.services.iter().find(|swarm| swarm.id == service.id.as_str());
        let mut ports: Vec<String> =
            all_ports(wanted, service).into_iter().map(port_names::of).collect();
        ports.extend(swarm.into_iter().flat_map(port_names::random_host_ports));
        if !asked.allow.is_empty() && !ports.is_empty() {
            let ranges = asked.allow.iter().filter(|_| asked.allow != Restrictions::nobody());
            let lists = asked.allow_lists.iter().map(|name| format!("the allow list {name}"));
            let allowed: Vec<String> = ranges.map(ToString::to_string).chain(lists).collect();
            let clients = if allowed.is_empty() {
                "no client".to_owned()
            } else {
                format!("only {}", joined(&allowed))
            };
            lines.push(format!("service {name}: {clients} can reach {}", joined(&ports)));
            lines.extend(asked.allow_lists.iter().map(|list| {
                format!("service {name}: @{list} allows nobody until it is loaded with `portolan allow --list {list} -f FILE`")
            }));
        }
        if !service.limits.is_none() && !service.ports.is_empty() {
            lines.push(format!("service {name}: clients above its limits are refused"));
        }
        if service.rules.as_ref().is_some_and(|rules| !rules.audit) {
            lines.push(format!("service {name}: calls that its rules do not allow are refused"));
        }
        if asked.requires_client_address {
            lines.push(format!(
                "service {name}: clients whose addresses would be hidden are shut out"
            ));
        }
    }
    lines
}

fn changes_of_swarm(observed: &Observed, wanted: &DesiredState) -> Vec<String> {
    let mut lines = Vec::new();
    for service in declared(wanted) {
        let Some(swarm) = observed.services.iter().find(|it| it.id == service.id.as_str()) else {
            continue;
        };
        let by_docker: BTreeSet<(u16, &str)> = swarm
            .assigned
            .iter()
            .chain(&swarm.ports)
            .filter(|port| port.published > 0)
            .map(|it| (it.published, it.protocol.as_str()))
            .collect();
        let is_dockers = |port: &PublishedPort| {
            by_docker.contains(&(port.published, &port.protocol.to_string()))
        };
        let declared = all_ports(wanted, service)
            .into_iter()
            .map(|port| (port_names::of(port), is_dockers(port)));
        let random = port_names::random_host_ports(swarm).map(|name| (name, true));
        for (port, stays_open) in declared.chain(random) {
            let change = if !stays_open {
                "closes, because only Portolan publishes it"
            } else if !service.allow.is_empty() {
                "opens to all clients, because Docker ignores Portolan's labels"
            } else if service.requires_client_address {
                "opens to clients whose addresses Docker hides"
            } else if !service.limits.is_none() {
                "loses its per-client limits"
            } else {
                continue;
            };
            lines.push(format!("service {}: {port} {change}", service.name));
        }
        if let Some(canary) = &service.canary {
            lines.push(format!(
                "service {}: it stops being a canary of {}",
                service.name, canary.of
            ));
        }
        if service.rules.as_ref().is_some_and(|rules| !rules.audit) {
            lines.push(format!(
                "service {}: its rules are no longer enforced, so all calls are allowed",
                service.name
            ));
        }
    }
    lines
}

/// Returns a service's ports, with all that Docker serves. Its record lists only the first of those.
fn all_ports<'a>(wanted: &'a DesiredState, service: &'a Service) -> BTreeSet<&'a PublishedPort> {
    let served = wanted.services.iter().filter(|desired| desired.service.id == service.id);
    let left_to_docker = served.flat_map(|desired| &desired.left_to_docker);
    service.ports.iter().chain(&service.docker_ports).chain(left_to_docker).collect()
}

fn declared(wanted: &DesiredState) -> impl Iterator<Item = &Service> {
    wanted.services.iter().map(|it| &it.service).chain(&wanted.unserved)
}

fn joined(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn swarm() -> (Observed, DesiredState) {
        let service = |name: &str, port: u16, mode: &str, labels: Value| {
            let ports = json!({"Ports": [{"PublishedPort": port, "TargetPort": 80, "Protocol": "tcp", "PublishMode": mode}]});
            json!({"ID": name, "Spec": {"Name": name, "Labels": labels, "EndpointSpec": ports}, "Endpoint": ports})
        };
        let listed = json!([
            service("db", 5432, "host", json!({"portolan.allow": "127.0.0.1"})),
            service("open", 80, "ingress", json!({"portolan.publish": "81:80"})),
            service("private", 90, "ingress", json!({"portolan.from": "open"})),
            service("right", 8080, "ingress", json!({"portolan.allow": "192.0.2.0/24"})),
            service("typo", 6379, "ingress", json!({"portolan.allow": "office"})),
        ]);
        let observed = Observed { services: read_list(listed).unwrap().0, ..Observed::default() };
        let wanted = translate(&observed, &LabelPolicy::default());
        (observed, wanted)
    }

    #[test]
    fn an_installation_names_the_services_that_it_closes() {
        let (observed, wanted) = swarm();
        let lines = closures(&observed, &wanted);
        assert!(
            lines[0].starts_with("service typo: ") && lines[0].contains("every client"),
            "{lines:?}"
        );
        for line in [
            "service db: only 127.0.0.1/32 can reach 5432:80/tcp",
            "service right: only 192.0.2.0/24 can reach 8080:80/tcp",
            "service private: calls that its rules do not allow are refused",
        ] {
            assert!(lines.contains(&line.to_owned()), "{lines:?}");
        }
    }

    #[test]
    fn a_port_without_a_number_is_named_by_its_target() {
        let ports =
            json!({"Ports": [{"TargetPort": 5432, "Protocol": "tcp", "PublishMode": "host"}]});
        let labels = json!({"portolan.allow": "192.0.2.0/24", "portolan.publish": "80"});
        let spec = json!({"Name": "db", "Labels": labels, "EndpointSpec": ports});
        let listed = json!([{"ID": "db", "Spec": spec, "Endpoint": ports}]);
        let observed = Observed { services: read_list(listed).unwrap().0, ..Observed::default() };
        let wanted = translate(&observed, &LabelPolicy::default());
        assert_eq!(
            closures(&observed, &wanted),
            [
                "service db: only 192.0.2.0/24 can reach a random port for 80/tcp, a random port for 5432/tcp"
            ]
        );
        assert_eq!(
            changes_of_swarm(&observed, &wanted),
            [
                "service db: a random port for 80/tcp closes, because only Portolan publishes it",
                "service db: a random port for 5432/tcp opens to all clients, because Docker ignores Portolan's labels",
            ]
        );
    }

    #[test]
    fn a_removal_names_a_port_whose_rule_docker_has_lost() {
        let row = |(port, carrier)| {
            let row = json!({"port": port, "family": "IPv4", "owner": "service web", "service_id": "w", "carrier": carrier,
                "is_fallback": false, "hides_clients": false, "restrictions": []});
            serde_json::from_value(row).unwrap()
        };
        let rows = [
            ("*:80/tcp", "ebpf"),
            ("*:80/tcp", "swarm_mesh"),
            // Only a label publishes this port, so Docker has never had a rule for it.
            ("*:81/tcp", "ebpf"),
            ("*:90/tcp", "ebpf"),
            ("*:5432/tcp", "docker_nat"),
        ];
        let ports = ports_without_mesh(&rows.map(row), &[&"w".to_owned()].into());
        let lines = lost_rules(&swarm().0, &ports);
        assert!(
            lines.len() == 1 && lines[0].starts_with("service private: *:90/tcp may close"),
            "{lines:?}"
        );
    }

    #[test]
    fn a_removal_names_the_ports_that_open_and_close() {
        let (observed, wanted) = swarm();
        let opens = "opens to all clients, because Docker ignores Portolan's labels";
        assert_eq!(
            changes_of_swarm(&observed, &wanted),
            [
                format!("service db: 5432:80/tcp {opens}"),
                "service open: 81:80/tcp closes, because only Portolan publishes it".to_owned(),
                "service private: its rules are no longer enforced, so all calls are allowed"
                    .to_owned(),
                format!("service right: 8080:80/tcp {opens}"),
                format!("service typo: 6379:80/tcp {opens}"),
            ]
        );
    }

    #[test]
    fn a_removal_does_not_name_the_port_of_a_removed_service() {
        let entrance = |(name, port): (&str, &str)| -> EntranceRow {
            let row = json!({
                "port": port, "family": "IPv4", "owner": format!("service {name}"), "service_id": name,
                "carrier": "relay", "is_fallback": false, "hides_clients": false, "restrictions": [],
            });
            serde_json::from_value(row).unwrap()
        };
        let entrances = [("web", "*:80/tcp"), ("removed", "*:81/tcp")].map(entrance);
        let web = json!({
            "id": "web", "name": "web", "endpoint_mode": "vip", "vips": [], "ports": [], "ipv6": false,
            "healthy": 1, "tasks": 1, "spec_version": 1, "problems": [],
        });
        let services: [ServiceRow; 1] = [serde_json::from_value(web).unwrap()];

        let changes = node_changes(Some(&[]), &entrances, &services, true);
        assert_eq!(
            changes.lines,
            ["service web: *:80/tcp closes, because only Portolan publishes it"]
        );
    }
}
