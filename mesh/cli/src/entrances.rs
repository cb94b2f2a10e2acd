//! Formats the restrictions at each entrance of a service.

use std::{collections::BTreeMap, fmt::Write as _};

use portolan_api::{EntranceRow, NodeService};
use portolan_command::table::{Table, natural_key};

use crate::folded::names;

const MAX_ROWS: usize = 24;

/// Adds a table of a restricted service's entrances. Nodes with equal rows share one.
pub(crate) fn restrictions(text: &mut String, nodes: &[NodeService]) {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for node in nodes {
        for row in &node.entrances {
            let key = (natural_key(&row.port), &row.family, row.is_fallback, cells(row));
            groups.entry(key).or_default().push(&node.node);
        }
    }
    if groups.is_empty() {
        return;
    }
    let mut table =
        Table::new(["NODE", "PORT", "CLIENTS", "CARRIED BY", "ENFORCED", "NOT ENFORCED"]);
    let more = groups.len().saturating_sub(MAX_ROWS);
    for ((_, family, _, [port, carrier, enforced, others]), nodes) in
        groups.into_iter().take(MAX_ROWS)
    {
        table.row([names(nodes), port, family.clone(), carrier, enforced, others]);
    }
    let _ = write!(text, "\n{}", table.render());
    if more > 0 {
        let _ = writeln!(text, "and {more} more: portolan explain PORT");
    }
    let silent: Vec<&str> =
        nodes.iter().filter(|it| it.is_silent).map(|it| it.node.as_str()).collect();
    if !silent.is_empty() {
        let _ = writeln!(
            text,
            "{} did not answer, and may be serving these ports with outdated restrictions",
            names(silent)
        );
    }
}

/// Returns the port, the carrier, the restrictions that hold, and the others.
fn cells(row: &EntranceRow) -> [String; 4] {
    let carrier = match row.carrier.as_str() {
        "ebpf" => "fast path",
        "swarm_mesh" => "Swarm's mesh",
        "docker_nat" => "Docker's NAT",
        "docker_proxy" => "docker-proxy",
        "docker_route" => "direct route",
        other => other,
    };
    let [enforced, others] = [true, false].map(|is_enforced| {
        let all = row.restrictions.iter().filter(|it| it.enforced_by.is_some() == is_enforced);
        all.map(|it| it.name.as_str()).collect::<Vec<_>>()
    });
    let note = if row.hides_clients && enforced.contains(&"client_address") {
        " (closed)"
    } else if row.is_fallback {
        " (fallback)"
    } else {
        ""
    };
    [row.port.clone(), format!("{carrier}{note}"), enforced.join(", "), others.join(", ")]
}
