//! Problems with other members, above all packets that firewalls drop.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use portolan_api::Arrived;
use portolan_firewall::Firewall;
use portolan_gossip::{Member, MemberState};
use portolan_model::{NodeId, Protocol, Reach};

use super::Facts;
use crate::agent::monitor::reach::Lost;

impl Facts {
    /// Names members that are down, whose packets do not arrive, or that share a name.
    pub(super) fn member_problems(&self) -> Vec<String> {
        let others = self.view.members.iter().filter(|(node, _)| **node != self.view.me);
        let down = others.clone().filter(|(_, member)| member.state == MemberState::Down);
        let others: Vec<&Member> = others.map(|(_, member)| member).collect();
        let has_witness = others.iter().any(|member| member.state.is_active());
        let mut problems: Vec<String> =
            down.map(|(_, member)| self.down_problem(member, has_witness)).collect();
        problems.extend(self.silence_problems());
        problems.extend(self.nobody_to_join(&others));
        problems.extend(others.iter().flat_map(|member| self.gossip_problems(member)));
        problems.extend(self.overlay_problems());
        problems.extend(self.namesake_problems());
        problems
    }

    /// Describes a member that is down. Other living members would tell this node if they reached it.
    fn down_problem(&self, member: &Member, has_witness: bool) -> String {
        let down = ago(self.now.duration_since(member.since).unwrap_or_default());
        let name = titled(member);
        if has_witness {
            return format!(
                "{name} has been down for {down}: no member reaches it; check its machine, its agent and its network"
            );
        }
        let (ip, port) = (member.addr.ip(), self.config.gossip_port);
        format!(
            "{name} has been down for {down}: either it has stopped, or a firewall drops gossip (port {port}, UDP and TCP); to let it through this node's firewall: {}",
            self.openers(ip, port)
        )
    }

    /// Says what becomes of the tasks of nodes that are silent in some way.
    fn silence_problems(&self) -> Vec<String> {
        if self.silence.isolated {
            let count = self.silence.silent().count();
            return vec![format!(
                "{count} nodes do not answer through the overlay, so the fault is probably on this node; check its network; it resets no connections meanwhile"
            )];
        }
        let with_tasks: BTreeSet<NodeId> =
            self.snapshot.tasks.values().map(|view| view.node).collect();
        let problems = with_tasks.iter().filter_map(|node| {
            let problem = match self.silence.reach.get(node) {
                Some(Reach::Silent { .. }) => "it does not answer through the overlay; new flows avoid its tasks",
                Some(Reach::Unattended) => "its agent is silent and its records may be outdated, so new flows avoid its tasks; if this lasts, start the agent, or run `portolan leave --clean` there",
                _ if self.snapshot.away.contains_key(node) => "its agent is silent, but its tasks still answer and get flows",
                _ => return None,
            };
            Some(format!("node {}: {problem}", self.snapshot.node_name(node)))
        });
        problems.collect()
    }

    /// Describes a node that knows no other member although it should join some.
    fn nobody_to_join(&self, others: &[&Member]) -> Option<String> {
        let join = &self.config.join;
        if join.is_empty() || !others.is_empty() || !self.view.synced {
            return None;
        }
        let join: Vec<String> = join.iter().map(ToString::to_string).collect();
        let (own, port) = (self.config.announced(), self.config.gossip_port);
        Some(format!(
            "none of the nodes to join ({}) answers: either no agent runs there, or a firewall drops gossip (port {port}, UDP and TCP); to let this node through their firewalls: {}",
            join.join(", "),
            self.openers(own, port)
        ))
    }

    /// Describes gossip that does not get through between this node and a living member.
    fn gossip_problems(&self, member: &Member) -> impl Iterator<Item = String> {
        let name = titled(member);
        let datagrams = member.blocked.datagrams.then(|| self.unheard_gossip(member));
        let streams = member.blocked.streams.then(|| {
            let port = member.addr.port();
            format!(
                "{name}: it accepts no TCP connection from this node on port {port}; let this node through its firewall, and through the cloud's if there is one: {}",
                self.openers(self.config.announced(), port)
            )
        });
        datagrams.into_iter().chain(streams)
    }

    /// Describes a member whose gossip does not arrive over UDP.
    fn unheard_gossip(&self, member: &Member) -> String {
        let remedy = self.let_in(member.addr.ip(), self.config.gossip_port);
        format!("{}: no gossip arrives from it over UDP; {remedy}", titled(member))
    }

    /// Describes a member whose overlay packets do not arrive at this node.
    fn unheard_packets(&self, member: &Member, lost: Lost) -> String {
        let problem = match lost {
            Lost::All if self.is_encrypted() => {
                format!("no overlay packet arrives from it through WireGuard; {}", self.tunnel_remedy(member))
            }
            Lost::All => {
                let remedy = self.let_in(member.addr.ip(), self.config.data_path_port);
                format!("no overlay packet arrives from it; {remedy}")
            }
            Lost::Checked => "overlay packets from it have wrong checksums: its network card cannot compute those of packets inside a tunnel; on that node, run `ethtool -K ptvx tx-checksum-ip-generic off` (docs/firewall.md)".to_owned(),
            Lost::Large => "large overlay packets from it are lost on the way: the network between the nodes carries less than the MTU of their interfaces; lower that MTU on every node (docs/firewall.md)".to_owned(),
        };
        format!("{}: {problem}", titled(member))
    }

    /// Names members whose overlay packets do not arrive at this node.
    fn overlay_problems(&self) -> impl Iterator<Item = String> {
        self.lost_peers.iter().filter_map(|(node, lost)| {
            Some(self.unheard_packets(self.view.members.get(node)?, *lost))
        })
    }

    /// Describes the packets of a member that have not arrived at this node.
    pub(in super::super) fn packet_problems(&self, node: NodeId, arrived: Arrived) -> Vec<String> {
        let Some(member) = self.view.members.get(&node) else {
            return Vec::new();
        };
        let gossip = (!arrived.gossip).then(|| self.unheard_gossip(member));
        gossip
            .into_iter()
            .chain(Lost::of(arrived).map(|lost| self.unheard_packets(member, lost)))
            .collect()
    }

    /// Names machines that ask to join under the name of a living member.
    fn namesake_problems(&self) -> impl Iterator<Item = String> {
        self.view.namesakes.iter().filter_map(|(node, second)| {
            let first = self.view.members.get(node)?;
            Some(format!(
                "{}: a second machine, {}, has the same name and cannot join; if one is a clone of the other, give it a name of its own (--name)",
                titled(first),
                second.ip()
            ))
        })
    }

    /// Says how to let a member's packets to a UDP port of this node in.
    pub(super) fn let_in(&self, from: IpAddr, port: u16) -> String {
        let firewall = self.firewall();
        let verdict = firewall.verdict(Protocol::Udp, port);
        let closed = [&verdict.closed_beside_docker, &verdict.dropped_early];
        let rule =
            verdict.closing.first().filter(|_| closed.iter().any(|some| some.contains(from)));
        if let Some(rule) = rule.filter(|rule| !firewall.opener_overrides(rule)) {
            return format!("this node's rule `{rule}` drops UDP port {port}; let {from} through");
        }
        format!(
            "let UDP port {port} from {from} through this node's firewall, and through the cloud's if there is one: {}",
            self.opener(from, Protocol::Udp, port)
        )
    }

    /// Returns the commands that let gossip from an address through a firewall.
    fn openers(&self, from: IpAddr, port: u16) -> String {
        [Protocol::Udp, Protocol::Tcp]
            .map(|protocol| self.opener(from, protocol, port))
            .join(" && ")
    }

    /// Returns the command for the firewall of this node. Other nodes probably have the same one.
    fn opener(&self, from: IpAddr, protocol: Protocol, port: u16) -> String {
        self.firewall().opener_to(from, protocol, port)
    }

    /// Returns the node's firewall, or one without rules until it has been read.
    pub(super) fn firewall(&self) -> Arc<Firewall> {
        self.planes.as_ref().map(|planes| Arc::clone(&planes.firewall)).unwrap_or_default()
    }
}

/// Returns the member's name and address.
pub(super) fn titled(member: &Member) -> String {
    format!("member {} ({})", member.name, member.addr.ip())
}

/// A length of time, rounded down to one unit.
fn ago(time: Duration) -> String {
    match time.as_secs() {
        s @ ..=119 => format!("{s} s"),
        s @ 120..=7199 => format!("{} min", s / 60),
        s => format!("{} h", s / 3600),
    }
}
