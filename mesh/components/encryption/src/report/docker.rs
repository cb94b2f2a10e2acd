//! The encryption of Docker's own overlay networks: its obstacles, and the pairs of nodes that it leaves out or cuts off.

use std::{collections::BTreeSet, net::IpAddr};

use portolan_api::{Code, Problem};
use portolan_model::{
    Deployment, DockerGoal, DockerPart, DockerPhase, DockerUnfit, Node, NodeId, NodeState, Snapshot,
};

use super::{Report, is_public};

const TURN_ON: &str = "run `portolan encryption on --docker`";
/// The reason why a node has neither an end nor an obstacle.
pub(crate) const UNREAD: &str = "its agent cannot tell where Docker's networks send";
const OTHER_PORT: &str = "its agent and another node's disagree on the Swarm's data path port";
const UPGRADE: &str = "upgrade all agents, and run `portolan status` on that node";
const UPGRADE_OR_REMOVE: &str = "upgrade that agent, or remove its node if it is gone for good";

impl Report<'_> {
    /// Returns true if the operator has turned on the encryption of Docker's networks.
    pub fn encrypts_docker(&self) -> bool {
        self.cx.snapshot.docker_setting().goal == DockerGoal::On
    }

    /// Lists the networks that Docker carries in clear text, with remedies.
    pub fn unencrypted(&self) -> Vec<String> {
        let known = self.cx.known().filter(|_| !self.encrypts_docker());
        let networks = known.into_iter().flat_map(|known| &known.observed.networks);
        let plain = networks.filter(|network| {
            // Docker encrypts whatever value the option has.
            network.driver == "overlay" && !network.options.contains_key("encrypted")
        });
        let lines = plain.map(|network| {
            let users =
                if network.ingress { ", for clients that Swarm's own mesh serves" } else { "" };
            format!("Docker's network {}{users}: {TURN_ON}", network.name)
        });
        lines.collect()
    }

    pub(super) fn docker_encryption_problems(&self) -> Vec<Problem> {
        let mut problems: Vec<Problem> = self.cut_off_pairs().collect();
        match self.cx.snapshot.docker_setting().goal {
            DockerGoal::On => problems.extend(self.plain_pairs()),
            DockerGoal::Unset => problems.extend(self.exposed_networks()),
            DockerGoal::Survey | DockerGoal::Off => {}
        }
        problems.extend(self.docker_overlays.no_mtu.iter().map(|reason| {
            let observed = format!("a container's large packets are fragmented: {reason}");
            Problem::new(Code::DockerMtuNotLowered, "encryption", observed)
        }));
        problems
    }

    fn exposed_networks(&self) -> Option<Problem> {
        let known = self.cx.known().filter(|_| !self.unencrypted().is_empty())?;
        let own = known.observed.engine.swarm.as_ref()?.address?;
        let other = known.wanted.peers.iter().find(|other| is_public(own) || is_public(**other))?;
        let observed = format!(
            "Docker's overlay networks are unencrypted between public addresses, such as {own} and {other}"
        );
        let remedy =
            format!("{TURN_ON}, or leave them unencrypted with `portolan encryption off --docker`");
        Some(
            Problem::new(Code::DockerNetworksExposed, "Docker's networks", observed).remedy(remedy),
        )
    }

    /// Describes the nodes to which this node's Docker sends in clear text.
    fn plain_pairs(&self) -> Vec<Problem> {
        let problem = |other: &str, (cause, remedy): (&str, &str)| {
            let observed = format!(
                "Docker's networks are unencrypted between {} and {other}: {cause}",
                self.cx.config.name
            );
            Problem::new(Code::DockerPairInClearText, "encryption", observed).remedy(remedy)
        };
        let (me, remotes) = (self.cx.snapshot.me, &self.docker_overlays.remotes);
        let misread = (self.docker_overlays.held_by.as_ref())
            .map(|name| format!("the agent on {name} seems to misread Docker's data path"));
        let held = misread.as_deref().map(|cause| (cause, UPGRADE_OR_REMOVE));
        if self.cx.snapshot.own_docker_part().phase < DockerPhase::Sending {
            let own = self.cx.snapshot.node(&me).filter(|_| !remotes.is_empty());
            return own
                .map(|own| {
                    let why = why_plain(&self.cx.snapshot, &me, own, Deployment::current());
                    problem("all other nodes", held.unwrap_or(why))
                })
                .into_iter()
                .collect();
        }
        let peers = self.cx.snapshot.docker_peers();
        let encrypted = peers.values().filter(|(_, phase)| *phase >= DockerPhase::Sending);
        let encrypted: BTreeSet<IpAddr> = encrypted.map(|(address, _)| (*address).into()).collect();
        let plain = remotes.difference(&encrypted).map(|address| {
            let member = self.cx.snapshot.all_nodes().find(|(id, node)| {
                node.underlay == *address || peers.get(id).is_some_and(|(own, _)| own == address)
            });
            if let Some((id, node)) = member {
                return problem(
                    &node.name,
                    why_plain(&self.cx.snapshot, id, node, Deployment::current()),
                );
            }
            let mut listed = self.cx.known().into_iter().flat_map(|known| &known.observed.nodes);
            let name = listed.find(|node| node.ready && node.address == Some(*address));
            let name =
                name.map_or(address.to_string(), |node| format!("{} ({address})", node.name));
            problem(
                &name,
                held.unwrap_or(("that node has no agent in this cluster", "start one there")),
            )
        });
        plain.collect()
    }

    /// Describes the nodes that one end expects in the tunnel, and the other does not reach there.
    fn cut_off_pairs(&self) -> impl Iterator<Item = Problem> {
        let own = self.cx.snapshot.own_docker_part().phase;
        let peers = self.cx.snapshot.docker_peers();
        self.cx.snapshot.all_nodes().filter_map(move |(id, node)| {
            node.docker_part().filter(|part| part.phase >= DockerPhase::Sending)?;
            let answers = !self.cx.snapshot.silent.contains(id)
                && self.forwarding.status.tunnel_peers.get(id).is_some_and(|peer| peer.handshake_s.is_some());
            let is_used = own >= DockerPhase::Sending && peers.contains_key(id);
            let (cause, remedy) = match (is_used, answers, self.cx.snapshot.away.contains_key(id)) {
                (true, false, true) => (
                    "neither its agent nor its tunnel answers, as happens after a reboot or a network outage",
                    "start its agent, or turn encryption off with `portolan encryption off --docker --force`, on a manager if workers are restricted",
                ),
                (true, false, false) => ("it does not answer in the tunnel", "run `portolan netcheck` for details"),
                (false, true, true) if !self.encrypts_docker() => {
                    ("it still encrypts them, because its agent is unreachable", "start its agent, or reboot the node")
                }
                _ => return None,
            };
            let observed = format!(
                "Docker's networks carry no traffic between {} and {}: {cause}",
                self.cx.config.name, node.name
            );
            Some(Problem::new(Code::DockerPairCutOff, "encryption", observed).remedy(remedy))
        })
    }
}

/// Returns the reason why a node is in clear text, and the remedy.
fn why_plain(
    snapshot: &Snapshot,
    id: &NodeId,
    node: &Node,
    deployment: Deployment,
) -> (&'static str, &'static str) {
    // An agent announces clear text while it is still a member, and the history keeps the first reason.
    let is_ending = node.state == NodeState::Leaving
        || deployment == Deployment::Service && snapshot.is_drained(id);
    if is_ending || snapshot.away.contains_key(id) {
        return (
            "that node is drained, or its agent has stopped",
            "activate the node, or start its agent",
        );
    }
    let is_unread = |part: DockerPart| {
        part.setting.goal == DockerGoal::On && part.end.is_none() && part.unfit.is_none()
    };
    if node.docker_part().is_some_and(is_unread) {
        return (UNREAD, "run `portolan status` on that node");
    }
    if has_other_port(snapshot, node) {
        return (OTHER_PORT, UPGRADE);
    }
    node.docker_part().and_then(|part| unfit(part.unfit?)).unwrap_or((
        "the switch has not finished, for example because the tunnel to some node is down",
        "run `portolan encryption` on both nodes to check the tunnel",
    ))
}

/// Returns the cause and the remedy, or `None` for a node that has nothing to encrypt.
const fn unfit(reason: DockerUnfit) -> Option<(&'static str, &'static str)> {
    Some(match reason {
        DockerUnfit::NoSwarm => return None,
        DockerUnfit::Translated => (
            "its Swarm address is not on any of its interfaces, as happens behind NAT, so Docker would drop its packets from the tunnel",
            "join it to the Swarm with one of its own addresses",
        ),
        DockerUnfit::Ipv6 => (
            "Docker's traffic uses IPv6 there",
            "join it to the Swarm with an IPv4 address as --data-path-addr",
        ),
        DockerUnfit::SeveralAddresses => (
            "it reaches the Swarm's other nodes from several addresses",
            "join all nodes with a --data-path-addr on the same network",
        ),
    })
}

/// Names the nodes that have said that they cannot encrypt. `is_complete` is true if all have answered.
pub(crate) fn unfit_nodes(snapshot: &Snapshot, is_complete: bool) -> Vec<String> {
    let parts = || snapshot.nodes.values().filter_map(|it| Some((it, it.docker_part()?)));
    let mut lines: Vec<String> = parts()
        .filter_map(|(node, part)| {
            let (cause, remedy) = unfit(part.unfit?)?;
            Some(format!("node {}: {cause}; {remedy}", node.name))
        })
        .collect();
    lines.extend(nodes_with_other_ports(snapshot));
    if is_complete && lines.is_empty() && parts().all(|(_, part)| part.end.is_none()) {
        lines.push("no node is in a Docker Swarm; omit --docker".to_owned());
    }
    lines
}

/// Names the nodes that would encrypt another port than Docker's. An agent of 0.8 assumes the default if it finds no
/// link.
pub(crate) fn nodes_with_other_ports(snapshot: &Snapshot) -> Vec<String> {
    let nodes = snapshot.nodes.values().filter(|node| has_other_port(snapshot, node));
    nodes.map(|node| format!("node {}: {OTHER_PORT}; {UPGRADE}", node.name)).collect()
}

/// Compares a node's port with those of the managers. If they report none, it is compared with this node's.
fn has_other_port(snapshot: &Snapshot, node: &Node) -> bool {
    let Some(end) = node.docker_part().and_then(|part| part.end) else { return false };
    let mut ports = snapshot.swarm_ports();
    if ports.is_empty() {
        ports.extend(snapshot.own_docker_part().end.map(|own| own.port));
    }
    !ports.is_empty() && !ports.contains(&end.port)
}

#[cfg(test)]
mod tests {
    use portolan_model::Placement;

    use super::*;

    #[test]
    fn the_tunnel_is_not_blamed_for_a_member_whose_agent_is_ending() {
        let mut snapshot = Snapshot::clone(&portolan_fixtures::context().snapshot);
        let id = NodeId::of_name("n2");
        let node = Node::clone(&snapshot.nodes[&id]);
        assert!(why_plain(&snapshot, &id, &node, Deployment::Service).0.contains("tunnel"));

        let leaving = Node { state: NodeState::Leaving, ..node.clone() };
        assert!(
            why_plain(&snapshot, &id, &leaving, Deployment::Process)
                .0
                .contains("its agent has stopped")
        );

        let placement = Placement { node: node.name.clone(), zone: None, is_drained: true };
        snapshot.placements.insert(id, placement.into());
        assert!(why_plain(&snapshot, &id, &node, Deployment::Service).0.contains("is drained"));
        // A drain does not end a systemd unit.
        assert!(why_plain(&snapshot, &id, &node, Deployment::Process).0.contains("tunnel"));
    }
}
