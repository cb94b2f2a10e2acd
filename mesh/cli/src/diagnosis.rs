//! Formats the answers of the diagnostic commands.

use std::fmt::Write as _;

use portolan_api::{Arrived, Check, ExplainedService, Explanation, PeerRow, TraceFrontend};
use portolan_command::{
    failure::Failure,
    table::{Paint, Table, count, shorten},
};

use crate::{bans, entrances, folded, status};

/// The highest number of ports for each client, and of differences for each check, to show.
const SHOWN: usize = 15;

pub(crate) fn explanation(what: &str, explanation: &Explanation) -> String {
    let paint = Paint::for_stdout();
    let mut text = String::new();
    for explained in &explanation.services {
        service(&mut text, explained, paint);
    }
    for part in &explanation.parts {
        let name = if part.first == part.last {
            part.first.to_string()
        } else {
            format!("{}-{}", part.first, part.last)
        };
        let told = match &part.client {
            Some(client) => self::explanation(
                &name,
                &Explanation { client: Some(client.clone()), ..Explanation::default() },
            ),
            None => format!("{name} has more subranges; specify a smaller range\n"),
        };
        text += &told;
    }
    if let Some(client) = &explanation.client {
        let not_enforced = client.not_enforced.iter().take(SHOWN);
        if !client.bans.is_empty() {
            let scope = match client.not_enforced.len() {
                0 => "banned from all published ports on every node with a running agent",
                _ => "banned, but may still get in on this node",
            };
            let _ = writeln!(text, "client {what} is {scope}");
            for line in not_enforced {
                let _ = writeln!(text, "  {line}");
            }
            return format!("{text}\n{}", bans::table(&client.bans));
        }
        let verb = if client.uncertain.is_empty() { "can" } else { "may" };
        let open = count(client.open, "published port");
        let _ = writeln!(text, "client {what} {verb} reach {open} on this node");
        let limited = client.limited.iter().take(SHOWN);
        for line in client.uncertain.iter().take(SHOWN).chain(limited).chain(not_enforced) {
            let _ = writeln!(text, "  {line}");
        }
        for portolan_api::AllowedBy { list, entry, ports } in &client.allowed_by {
            let entry = entry
                .map(|entry| format!("{} in ", portolan_api::range_text(entry)))
                .unwrap_or_default();
            let _ = writeln!(
                text,
                "  {}: allowed by {entry}the allow list {list}",
                shorten(ports, SHOWN)
            );
        }
        for (ports, way) in [
            (&client.by_gate, "through the firewall and the gate; tasks see its address"),
            (&client.hidden, "through the relay or Docker; tasks do not see its address"),
        ] {
            if !ports.is_empty() {
                let _ = writeln!(text, "  {} {way}", shorten(ports, SHOWN));
            }
        }
        status::problems(&mut text, &client.closed, paint);
    }
    text
}

/// Fails if the explanation is empty: no service, port or client matches.
pub(crate) fn found(what: &str, explanation: &Explanation) -> Result<(), Failure> {
    if !explanation.services.is_empty()
        || explanation.client.is_some()
        || !explanation.parts.is_empty()
    {
        return Ok(());
    }
    let near = match explanation.near.as_slice() {
        [] => "`portolan services` lists the services and their ports".to_owned(),
        near => format!("similar: {}", near.join(", ")),
    };
    let hint = if what.parse::<TraceFrontend>().is_ok() {
        " (this command does not search the ports of `docker run -p`)"
    } else {
        ""
    };
    Err(Failure::failed(format!("no such service or published port: {what}{hint}; {near}")))
}

fn service(text: &mut String, explained: &ExplainedService, paint: Paint) {
    let row = &explained.service;
    let has_docker_ports = explained.nodes.iter().any(|node| !node.entrances.is_empty());
    let ports = match row.ports.as_slice() {
        [] if has_docker_ports => "ports only through Docker".to_owned(),
        [] => "no ports".to_owned(),
        ports => shorten(ports, 3),
    };
    let _ = writeln!(text, "{}", paint.title(&format!("service {} publishes {ports}", row.name)));
    if !explained.tasks.is_empty() {
        let _ = write!(text, "\n{}", folded::tasks(&explained.tasks));
    }
    if !row.ports.is_empty() || explained.nodes.iter().any(|node| !node.ports.is_empty()) {
        let _ = write!(text, "\n{}", folded::ports(&explained.nodes, !row.ports.is_empty()));
    }
    sides(text, explained);
    entrances::restrictions(text, &explained.nodes);
    if !explained.is_off_overlay || !explained.rules.is_empty() {
        text.push('\n');
    }
    if !explained.is_off_overlay {
        let way = if explained.encrypted { "encrypted with WireGuard" } else { "not encrypted" };
        let _ = writeln!(text, "Its traffic on Portolan's overlay is {way}");
    }
    for rules in &explained.rules {
        let [from, to] = [&rules.from, &rules.to].map(|list| match list.as_deref() {
            None => "anybody".to_owned(),
            Some([]) => "nobody".to_owned(),
            Some(all) => all.join(", "),
        });
        let audit =
            if rules.audit { "; `policy` is audit, so other calls are only counted" } else { "" };
        let _ = writeln!(text, "Its rules allow calls from {from} and to {to}{audit}");
    }
    for address in &explained.addresses {
        let holders = if address.holders.is_empty() {
            "no node".to_owned()
        } else {
            shorten(&address.holders, 3)
        };
        let delay =
            address.delay.as_ref().map(|delay| format!("; {}", delay.text)).unwrap_or_default();
        let _ = writeln!(text, "Its floating address {} is on {holders}{delay}", address.address);
    }
    for note in &explained.notes {
        let _ = writeln!(text, "\nNote: {note}");
    }
    // No node has looked at a service that Portolan does not monitor.
    if !explained.nodes.is_empty() {
        status::problems(text, &by_problem(explained), paint);
    }
}

/// Adds a table of a service and its canaries, with the sums of all nodes.
fn sides(text: &mut String, explained: &ExplainedService) {
    if explained.sides.is_empty() {
        return;
    }
    let mut table = Table::new(["SERVICE", "SHARE", "HEALTHY TASKS", "CONNECTIONS", "FAILED"]);
    for side in &explained.sides {
        let counted = explained.nodes.iter().flat_map(|node| &node.sides);
        let counted = counted.filter(|it| it.service == side.service);
        table.row([
            side.service.clone(),
            format!("{}%", side.share),
            side.healthy.to_string(),
            counted.clone().map(|it| it.connections).sum::<u64>().to_string(),
            counted.map(|it| it.failed).sum::<u64>().to_string(),
        ]);
    }
    let _ = write!(text, "\n{}", table.render());
    text.push_str(
        "Calls by name on Docker's networks are not counted here; `portolan map` shows them\n",
    );
}

/// Lists each problem once, with the nodes that have it, and then those of the service's floating addresses.
fn by_problem(explained: &ExplainedService) -> Vec<String> {
    let mut problems: Vec<(&str, Vec<&str>)> = Vec::new();
    for node in &explained.nodes {
        for problem in &node.problems {
            match problems.iter_mut().find(|(known, _)| known == problem) {
                Some((_, nodes)) => nodes.push(&node.node),
                None => problems.push((problem, vec![&node.node])),
            }
        }
    }
    let all = explained.nodes.len();
    let named = problems.into_iter().map(|(problem, nodes)| {
        if nodes.len() == all {
            problem.to_owned()
        } else {
            format!("{}: {problem}", shorten(&nodes, 3))
        }
    });
    let of_addresses = explained.addresses.iter().flat_map(|row| {
        row.problems.iter().map(|problem| format!("address {}: {problem}", row.address))
    });
    named.chain(of_addresses).collect()
}

/// Shows one line for each check, followed by the differences.
pub(crate) fn checks(checks: &[Check]) -> String {
    let paint = Paint::for_stdout();
    let mut text = String::new();
    for check in checks {
        let result = match check.differences.len() {
            0 => paint.good("agree"),
            _ => paint.bad("differ"),
        };
        let _ = writeln!(text, "{:<25}{result}", check.name);
        for difference in check.differences.iter().take(SHOWN) {
            let _ = writeln!(text, "  {difference}");
        }
        if check.differences.len() > SHOWN {
            let _ = writeln!(text, "  and {} more", check.differences.len() - SHOWN);
        }
    }
    text
}

/// Fails if a check found differences.
pub(crate) fn agree(checks: &[Check]) -> Result<(), Failure> {
    let differ = checks.iter().filter(|check| !check.differences.is_empty());
    let lines: Vec<_> =
        differ.map(|check| format!("{} differ; {}", check.name, check.remedy)).collect();
    if lines.is_empty() { Ok(()) } else { Err(Failure::Failed(lines)) }
}

pub(crate) fn peers(rows: &[PeerRow]) -> String {
    if rows.is_empty() {
        return "There are no other nodes\n".to_owned();
    }
    let mut table = Table::new([
        "NODE",
        "ADDRESS",
        "DELAY",
        "GOSSIP TCP",
        "GOSSIP UDP",
        "OVERLAY",
        "FULL SIZE",
        "WIREGUARD",
    ]);
    for row in rows {
        let way = |arrives: fn(Arrived) -> bool| match (arrives(row.from), row.to.map(arrives)) {
            (true, Some(true)) => "ok",
            (false, Some(true)) => "inbound lost",
            (true, Some(false)) => "outbound lost",
            (false, Some(false)) => "lost",
            (_, None) => "unknown",
        };
        table.row([
            row.node.clone(),
            row.address.clone(),
            row.delay_ms.map(|delay| format!("{delay:.1} ms")).unwrap_or_default(),
            if row.delay_ms.is_some() { "ok" } else { "lost" }.to_owned(),
            way(|arrived| arrived.gossip).to_owned(),
            way(|arrived| arrived.overlay).to_owned(),
            way(|arrived| arrived.full_size).to_owned(),
            row.tunnel.map_or("off".to_owned(), |endpoint| endpoint.to_string()),
        ]);
    }
    let mut text = table.sorted().render();
    let problems: Vec<_> = rows.iter().flat_map(|row| row.problems.iter().cloned()).collect();
    status::problems(&mut text, &problems, Paint::for_stdout());
    text
}

/// Fails if packets get lost.
pub(crate) fn reached(rows: &[PeerRow]) -> Result<(), Failure> {
    let troubled = rows.iter().filter(|row| !row.problems.is_empty()).count();
    if troubled == 0 {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "packets are being lost between this node and {troubled} of {} other nodes",
        rows.len()
    )))
}
