//! Formats the status of a node.

use std::{collections::BTreeMap, fmt::Write as _};

use portolan_api::{DockerRow, PortRow, Status, Traffic};
use portolan_command::table::{Paint, Table, count, duration, shorten};

use crate::{encryption, hidden_clients};

/// The highest number of ports and of problems to show. Further ones are only counted.
const SHOWN: usize = 15;
/// The highest number of ports or services that are named in one line.
const NAMES_IN_LINE: usize = 4;

pub(crate) fn screen(status: &Status, paint: Paint) -> String {
    let mut text = String::new();
    let mut line = |label: &str, value: String| {
        let _ = writeln!(text, "{}{value}", paint.title(&format!("{label:<12}")));
    };
    let state = match status.state.as_str() {
        "up" => paint.good("up"),
        other => paint.bad(other),
    };
    line(
        "Node",
        format!(
            "{} at {}{}, {state} for {}, version {}",
            status.node,
            status.advertise,
            status.public_address.map(|public| format!(" behind {public}")).unwrap_or_default(),
            duration(status.uptime_s),
            status.version
        ),
    );
    line("Ready", ready(status, paint));
    let members: Vec<_> = status
        .members
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(state, count)| {
            let shown = format!("{count} {state}");
            if state == "alive" || state == "left" { shown } else { paint.bad(&shown) }
        })
        .collect();
    line("Members", members.join(", "));
    let docker = if status.docker_encryption { ", with Docker's networks" } else { "" };
    line(
        "Encryption",
        format!("overlay {}{docker}; gossip {}", status.overlay_encryption, status.encryption),
    );
    line("Table", status.table_hash.clone());
    let counts = status.counts;
    line(
        "Cluster",
        format!(
            "{}, {}, {}, {}",
            count(counts.nodes, "node"),
            count(counts.networks, "network"),
            count(counts.services, "service"),
            count(counts.tasks, "task")
        ),
    );
    if let Some(docker) = &status.docker {
        line("Docker", self::docker(docker, paint));
    }
    line("Overlay", format!("MTU {}", status.overlay_mtu));
    for plane in &status.planes {
        let serves = if plane.serving {
            paint.good(&format!("serves {}", count(plane.frontends, "port")))
        } else {
            "not serving".to_owned()
        };
        let reason =
            if plane.reason.is_empty() { String::new() } else { format!(": {}", plane.reason) };
        let name = if plane.plane == "relay" { "Relay" } else { "Fast path" };
        line(name, format!("{serves}{reason}"));
    }
    if let Some(Traffic { open, period_s, new, failed }) = status.traffic {
        let is_partial = status.ports.iter().any(|port| port.plane == "docker");
        let caveat = if is_partial { ", excluding ports that Docker serves" } else { "" };
        let [new, failed] = [(new, "new connection"), (failed, "failure")]
            .map(|(number, noun)| count(usize::try_from(number).unwrap_or(usize::MAX), noun));
        line(
            "Traffic",
            format!("{new} and {failed} in the last {period_s} s, {open} open{caveat}"),
        );
    }
    ports(&mut text, &status.ports, paint);
    hidden_clients::sections(&mut text, status, paint);
    encryption::unencrypted(&mut text, &status.unencrypted, paint);
    open_on_ingress(&mut text, &status.open_on_ingress, paint);
    findings(&mut text, status, paint);
    text
}

fn ready(status: &Status, paint: Paint) -> String {
    let reasons = status.not_ready.clone().unwrap_or_else(|| status.waiting_for.clone());
    match reasons.as_slice() {
        [] => paint.good("yes"),
        _ if status.is_starting => {
            paint.bad(&format!("no, waiting for {}", status.waiting_for.join(", ")))
        }
        [only] => paint.bad(&format!("no, {only}")),
        [first, more @ ..] => paint.bad(&format!("no, {first} (and {} more)", more.len())),
    }
}

fn docker(docker: &DockerRow, paint: Paint) -> String {
    let socket = docker.socket.display();
    let version = match docker.version.as_str() {
        "" => String::new(),
        version => format!(" {version}"),
    };
    let swarm = match docker.swarm.as_str() {
        "" => String::new(),
        part => format!(", {part} of a Swarm"),
    };
    let engine = format!("engine{version} at {socket}{swarm}");
    match docker.state.as_str() {
        "up" => format!("{engine}, {}", paint.good("up")),
        "absent" => "none".to_owned(),
        "connecting" => format!("{engine}, connecting"),
        state => format!("{engine}, {}: {}", paint.bad(state), docker.reason),
    }
}

fn ports(text: &mut String, ports: &[PortRow], paint: Paint) {
    if ports.is_empty() {
        let _ = writeln!(text, "\n{}", paint.title("No ports are published here"));
        return;
    }
    // Show ports with problems first, so that they are not cut off.
    let (mut shown, served): (Vec<_>, Vec<_>) =
        ports.iter().partition(|port| port.problem.is_some());
    shown.extend(served);
    shown.truncate(SHOWN);
    let mut table = Table::new(["PORT", "SERVICE", "TASKS", "DRAINING", "SERVED BY", "PROBLEM"]);
    for port in &shown {
        table.row([
            port.frontend.clone(),
            port.service.clone(),
            port.active.to_string(),
            port.draining.to_string(),
            if is_served(port) { port.plane.clone() } else { NOT_SERVED.to_owned() },
            port.problem.clone().unwrap_or_default(),
        ]);
    }
    let _ = write!(text, "\n{}", table.render());
    if ports.len() > SHOWN {
        let _ = writeln!(text, "and {} more: portolan services", ports.len() - SHOWN);
    }
    plane_reasons(text, &shown);
}

/// What the column `SERVED BY` says about a port that clients cannot reach.
pub(crate) const NOT_SERVED: &str = "not served";

/// Returns false if the relay fails to serve a port. The agent names the relay as its plane even then.
pub(crate) fn is_served(port: &PortRow) -> bool {
    port.plane != "relay" || port.problem.is_none()
}

/// Lists the reasons for the ports' planes, each once. In a cell, one of them would make all rows too wide for a terminal.
fn plane_reasons(text: &mut String, ports: &[&PortRow]) {
    let mut by_reason = BTreeMap::<String, Vec<&str>>::new();
    for port in ports {
        if port.plane_reason.is_some() || port.ipv6_reason.is_some() {
            by_reason.entry(plane(port)).or_default().push(&port.frontend);
        }
    }
    for (reason, frontends) in by_reason {
        let _ = writeln!(text, "\nAt {}\n  {reason}", shorten(&frontends, NAMES_IN_LINE));
    }
}

/// Formats the plane of a port, with the reason if another plane could be expected.
pub(crate) fn plane(port: &PortRow) -> String {
    match (&port.plane_reason, &port.ipv6_reason) {
        (Some(reason), _) => format!("{}: {reason}", port.plane),
        (None, Some(reason)) => format!("{}, but the relay serves IPv6: {reason}", port.plane),
        (None, None) => port.plane.clone(),
    }
}

fn open_on_ingress(text: &mut String, services: &[String], paint: Paint) {
    if services.is_empty() {
        return;
    }
    let names: Vec<&str> = services.iter().map(String::as_str).collect();
    let _ = writeln!(
        text,
        "\n{}\n  {}\n  To isolate them, set ingress_calls to deny on all nodes",
        paint.title("These services can call each other over the ingress network"),
        shorten(&names, NAMES_IN_LINE)
    );
}

pub(crate) fn problems(text: &mut String, problems: &[String], paint: Paint) {
    if problems.is_empty() {
        let _ = writeln!(text, "\n{}", paint.good("No problems"));
        return;
    }
    let _ = writeln!(text, "\n{}", paint.bad(&count(problems.len(), "problem")));
    list(text, problems);
}

/// Lists the errors, then the warnings. A bare "No problems" means that there are neither.
fn findings(text: &mut String, status: &Status, paint: Paint) {
    let warnings = status.findings.iter().filter(|problem| !problem.is_error());
    let warnings: Vec<String> = warnings.map(ToString::to_string).collect();
    if warnings.is_empty() {
        problems(text, &status.problems, paint);
        return;
    }

    let mut title = count(warnings.len(), "warning");
    if status.problems.is_empty() {
        title = format!("No problems apart from {title}");
    } else {
        problems(text, &status.problems, paint);
    }
    let _ = writeln!(text, "\n{}", paint.title(&title));
    list(text, &warnings);
}

fn list(text: &mut String, problems: &[String]) {
    for problem in problems.iter().take(SHOWN) {
        let _ = writeln!(text, "  {problem}");
    }
    if problems.len() > SHOWN {
        let _ =
            writeln!(text, "  and {} more: portolan status --format json", problems.len() - SHOWN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use portolan_api::{Code, Counts, PlaneRow, Problem, Severity};

    #[test]
    fn the_screen_shows_what_is_wrong_first() {
        let port = |number: u16, problem: Option<&str>| PortRow {
            frontend: format!("*:{number}/tcp"),
            service: "web".into(),
            active: 2,
            draining: 0,
            plane: "relay".into(),
            plane_reason: Some("PROXY protocol".into()),
            ipv6: Some("relay".into()),
            ipv6_reason: None,
            hidden: None,
            problem: problem.map(Into::into),
        };
        let mut ports: Vec<_> = (1000..1020).map(|number| port(number, None)).collect();
        ports.push(port(80, Some("held by another process")));
        let status = Status {
            node: "n1".into(),
            advertise: [10, 0, 0, 1].into(),
            version: "0.1.0".into(),
            state: "up".into(),
            uptime_s: 5,
            traffic: Some(Traffic { open: 3, period_s: 60, new: 120, failed: 2 }),
            waiting_for: vec![],
            hidden_clients: vec![],
            open_on_ingress: vec!["blog".into(), "shop".into()],
            is_starting: false,
            served_elsewhere: vec![],
            not_ready: Some(vec![]),
            members: vec![("alive".into(), 2), ("suspect".into(), 1), ("down".into(), 0)],
            encryption: "key 0a1b2c3d".into(),
            overlay_encryption: "on".into(),
            docker_encryption: false,
            unencrypted: vec![],
            public_address: None,
            table_hash: "ff00".into(),
            planes: vec![PlaneRow {
                plane: "relay".into(),
                serving: true,
                loading: false,
                reason: "chosen".into(),
                frontends: 21,
            }],
            pins: ["v1/flows", "v1/from_mesh-3"].map(Into::into).into(),
            docker: None,
            overlay_mtu: 1450,
            ports,
            counts: Counts { nodes: 3, networks: 1, services: 1, tasks: 2 },
            problems: vec!["port 80/tcp is held".into()],
            findings: vec![
                Problem::of_node(Code::PortNotServed, "port 80/tcp is held"),
                Problem {
                    severity: Severity::Warning,
                    ..Problem::of_node(Code::TaskFailed, "odd")
                },
            ],
        };
        let screen = screen(&status, Paint::never());
        let lines: Vec<_> = screen.lines().collect();
        assert_eq!(lines[0], "Node        n1 at 10.0.0.1, up for 5 s, version 0.1.0");
        assert!(lines.contains(&"Members     2 alive, 1 suspect"), "{screen}");
        assert!(lines.contains(&"Cluster     3 nodes, 1 network, 1 service, 2 tasks"), "{screen}");
        assert!(lines.contains(&"Relay       serves 21 ports: chosen"), "{screen}");
        assert!(
            lines.contains(
                &"Traffic     120 new connections and 2 failures in the last 60 s, 3 open"
            ),
            "{screen}"
        );
        let header = lines.iter().position(|line| line.starts_with("PORT")).unwrap();
        assert!(lines[header + 1].starts_with("*:80/tcp"), "{screen}");
        let is_served = |row: usize| !lines[header + row].contains(NOT_SERVED);
        assert_eq!([is_served(1), is_served(2)], [false, true], "{screen}");
        assert!(lines.iter().all(|line| line.len() <= 80), "{screen}");
        assert_eq!(screen.matches("relay: PROXY protocol").count(), 1, "{screen}");
        assert!(screen.contains("over the ingress network\n  blog, shop\n"), "{screen}");
        assert!(lines.contains(&"and 6 more: portolan services"), "{screen}");
        let end = "\n1 problem\n  port 80/tcp is held\n\n1 warning\n  odd\n";
        assert!(screen.ends_with(end), "{screen}");

        let screen = super::screen(&Status { problems: vec![], ..status }, Paint::never());
        assert!(screen.ends_with("nodes\n\nNo problems apart from 1 warning\n  odd\n"), "{screen}");
    }
}
