//! The encryption of the overlay: its state, the traffic that it does not cover, and its problems.

pub(crate) mod docker;

use std::{collections::BTreeSet, net::IpAddr, time::UNIX_EPOCH};

use base::{Context, member_subject};
use portolan_api::{Code, EncryptionReport, Problem, Subject, TunnelRow};
use portolan_gossip::Member;
use portolan_model::{Node, NodeId, Protocol, Remedy, Stage};
use portolan_overlay::TUNNEL_LINK;

use crate::docker_overlays::DockerOverlays;

const TURN_ON: &str = "run `portolan encryption on`";

/// The state and the problems of encryption at one moment.
pub struct Report<'a> {
    /// The cluster.
    pub cx: &'a Context,
    /// The tunnel and the firewall of this node.
    pub forwarding: forwarding::Report<'a>,
    /// Docker's overlay networks on this node.
    pub docker_overlays: &'a DockerOverlays,
}

impl Report<'_> {
    /// Returns the state of encryption, and of the way to each other node.
    pub fn summary(&self) -> EncryptionReport {
        let setting = self.cx.snapshot.encryption();
        let now_s = self.cx.now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let ends = self.cx.snapshot.tunnel_ends();
        let others = self.cx.snapshot.all_nodes().filter(|(id, _)| **id != self.cx.snapshot.me);
        let rows = others.filter(|_| setting.stage.has_tunnel()).map(|(id, node)| {
            let peer = self.forwarding.status.tunnel_peers.get(id);
            let handshake_s = peer.and_then(|peer| peer.handshake_s);
            TunnelRow {
                node: node.name.clone(),
                connected: handshake_s.is_some() && !self.cx.snapshot.silent.contains(id),
                address: ends.get(id).map(|end| end.address),
                endpoint: peer.and_then(|peer| peer.endpoint),
                handshake_age_s: handshake_s.map(|then| now_s.saturating_sub(then)),
                received_bytes: peer.map_or(0, |peer| peer.received),
                sent_bytes: peer.map_or(0, |peer| peer.sent),
            }
        });
        let mut nodes: Vec<TunnelRow> = rows.collect();
        nodes.sort_by(|a, b| a.node.cmp(&b.node));
        let state = self.encryption_word().to_owned();
        EncryptionReport {
            state,
            turned_off: setting.is_turned_off(),
            docker: self.encrypts_docker(),
            nodes,
            unencrypted: self.unencrypted(),
        }
    }

    /// Returns the stage as [`EncryptionReport::state`] has it.
    pub fn encryption_word(&self) -> &'static str {
        match self.cx.snapshot.encryption().stage {
            Stage::Failed | Stage::Off => "off",
            Stage::Trial => "trial",
            Stage::Starting => "starting",
            Stage::On => "on",
            Stage::Opening | Stage::Stopping => "stopping",
        }
    }

    /// Returns true if the overlay sends nothing in clear text.
    pub fn is_encrypted(&self) -> bool {
        self.cx.snapshot.encryption().stage.encrypts()
    }

    /// Describes the nodes whose test packets do not arrive: through the tunnel, or in clear text. Also returns true if
    /// this node's firewall explains a loss.
    pub(crate) fn trial_problems(&self, missing: &[NodeId], is_plain: bool) -> (Vec<String>, bool) {
        let (mut problems, mut is_closed) = (Vec::new(), false);
        for (id, member) in
            missing.iter().filter_map(|id| Some((id, self.cx.view.members.get(id)?)))
        {
            let (name, from) = (member_subject(member).text, member.addr.ip());
            if !is_plain
                && self
                    .forwarding
                    .status
                    .tunnel_peers
                    .get(id)
                    .is_some_and(|it| it.handshake_s.is_some())
            {
                let port = self.cx.config.data_path_port;
                problems.push(format!("{name} answers in the tunnel, but its full-size packets do not arrive; `portolan netcheck` tests the MTU, and `tcpdump -ni {TUNNEL_LINK} udp port {port}` shows whether they reach this node"));
                continue;
            }
            let (problem, port) = if is_plain {
                (
                    format!(
                        "no unencrypted overlay packets arrive from {name}, which can happen if one node is behind a home router"
                    ),
                    self.cx.config.data_path_port,
                )
            } else {
                (format!("no WireGuard packets arrive from {name}"), self.cx.config.wireguard_port)
            };
            let remedy = if !self
                .forwarding
                .firewall()
                .verdict(Protocol::Udp, port)
                .let_in
                .contains(from)
            {
                is_closed = true;
                self.forwarding.let_in(from, port)
            } else if !is_plain && self.may_be_behind_routers(member) {
                behind_routers()
            } else {
                format!(
                    "no rule on this node blocks UDP port {port}; `tcpdump -ni any udp port {port}` on both nodes shows whether the network between them, such as a cloud network, drops the packets"
                )
            };
            problems.push(format!("{problem}; {remedy}"));
        }
        (problems, is_closed)
    }

    /// Says how to open a way for a member's WireGuard packets.
    pub fn tunnel_remedy(&self, member: &Member) -> String {
        let firewall = self.forwarding.let_in(member.addr.ip(), self.cx.config.wireguard_port);
        if self.may_be_behind_routers(member) {
            format!("{}; otherwise {firewall}", behind_routers())
        } else {
            firewall
        }
    }

    fn may_be_behind_routers(&self, member: &Member) -> bool {
        let is_outside = is_public(member.addr.ip()) || is_public(self.cx.config.announced());
        !is_outside && member.blocked.datagrams
    }

    /// Returns the problems of both kinds of encryption.
    pub fn problems(&self) -> Vec<Problem> {
        [
            Vec::from_iter(self.diversion()),
            Vec::from_iter(self.threaded_napi()),
            self.overlay_problems(),
            self.docker_encryption_problems(),
        ]
        .concat()
    }

    fn threaded_napi(&self) -> Option<Problem> {
        self.forwarding.status.overlay.encryption.may_stall.then(|| {
            let observed = format!(
                "the WireGuard interface {TUNNEL_LINK} uses threaded NAPI, which can make Linux before 6.16 permanently stop receiving from a node"
            );
            Problem::new(Code::TunnelMayStall, "encryption", observed).remedy(format!(
                "run `echo 0 | sudo tee /sys/class/net/{TUNNEL_LINK}/threaded` on this node, and update its kernel if the warning returns after a reboot (docs/encryption.md)"
            ))
        })
    }

    /// Describes the packets that another program keeps out of the tunnel.
    fn diversion(&self) -> Option<Problem> {
        let (snapshot, diversion) =
            (&self.cx.snapshot, self.forwarding.status.overlay.encryption.diversion.as_ref()?);
        let ends = snapshot.tunnel_ends();
        let names = diversion.destinations.iter().map(|ip| {
            let owner = ends.iter().find(|(_, end)| end.sources().contains(ip));
            owner.map_or_else(|| ip.to_string(), |(node, _)| snapshot.node_name(node))
        });
        let names = Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ");
        let observed = format!("packets to {names} bypass the tunnel, so this node drops them");
        let rules: Vec<String> = diversion.rules.iter().map(u32::to_string).collect();
        let port =
            snapshot.own_docker_part().end.map_or(self.cx.config.data_path_port, |end| end.port);
        // After such a rule the kernel looks the route up again, and then ignores UDP ports.
        let mut remedy = format!(
            "exempt UDP port {port} from the firewall's output rules that set a mark or DSCP (docs/encryption.md)"
        );
        if !rules.is_empty() {
            remedy = format!(
                "in `ip rule`, change the priority {} to a number greater than 1120, or {remedy}",
                rules.join(", ")
            );
        }
        Some(Problem::new(Code::TunnelBypassed, "encryption", observed).remedy(remedy))
    }

    fn overlay_problems(&self) -> Vec<Problem> {
        let others = || self.cx.snapshot.all_nodes().filter(|(id, _)| **id != self.cx.snapshot.me);
        if self.is_encrypted() {
            let unable = others().filter_map(|(_, node)| exclusion(node));
            let unguarded = self.forwarding.status.overlay.encryption.no_stamps.iter().map(|reason| {
                let observed = format!("only the packet filter blocks unencrypted packets, and a firewall reload may remove it: {reason}");
                Problem::new(Code::EncryptionUnguarded, "encryption", observed)
            });
            return unable.chain(unguarded).collect();
        }
        let asking = self.cx.snapshot.networks.values().filter(|view| view.network.encrypted);
        let asking = asking.map(|view| {
            let observed = "it requests encryption, but its packets are not encrypted";
            Problem::new(Code::NetworkNotEncrypted, Subject::network(&view.network.name), observed)
                .remedy(TURN_ON)
        });
        let is_exposed = is_public(self.cx.config.announced());
        let exposed = others().find(|(_, node)| is_exposed || is_public(node.underlay));
        let exposed = exposed.map(|(_, node)| {
            let observed = format!(
                "overlay traffic is unencrypted between public addresses, such as {} and {} of node {}",
                self.cx.config.announced(), node.underlay, node.name
            );
            Problem::new(Code::OverlayExposed, "encryption", observed).remedy(TURN_ON)
        });
        asking.chain(exposed).collect()
    }
}

/// Describes a node that cannot take part in an encrypted overlay.
pub fn exclusion(node: &Node) -> Option<Problem> {
    node.encryption.filter(|own| own.key.is_none())?;
    let observed = format!(
        "node {} is cut off from the overlay, because it has no WireGuard interface",
        node.name
    );
    Some(
        Problem::new(Code::EncryptionExcludesNode, "encryption", observed)
            .remedy("run `portolan status` there"),
    )
}

/// Returns true for an address that the internet routes. 100.64.0.0/10 belongs to carriers and VPNs (RFC 6598).
pub(super) fn is_public(ip: IpAddr) -> bool {
    let is_inside = match ip {
        IpAddr::V4(ip) => {
            ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..128, ..])
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    };
    !is_inside && !ip.is_loopback()
}

fn behind_routers() -> String {
    format!(
        "if both nodes are behind routers, they cannot reach each other: forward this node's ports on its router, and {}",
        Remedy::SetPublicAddress
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use portolan_firewall::{Clients, Family, Firewall, Link, Rules};

    use super::*;

    fn trial_problems(firewall: &Arc<Firewall>, is_plain: bool) -> (Vec<String>, bool) {
        let planes = forwarding::planes::PlanesStatus {
            firewall: Arc::clone(firewall),
            ..Default::default()
        };
        let status = &forwarding::Status { planes: Some(planes), ..Default::default() };
        let (cx, docker_overlays) = (&portolan_fixtures::context(), &DockerOverlays::default());
        Report { cx, forwarding: forwarding::Report { cx, status }, docker_overlays }
            .trial_problems(&[NodeId::of_name("n2")], is_plain)
    }

    #[test]
    fn a_trial_blames_only_a_firewall_that_closes_the_port() {
        let firewall = Arc::default();
        for is_plain in [false, true] {
            let (problems, is_closed) = trial_problems(&firewall, is_plain);
            assert!(!is_closed && !problems[0].contains("firewall"), "{problems:?}");
            assert!(problems[0].contains("no rule on this node blocks UDP port"), "{problems:?}");
        }
        let rules =
            "*filter\n:INPUT ACCEPT [0:0]\n-A INPUT -p udp -m udp --dport 7949 -j DROP\nCOMMIT\n";
        let mut all = Rules::default();
        all.add_legacy(Family::V4, rules);
        let links = vec![Link { name: "eth0".to_owned(), clients: Clients::all() }];
        let node = portolan_firewall::Node { links, ..Default::default() };
        let firewall = Arc::new(Firewall::new(all, node));
        let (problems, is_closed) = trial_problems(&firewall, false);
        assert!(is_closed && problems[0].contains("--dport 7949"), "{problems:?}");
        assert!(!trial_problems(&firewall, true).1, "the overlay's port is open");
    }
}
