//! The floating addresses, their holders and their problems.

use std::{net::IpAddr, time::UNIX_EPOCH};

use base::Context;
use portolan_api::{AddressDelay, AddressMove, AddressRow, Code, Problem, Subject};
use portolan_model::{
    AddressMode, AddressOptions, AddressView, Attraction, Claim, Fitness, HostServices, MoveDelay,
    NodeId, ServiceView,
};

/// The number of nodes whose problems with one address are listed.
const LISTED: usize = 3;

/// The floating addresses at one moment.
pub struct Report<'a> {
    /// The cluster.
    pub cx: &'a Context,
}

impl Report<'_> {
    /// Returns all floating addresses, in order.
    pub fn addresses(&self) -> Vec<AddressRow> {
        if self.cx.snapshot.floating().next().is_none() {
            return Vec::new();
        }
        let services = HostServices::of(&self.cx.snapshot);
        let attraction = Attraction::of(&self.cx.snapshot);
        let rows = self.cx.snapshot.floating().map(|(ip, options, view)| {
            let mut row = self.address(&attraction, (ip, options, view));
            row.problems.extend(self.dead_ports(&services, (ip, options, view)));
            row
        });
        rows.collect()
    }

    /// Returns the addresses that a service declares, or names in a port.
    pub fn addresses_of(&self, view: &ServiceView) -> Vec<AddressRow> {
        let mut rows = self.addresses();
        rows.retain(|row| {
            row.services.contains(&view.service.name)
                || view.ports.iter().any(|port| port.address == Some(row.address))
        });
        rows
    }

    /// Returns the problems of all addresses.
    pub fn problems(&self) -> impl Iterator<Item = Problem> + use<> {
        self.addresses().into_iter().flat_map(|row| {
            row.problems.into_iter().map(move |problem| {
                let subject = Subject::local(format!("address {}", row.address));
                Problem::new(Code::AddressFailed, subject.named(row.address), problem)
            })
        })
    }

    fn address(
        &self,
        attraction: &Attraction<'_>,
        (address, options, view): (IpAddr, &AddressOptions, &AddressView),
    ) -> AddressRow {
        let snapshot = &self.cx.snapshot;
        let names = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let mut names: Vec<String> = nodes.map(|node| snapshot.node_name(&node)).collect();
            names.sort();
            names
        };
        let present = || view.parts.iter().filter(|(node, _)| snapshot.nodes.contains_key(node));
        let claims = snapshot.holders(view);
        let holders = names(&mut claims.iter().map(|(node, _)| *node));
        let able = present().filter(|(_, part)| part.fitness() != Fitness::Unavailable);
        let candidates = names(&mut able.map(|(node, _)| *node));
        let of_nodes = present().filter_map(|(node, part)| {
            Some(format!("node {}: {}", snapshot.node_name(node), part.problem.as_ref()?))
        });
        let mut problems: Vec<String> = view.obstacle.iter().cloned().collect();
        problems.extend(of_nodes.take(if problems.is_empty() { LISTED } else { 0 }));
        if holders.is_empty() && problems.is_empty() {
            let is_possible = present().any(|(_, part)| part.candidate.is_some());
            problems.push(if is_possible {
                "no node holds it".to_owned()
            } else {
                no_candidate(options)
            });
        }

        let mut drawing = attraction.at(address, view);
        drawing.retain(|_| options.mode != AddressMode::Routed);
        let drawn_by: Vec<String> =
            drawing.iter().map(|service| service.view.service.name.clone()).collect();
        // A claim whose command has not succeeded has moved no client yet.
        let settled = claims.iter().find(|(_, claim)| !claim.is_pending).or(claims.first());
        let delay = settled.and_then(|(holder, _)| view.parts.get(holder)?.delay.clone());

        AddressRow {
            address,
            options: options.clone(),
            added: view.declaration.as_ref().is_some_and(|it| it.options.is_some()),
            services: view.services.clone(),
            holders,
            candidates,
            moved: settled.map(|(_, claim)| self.moved(claim, &drawn_by)),
            problems,
            drawn_by,
            delay: delay.map(|delay| self.delay(delay)),
        }
    }

    fn delay(&self, MoveDelay { node, reason }: MoveDelay) -> AddressDelay {
        let node = self.cx.snapshot.node_name(&node);
        let stays = |why: &str| format!("it cannot follow the task to {node}, because {why}");
        let text = match reason.as_str() {
            "settling" => format!(
                "it will move to {node} once the tasks have been unchanged for 30 s and no client is held"
            ),
            "update" => format!("it will move to {node} once the update is over"),
            "fault" => format!("it will move to {node} ten minutes after that node lost it"),
            "failed" => format!(
                "it cannot follow the task, because the link or the address_command of {node} failed; see that node's log"
            ),
            "no_candidate" => stays(
                "that node is not a candidate; check the address's list of nodes, and that the node is in its subnet",
            ),
            "no_healthy_task" => format!("it stays on {node} until the service has a healthy task"),
            "not_ready" => stays("that node is drained or not ready"),
            "serves_less" => stays("that node lacks a default route or a host-mode port's task"),
            "no_fast_path" => stays("that node has no fast path"),
            "other_service" => stays("another service with local_first has no task there"),
            other => stays(other),
        };
        AddressDelay { node, reason, text }
    }

    /// Returns the ports in host mode that have a healthy task, but not at a holder of the address.
    fn dead_ports(
        &self,
        services: &HostServices<'_>,
        (ip, options, view): (IpAddr, &AddressOptions, &AddressView),
    ) -> Vec<String> {
        let holders = self.cx.snapshot.holders(view).into_iter().take(1);
        let missing = holders.flat_map(|(node, _)| {
            services.missing((ip, options), node).map(move |missing| (node, missing))
        });
        let lines = missing.filter_map(|(holder, (service, ports))| {
            let there = service.nodes.iter().find(|node| self.cx.snapshot.nodes.contains_key(node))?;
            let ports: Vec<_> =
                ports.iter().map(|port| format!("{}/{}", port.published, port.protocol)).collect();
            let is_cordoned = self.cx.snapshot.node(there).is_some_and(|it| it.is_cordoned);
            let there = self.cx.snapshot.node_name(there);
            let uncordon = if is_cordoned { format!("uncordon {there}, ") } else { String::new() };
            Some(format!(
                "port {} of service {} is unreachable there, because it is a host-mode port and the holder {} runs none of the service's tasks, while {there} does; {uncordon}run the service on every candidate, publish it in ingress mode, or give it its own address and make this one exclusive",
                ports.join(", "),
                service.name,
                self.cx.snapshot.node_name(&holder),
            ))
        });
        lines.take(LISTED).collect()
    }

    fn moved(&self, claim: &Claim, drawn_by: &[String]) -> AddressMove {
        let from = claim.from.as_deref().unwrap_or("its node");
        let text = match claim.reason.as_str() {
            "new" => "no node held it".to_owned(),
            "drain" => format!("{from} was drained or cordoned"),
            "stop" => format!("{from} was stopped"),
            "not_ready" => format!("{from} was not ready"),
            "no_task" => format!("{from} had no task for a host-mode port"),
            "local_first" => match drawn_by {
                [service] => format!("{from} had no task of {service}"),
                _ => format!("{from} had no task of a service with local_first"),
            },
            "no_route" => format!("{from} had no default route"),
            "excluded" => format!("{from} was no longer allowed to hold it"),
            "link" => format!("{from} lost its link"),
            "silent" => format!("the agent on {from} stopped answering"),
            "unanswered" => format!("{from} did not answer on the address's link"),
            "command" => format!("the command on {from} failed"),
            other => other.to_owned(),
        };
        let now = self.cx.now.duration_since(UNIX_EPOCH).unwrap_or_default();
        AddressMove {
            at_ms: claim.since_ms,
            age_s: now.as_secs().saturating_sub(claim.since_ms / 1000),
            from: claim.from.clone(),
            reason: claim.reason.clone(),
            text,
        }
    }
}

/// Returns the problem of an address that no node can hold, with the remedy.
pub(crate) fn no_candidate(options: &AddressOptions) -> String {
    let nodes = match options.nodes.as_slice() {
        [] => "no node".to_owned(),
        names => format!("none of the nodes {}", names.join(", ")),
    };
    if let Some(link) = &options.link {
        return format!(
            "{nodes} has a working interface {link} and the settings for mode {}; check the name with `ip link` (docs/addresses.md)",
            options.mode
        );
    }
    match options.mode {
        AddressMode::Arp => format!(
            "{nodes} has a working interface in its subnet; choose a free address in the nodes' subnet, name the interface with --link or address_link, or use the command or routed mode (docs/addresses.md)"
        ),
        AddressMode::Command => format!(
            "{nodes} has an address_command; add one to the nodes' configuration (docs/addresses.md)"
        ),
        AddressMode::Routed => format!(
            "{nodes} runs an agent that supports floating addresses; check the names with `portolan nodes`"
        ),
    }
}
