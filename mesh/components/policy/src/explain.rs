//! The verdict of the rules on a call.

use std::{collections::BTreeSet, net::IpAddr};

use portolan_api::CallVerdict;
use portolan_model::{
    Capability, Directory, NodeId, Peer, Ports, Protocol, Rule, Side, Snapshot, Workload,
    is_internet,
};

/// Judges the calls of a caller to `DESTINATION:PORT`. Each is a name, or an address outside.
///
/// # Errors
/// Returns what is wrong with the words, and the remedy.
pub fn verdicts(snapshot: &Snapshot, from: &str, to: &str) -> Result<Vec<CallVerdict>, String> {
    let parse = |text: &str| text.parse::<Rule>().map_err(|error| format!("'{text}': {error}"));
    let (from, Rule { peer: to, ports }) = (parse(from)?.peer, parse(to)?);
    if ports.first != ports.last {
        return Err("the destination needs one port; write it as in db:5432".to_owned());
    }
    let directory = Directory::of(snapshot);
    let mut all = Vec::new();
    for caller in ends(&directory, None, &from)? {
        let project = caller.workload().and_then(|it| it.project.as_deref());
        for destination in ends(&directory, project, &to)? {
            let verdict = verdict(snapshot, &directory, [&caller, &destination], ports);
            if !all.contains(&verdict) {
                all.push(verdict);
            }
        }
    }
    Ok(all)
}

fn verdict(
    snapshot: &Snapshot,
    directory: &Directory,
    [from, to]: [&End; 2],
    ports: Ports,
) -> CallVerdict {
    let port = (ports.protocol.unwrap_or(Protocol::Tcp), ports.first);
    let (mut allowed, mut reasons) = (true, Vec::new());
    for (own, side, other) in [(from, Side::To, to), (to, Side::From, from)] {
        let Some(owner) = own.workload() else { continue };
        let (name, key) = (owner.name(), side.key());
        let rules = owner.rules.as_ref().and_then(|it| it.of(side));
        let judged = match other {
            End::Workload(other) => directory.judge((owner, side), other, port),
            End::Outside(peer) => rules.clone().map(|all| {
                all.into_iter().find(|rule| rule.ports.contains(port) && covers(&rule.peer, peer))
            }),
        };
        let service = owner.service.as_ref().and_then(|id| snapshot.services.get(id));
        let mut published =
            service.iter().flat_map(|it| it.service.ports.iter().chain(&it.service.docker_ports));
        let is_free = other.workload().is_none()
            && if side == Side::To {
                port.1 == 53
            } else {
                published.any(|it| Ports::targets_of(it).contains(port))
            };
        reasons.push(match judged {
            None => format!("{name} has no `{key}`"),
            Some(Some(rule)) => format!("`{key}` of {name} has {rule}"),
            Some(None) if is_free => {
                format!("`{key}` of {name} leaves DNS and published ports open")
            }
            Some(None) => {
                let listed: Vec<String> = rules.iter().flatten().map(ToString::to_string).collect();
                let listed = if listed.is_empty() {
                    "nothing".into()
                } else {
                    format!("only {}", listed.join(", "))
                };
                let audits = owner.rules.as_ref().is_some_and(|it| it.audit);
                let is_open =
                    owner.has_own_kernel || owner.node().is_some_and(|it| !enforces(snapshot, it));
                allowed &= audits || is_open;
                let but = match (audits, is_open) {
                    (_, true) => ", but is not enforced",
                    (true, _) => ", but `policy` is audit",
                    _ => "",
                };
                format!("`{key}` of {name} allows {listed}{but}")
            }
        });
    }
    CallVerdict {
        from: from.name(),
        to: to.name(),
        port: format!("{}/{}", port.1, port.0),
        allowed,
        reasons,
    }
}

fn enforces(snapshot: &Snapshot, node: NodeId) -> bool {
    snapshot.node(&node).is_none_or(|node| node.has(Capability::Rules))
}

enum End<'a> {
    Workload(&'a Workload),
    Outside(Peer),
}

impl End<'_> {
    const fn workload(&self) -> Option<&Workload> {
        if let Self::Workload(workload) = self { Some(workload) } else { None }
    }

    fn name(&self) -> String {
        match self {
            Self::Workload(workload) => workload.name().to_owned(),
            Self::Outside(peer) => Rule { peer: peer.clone(), ports: Ports::ALL }.to_string(),
        }
    }
}

/// Returns the tasks and containers that a word means, or else their services. The project's name may be left out.
fn ends<'a>(
    directory: &'a Directory,
    project: Option<&str>,
    peer: &Peer,
) -> Result<Vec<End<'a>>, String> {
    let has =
        |workload: &&Workload, ip: IpAddr| workload.addresses.iter().any(|(_, own)| *own == ip);
    let mut found = match peer {
        Peer::Name(name) => directory.named(project, name),
        Peer::Range(range) => {
            directory.workloads().iter().filter(|it| has(it, range.ip())).collect()
        }
        Peer::Internet => Vec::new(),
    };
    if found.is_empty() {
        let Peer::Name(name) = peer else { return Ok(vec![End::Outside(peer.clone())]) };
        let projects: BTreeSet<_> =
            directory.workloads().iter().filter_map(|it| it.project.as_deref()).collect();
        found = projects.into_iter().flat_map(|it| directory.named(Some(it), name)).collect();
        if found.is_empty() {
            return Err(format!(
                "no service or container is named {name}; `portolan map` shows the names"
            ));
        }
    }
    let running: BTreeSet<&str> =
        found.iter().filter(|it| it.place.is_some()).map(|it| it.name()).collect();
    found.retain(|it| it.place.is_some() || !running.contains(it.name()));
    // Tasks differ only in their rules, in their nodes and in their addresses.
    found.truncate(100);
    Ok(found.into_iter().map(End::Workload).collect())
}

/// Returns true if a rule means all addresses of an end outside.
fn covers(rule: &Peer, end: &Peer) -> bool {
    match (rule, end) {
        (Peer::Range(all), Peer::Range(some)) => {
            all.contains(some.ip()) && all.prefix() <= some.prefix()
        }
        (Peer::Range(all), Peer::Internet) => all.prefix() == 0,
        (Peer::Internet, Peer::Range(some)) => is_internet(some.ip()),
        (Peer::Internet, Peer::Internet) => true,
        _ => false,
    }
}
