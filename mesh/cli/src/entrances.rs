//! Formats the entrances that hide clients, and the restrictions at each entrance of a service.

use std::{collections::BTreeMap, fmt::Write as _};

use portolan_api::{EntranceRow, HiddenClients, NodeService, Status};
use portolan_command::table::{Paint, Table, natural_key, shorten};

use crate::folded::names;

/// The most ports in a line, and the most rows of a table.
const SHOWN: usize = 8;
const MAX_ROWS: usize = 24;

pub(crate) fn hidden_clients(text: &mut String, status: &Status, paint: Paint) {
    let sections = [
        ((false, false), "Tasks do not see the addresses of all clients"),
        (
            (false, true),
            "Clients are shut out, because `client_address: required` forbids hiding them",
        ),
        (
            (true, false),
            "While the fast path is down, as after a boot, clients' addresses are hidden",
        ),
    ];
    for (kind, title) in sections {
        let is_of_kind = |it: &&HiddenClients| (it.is_fallback, it.is_closed) == kind;
        let mut groups = status.hidden_clients.iter().filter(is_of_kind).peekable();
        if groups.peek().is_some() {
            let _ = writeln!(text, "\n{}", paint.title(title));
        }
        for group in groups {
            let _ = writeln!(text, "  at {}: {}", shorten(&group.ports, SHOWN), group.reason);
        }
    }
}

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
}

/// Returns the port, the carrier, the restrictions that hold, and the others.
fn cells(row: &EntranceRow) -> [String; 4] {
    let carrier = match row.carrier.as_str() {
        "ebpf" => "fast path",
        "swarm_mesh" => "Swarm's mesh",
        "docker_nat" => "Docker's NAT",
        "docker_proxy" => "docker-proxy",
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
