//! Problems with other members: those that are down or silent, and packets that get lost.

use std::{
    collections::BTreeSet,
    time::{Duration, UNIX_EPOCH},
};

use base::member_subject;
use peers::diagnose;
use portolan_api::{Arrived, Code, Problem, Subject};
use portolan_gossip::{Member, MemberState};
use portolan_model::{Deployment, NodeId, Protocol, Reach, Remedy};
use probes::reach::{Lost, gateway};

use super::Facts;

/// The time before a member counts as down in which a failed connection already tells the cause.
const SUSPICION_WINDOW: Duration = Duration::from_secs(10);
/// The time for which a failed connection to a living member counts. Gossip repeats it within a minute.
const FAILURE_WINDOW: Duration = Duration::from_secs(90);
const TEST_BOTH_WAYS: &str = "run `portolan netcheck` on both nodes";

impl Facts {
    /// Names members that are down, whose packets do not arrive, or that share a name.
    pub(super) fn member_problems(&self) -> Vec<Problem> {
        let others = self.cx.view.members.iter().filter(|(node, _)| **node != self.cx.view.me);
        // Docker stops the agent of a node that it drains, unless that is a systemd unit.
        let down = others.clone().filter(|(node, member)| {
            member.state == MemberState::Down
                && !(self.deployment == Deployment::Service && self.cx.snapshot.is_drained(node))
        });
        let others: Vec<&Member> = others.map(|(_, member)| member).collect();
        let has_witness = others.iter().any(|member| member.state.is_active());
        let mut problems: Vec<Problem> =
            down.map(|(_, member)| self.down_problem(member, has_witness)).collect();
        problems.extend(self.away_problems());
        problems.extend(self.silence_problems());
        problems.extend(self.nobody_to_join(&others));
        problems.extend(others.iter().flat_map(|member| self.gossip_problems(member)));
        problems.extend(self.overlay_problems());
        problems.extend(self.namesake_problems());
        problems.extend(self.unsupported_members());
        problems
    }

    /// Returns the name and the address of each node that Docker has drained. A manager also knows those that the cluster has
    /// forgotten. Leaves out a node whose systemd unit has failed, so that it raises its alerts.
    pub(crate) fn drained_nodes(&self) -> BTreeSet<(String, String)> {
        let snapshot = &self.cx.snapshot;
        let members = snapshot.all_nodes().filter(|(id, _)| snapshot.is_drained(id));
        let members = members.map(|(_, node)| (node.name.clone(), node.underlay.to_string()));
        let listed = self.cx.known().into_iter().flat_map(|it| &it.observed.nodes);
        let listed = listed.filter(|it| it.availability == "drain");
        members
            .chain(listed.filter_map(|it| Some((it.name.clone(), it.address?.to_string()))))
            .filter(|(name, _)| {
                let member = self.cx.view.members.get(&NodeId::of_name(name));
                self.deployment == Deployment::Service
                    || member.is_none_or(|it| it.state != MemberState::Down)
            })
            .collect()
    }

    /// Names the nodes that gossip has forgotten, and the drained ones, which learn of no new restriction without an agent.
    fn away_problems(&self) -> impl Iterator<Item = Problem> {
        let snapshot = &self.cx.snapshot;
        snapshot.away.iter().filter_map(move |(id, node)| {
            let subject = Subject::member(&node.name, Some(node.underlay));
            if self.deployment != Deployment::Service || !snapshot.is_drained(id) {
                let observed = "it is down, and its kernel may still serve clients using outdated tables";
                let problem = Problem::new(Code::MemberDown, subject, observed);
                let is_forgotten = !self.cx.view.members.contains_key(id);
                return is_forgotten.then(|| problem.remedy(Remedy::StartOrCleanPeer.to_string()));
            }
            let mut services = snapshot.services.values().map(|view| &view.service);
            let has_restrictions = self.components.clients.has_bans()
                || services.any(|service| !service.allow.is_empty() || !service.limits.is_none());
            let observed = "it is drained and has no agent, so changes to bans, allow lists and limits do not reach its ports";
            let problem = Problem::new(Code::RestrictionNotEnforced, subject, observed);
            has_restrictions.then(|| problem.remedy("make the node active, or keep clients away from it"))
        })
    }

    /// Names the members whose agents are older than 0.8.
    fn unsupported_members(&self) -> impl Iterator<Item = Problem> {
        const EFFECT: &str = "this agent works only with 0.8 and later, so ports, restrictions, bans, canaries and encryption may fail there";
        self.cx.snapshot.all_nodes().filter(|(_, node)| !node.is_supported()).map(|(_, node)| {
            let observed = format!("it runs version {}, and {EFFECT}", node.version);
            Problem::new(Code::MemberUnsupported, Subject::node(&node.name), observed)
                .remedy("upgrade it one release at a time, up to this version")
        })
    }

    /// Describes a member that is down. Other living members would tell this node if they reached it.
    fn down_problem(&self, member: &Member, has_witness: bool) -> Problem {
        let down = ago(self.cx.now.duration_since(member.since).unwrap_or_default());
        let problem = |seen: &str, remedy: &str| {
            let observed = format!("it has been down for {down}, and {seen}");
            Problem::new(Code::MemberDown, member_subject(member), observed).remedy(remedy)
        };
        let (ip, port) = (member.addr.ip(), self.cx.config.gossip_port);
        if let Some((seen, remedy)) = self.start_error(ip) {
            return problem(&seen, &remedy);
        }
        let since = member.since.checked_sub(SUSPICION_WINDOW).unwrap_or(UNIX_EPOCH);
        if let Some((seen, remedy)) = self.diagnosis(ip, since) {
            return problem(seen, remedy);
        }
        if has_witness {
            return problem(
                "no member can reach it",
                "check its machine, its agent and its network",
            );
        }
        let openings =
            [Protocol::Udp, Protocol::Tcp].map(|it| self.forwarding().opening(ip, it, port));
        let openings: Vec<String> = openings.into_iter().flatten().collect();
        if openings.is_empty() {
            problem(
                "this node cannot reach any other member",
                "check its machine, and the network on both nodes; `portolan netcheck` tests the path between them",
            )
        } else {
            problem("this node's firewall rules may be blocking its gossip", &openings.join("; "))
        }
    }

    /// Says what becomes of the tasks of nodes that are silent in some way.
    fn silence_problems(&self) -> Vec<Problem> {
        if self.components.probes.silence.isolated {
            let count = self.components.probes.silence.silent().count();
            let observed = format!(
                "{count} nodes are unreachable over the overlay, so the problem is probably on this node"
            );
            let remedy = "check its network; it will not reset any connections in the meantime";
            return vec![Problem::of_node(Code::NodeIsolated, observed).remedy(remedy)];
        }
        let with_tasks: BTreeSet<NodeId> =
            self.cx.snapshot.tasks.values().map(|view| view.node).collect();
        let problems = with_tasks.iter().filter_map(|node| {
            let problem = |code, observed: &str| {
                Problem::new(code, Subject::node(&self.cx.snapshot.node_name(node)), observed)
            };
            Some(match self.components.probes.silence.reach.get(node) {
                Some(Reach::Silent { .. }) => problem(Code::NodeSilent, "it is unreachable over the overlay; new connections avoid its tasks"),
                Some(Reach::Unattended) => problem(Code::AgentSilent, "its agent is unreachable and its records may be outdated, so new connections avoid its tasks")
                    .remedy(format!("if this persists, {}", Remedy::StartOrCleanPeer)),
                _ if self.cx.snapshot.away.contains_key(node) => {
                    let problem = problem(Code::AgentSilent, "its agent is unreachable, but its tasks still respond and receive connections");
                    if self.deployment == Deployment::Service && self.cx.snapshot.is_drained(node) {
                        problem.remedy("a drained node has no agent, but its non-Swarm containers keep running; stop them, or make the node active")
                    } else {
                        problem
                    }
                }
                _ => return None,
            })
        });
        problems.collect()
    }

    /// Describes a node that knows no other member although it should join some.
    fn nobody_to_join(&self, others: &[&Member]) -> Option<Problem> {
        let join = &self.cx.config.join;
        if join.is_empty() || !others.is_empty() || !self.cx.view.synced {
            return None;
        }
        let join: Vec<String> = join.iter().map(ToString::to_string).collect();
        let join = join.join(", ");
        // An agent that answers tells more than a machine without one.
        let diagnosed =
            self.failures.iter().filter_map(|(at, it)| Some((at, it.kind, diagnose(it.kind)?)));
        Some(match diagnosed.max_by_key(|(_, kind, _)| kind.is_refusal()) {
            Some((at, _, (seen, remedy))) => {
                let observed = format!("none of the nodes to join ({join}) accepts this node; {}: {seen}", at.ip());
                Problem::of_node(Code::JoinFailed, observed).remedy(remedy)
            }
            None => Problem::of_node(Code::JoinFailed, format!("none of the nodes to join ({join}) answers")).remedy(format!(
                "check the addresses, and that those machines are running; `tcpdump -ni any port {}` there shows whether this node's packets arrive",
                self.cx.config.gossip_port
            )),
        })
    }

    /// Describes gossip that does not get through between this node and a living member.
    fn gossip_problems(&self, member: &Member) -> impl Iterator<Item = Problem> {
        let answers = !member.blocked.streams && self.refusal_by(member).is_none();
        let datagrams = member.blocked.datagrams.then(|| self.unheard_gossip(member, answers));
        datagrams.into_iter().chain(member.blocked.streams.then(|| self.failing_streams(member)))
    }

    /// Returns the remedy if a member refuses this node. It then sends nothing either.
    fn refusal_by(&self, member: &Member) -> Option<&'static str> {
        let failure = self.failures.get(&member.addr).filter(|it| it.kind.is_refusal())?;
        diagnose(failure.kind).map(|(_, remedy)| remedy)
    }

    /// Describes a living member to which this node's connections fail.
    fn failing_streams(&self, member: &Member) -> Problem {
        let problem =
            |observed| Problem::new(Code::GossipTcpLost, member_subject(member), observed);
        let since = self.cx.now.checked_sub(FAILURE_WINDOW).unwrap_or(UNIX_EPOCH);
        if let Some((seen, remedy)) = self.diagnosis(member.addr.ip(), since) {
            return problem(seen.to_owned()).remedy(remedy);
        }
        let port = member.addr.port();
        let problem =
            problem(format!("it does not accept TCP connections from this node on port {port}"));
        if member.blocked.datagrams || member.state != MemberState::Alive {
            return problem.remedy(TEST_BOTH_WAYS);
        }
        // The other node probably has the same kind of firewall as this one.
        let command =
            self.forwarding().firewall().opener_to(self.cx.config.announced(), Protocol::Tcp, port);
        problem.remedy(format!(
            "its agent answers over UDP, so allow this node through its firewall, and through any cloud firewall: {command}"
        ))
    }

    /// Describes a member whose gossip does not arrive over UDP.
    fn unheard_gossip(&self, member: &Member, answers_streams: bool) -> Problem {
        let (from, port) = (member.addr.ip(), self.cx.config.gossip_port);
        let remedy = if answers_streams {
            self.forwarding().let_in(from, port)
        } else {
            self.forwarding()
                .opening(from, Protocol::Udp, port)
                .unwrap_or_else(|| TEST_BOTH_WAYS.to_owned())
        };
        Problem::new(
            Code::GossipUdpLost,
            member_subject(member),
            "no gossip arrives from it over UDP",
        )
        .remedy(remedy)
    }

    /// Describes a member whose overlay packets do not arrive at this node. `doubt` is a likelier cause than the network.
    fn unheard_packets(&self, member: &Member, lost: Lost, doubt: Option<&str>) -> Problem {
        let problem = |code, observed: &str| Problem::new(code, member_subject(member), observed);
        match lost {
            Lost::All => {
                let (from, config) = (member.addr.ip(), &self.cx.config);
                let (way, port, remedy) = if self.encryption().is_encrypted() {
                    (" through WireGuard", config.wireguard_port, self.encryption().tunnel_remedy(member))
                } else {
                    ("", config.data_path_port, self.forwarding().let_in(from, config.data_path_port))
                };
                let doubt = doubt.filter(|_| self.forwarding().opening(from, Protocol::Udp, port).is_none());
                problem(Code::OverlayPacketsLost, &format!("no overlay packets arrive from it{way}"))
                    .remedy(doubt.unwrap_or(&remedy))
            }
            Lost::Checked => problem(Code::OverlayChecksumsWrong, "overlay packets from it have wrong checksums: its NIC cannot compute checksums for packets inside VXLAN")
                .remedy("on that node, run `ethtool -K ptvx tx-checksum-ip-generic off` (docs/troubleshooting.md)"),
            Lost::Large => problem(Code::OverlayLargePacketsLost, "large overlay packets from it are lost in transit: the path MTU between the nodes is lower than their interface MTU")
                .remedy("lower the interface MTU on every node (docs/troubleshooting.md)"),
        }
    }

    /// Returns the advice for a pair of nodes of which one cannot use the overlay yet.
    fn unfinished_overlay(&self, node: &NodeId) -> Option<&'static str> {
        if !self.components.forwarding.overlay.programmed
            || gateway(&self.cx.snapshot, &self.cx.snapshot.me).is_none()
        {
            Some(
                "this node has not set up its overlay yet; `portolan status` shows what it is waiting for",
            )
        } else if gateway(&self.cx.snapshot, node).is_none() {
            Some("it is still starting; `portolan status` there shows what it is waiting for")
        } else {
            None
        }
    }

    /// Names members whose overlay packets do not arrive at this node.
    fn overlay_problems(&self) -> impl Iterator<Item = Problem> {
        self.components.probes.lost_peers.iter().filter_map(|(node, lost)| {
            // The kernel answers probes, and the agent sends the packets that are missed.
            let is_known = self.cx.snapshot.node(node).is_some();
            let slow = (is_known && !self.components.probes.silence.is_silent(node)).then_some(
                "its kernel answers through the overlay, so its agent is probably slow; check the load on that machine",
            );
            let member = self.cx.view.members.get(node)?;
            let doubt = self.refusal_by(member).or(self.unfinished_overlay(node)).or(slow);
            Some(self.unheard_packets(member, *lost, doubt))
        })
    }

    /// Describes the packets of a member that have not arrived at this node, although it has answered over TCP.
    pub(crate) fn packet_problems(&self, node: NodeId, arrived: Arrived) -> Vec<String> {
        let Some(member) = self.cx.view.members.get(&node) else {
            return Vec::new();
        };
        let gossip = (!arrived.gossip).then(|| self.unheard_gossip(member, true));
        let overlay = Lost::of(arrived)
            .map(|lost| self.unheard_packets(member, lost, self.unfinished_overlay(&node)));
        gossip.into_iter().chain(overlay).map(|problem| problem.to_string()).collect()
    }

    /// Names machines that ask to join under the name of a living member.
    fn namesake_problems(&self) -> impl Iterator<Item = Problem> {
        self.cx.view.namesakes.iter().filter_map(|(node, second)| {
            let observed =
                format!("a second machine, {}, has the same name and cannot join", second.ip());
            let problem = Problem::new(
                Code::NameTaken,
                member_subject(self.cx.view.members.get(node)?),
                observed,
            );
            Some(problem.remedy(format!(
                "if one is a clone of the other, {}",
                Remedy::RenameClone.text_for(self.deployment)
            )))
        })
    }
}

/// A length of time, rounded down to one unit.
fn ago(time: Duration) -> String {
    match time.as_secs() {
        s @ ..=119 => format!("{s} s"),
        s @ 120..=7199 => format!("{} min", s / 60),
        s => format!("{} h", s / 3600),
    }
}
