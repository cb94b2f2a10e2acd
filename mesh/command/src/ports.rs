//! Formats the answer of `portolan verify --ports`.

use std::{collections::BTreeMap, fmt::Write as _, net::IpAddr};

use portolan_api::{NodePorts, TestedPort};

use crate::{
    failure::Failure,
    table::{Table, count, shorten},
};

/// The highest number of ranges of ports, and of services, in a row.
const LISTED: usize = 3;

/// Shows one row for the ports of an address that have the same result, and those that fail first.
pub fn table(nodes: &[NodePorts]) -> String {
    type Key<'a> = (bool, &'a str, IpAddr, Option<&'a str>, &'a str, &'a str);
    let mut rows: BTreeMap<Key<'_>, Vec<&TestedPort>> = BTreeMap::new();
    for (node, port) in ports(nodes) {
        let failures = port.failures.iter().map(|it| (false, &*it.step, &*it.observed));
        for (works, step, seen) in
            failures.chain(port.failures.is_empty().then_some((true, "", "")))
        {
            let key = (works, node, port.address.ip(), port.client.as_deref(), step, seen);
            rows.entry(key).or_default().push(port);
        }
    }
    let mut text = String::new();
    if !rows.is_empty() {
        let mut table =
            Table::new(["NODE", "ADDRESS", "TCP PORTS", "SERVICES", "CLIENT", "RESULT"]);
        for ((works, node, address, client, step, seen), ports) in rows {
            let mut services: Vec<&str> = ports.iter().map(|port| &*port.service).collect();
            services.sort_unstable();
            services.dedup();
            table.row([
                node.to_owned(),
                address.to_string(),
                shorten(&ranges(ports.iter().map(|port| port.address.port())), LISTED),
                shorten(&services, LISTED),
                client.unwrap_or("itself").to_owned(),
                if works { "ok".to_owned() } else { format!("fails at step {step}: {seen}") },
            ]);
        }
        text = table.render();
    } else if nodes.iter().all(|node| node.untested.is_none()) {
        text.push_str("No published TCP port has a task\n");
    }
    for it in nodes.iter().flat_map(|node| &node.untested_ports) {
        let _ = writeln!(
            text,
            "{}: {} of {}: {}",
            if it.fails { "Fails" } else { "Not tested" },
            it.port,
            it.service,
            it.reason
        );
    }
    for reason in nodes.iter().filter_map(|node| node.untested.as_ref()) {
        let _ = writeln!(text, "Not tested: {reason}");
    }
    text
}

/// Fails if a port fails, or if a node has not tested its ports.
pub fn all_work(nodes: &[NodePorts]) -> Result<(), Failure> {
    let failed = ports(nodes).filter(|(_, port)| !port.failures.is_empty()).count();
    let untested = nodes.iter().filter(|node| node.untested.is_some()).count();
    let dead = nodes.iter().flat_map(|node| &node.untested_ports).filter(|it| it.fails).count();
    let lines = [
        (dead > 0).then(|| {
            format!(
                "no healthy task for {}; `portolan explain SERVICE` shows why",
                count(dead, "port")
            )
        }),
        (failed > 0).then(|| {
            let all = count(ports(nodes).count(), "test");
            format!("{failed} of {all} failed; docs/troubleshooting.md explains the steps")
        }),
        (untested > 0).then(|| format!("no answer from {}", count(untested, "node"))),
    ];
    let lines: Vec<String> = lines.into_iter().flatten().collect();
    if lines.is_empty() { Ok(()) } else { Err(Failure::Failed(lines)) }
}

fn ports(nodes: &[NodePorts]) -> impl Iterator<Item = (&str, &TestedPort)> {
    nodes.iter().flat_map(|node| node.ports.iter().map(|port| (&*node.node, port)))
}

/// Joins ascending ports, as in `80` and `8000-8199`.
fn ranges(ports: impl Iterator<Item = u16>) -> Vec<String> {
    let ports: Vec<u16> = ports.collect();
    let runs = ports.chunk_by(|a, b| a.checked_add(1) == Some(*b));
    let texts = runs.filter_map(|run| match run {
        [first, .., last] => Some(format!("{first}-{last}")),
        _ => run.first().map(u16::to_string),
    });
    texts.collect()
}
