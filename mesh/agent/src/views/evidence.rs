//! The evidence on which remedies for lost packets rest.
//!
//! A firewall gets the blame in two cases only: this node's own rules close the port, or the other agent lives and just
//! one port or protocol is lost.

use std::{net::IpAddr, sync::Arc, time::SystemTime};

use portolan_firewall::Firewall;
use portolan_gossip::FailureKind;
use portolan_model::{Protocol, Remedy};

use super::Facts;

/// Returns what a failed connection shows about the other node, and the remedy. Returns `None` if it shows nothing,
/// because no packet came back.
pub(in crate::agent) fn diagnose(kind: FailureKind) -> Option<(&'static str, &'static str)> {
    Some(match kind {
        FailureKind::Unreachable => return None,
        FailureKind::NoListener => (
            "its machine refuses connections to the port of gossip, so its agent has stopped or is still starting",
            Remedy::StartPeerAgent.text(),
        ),
        FailureKind::Slow => (
            "its machine accepts connections, but its agent does not answer in time",
            "check the load and the free memory of that machine",
        ),
        FailureKind::Closed => (
            "its agent closes the connection without an answer, as one of another cluster or version does",
            "that agent's log says why",
        ),
        FailureKind::OtherKey => (
            "its agent does not have this node's gossip key",
            "give both nodes the same key (`portolan keys` lists them)",
        ),
        FailureKind::OtherCluster => ("it belongs to another cluster", Remedy::MatchCluster.text()),
        FailureKind::Refused => {
            ("its agent does not accept this node as a member", Remedy::CompareIdentities.text())
        }
        FailureKind::NotAdmitted => {
            ("its agent has no admission to this cluster", Remedy::AdmitPeer.text())
        }
    })
}

impl Facts {
    /// Returns the diagnosis of gossip's last connection to an address, unless that failed before `since`. A refusal
    /// never gets old, because gossip forgets it when the node answers again.
    pub(super) fn diagnosis(
        &self,
        ip: IpAddr,
        since: SystemTime,
    ) -> Option<(&'static str, &'static str)> {
        let (_, failure) = self.failures.iter().find(|(at, _)| at.ip() == ip)?;
        diagnose(failure.kind).filter(|_| failure.at >= since || failure.kind.is_refusal())
    }

    /// Says how to open a port of this node, or returns `None` if its rules certainly let the sender in.
    pub(super) fn opening(&self, from: IpAddr, protocol: Protocol, port: u16) -> Option<String> {
        let firewall = self.firewall();
        let verdict = firewall.verdict(protocol, port);
        let closed = [&verdict.closed_beside_docker, &verdict.dropped_early];
        let rule =
            verdict.closing.first().filter(|_| closed.iter().any(|some| some.contains(from)));
        let name = protocol.to_string().to_uppercase();
        if let Some(rule) = rule.filter(|rule| !firewall.opener_overrides(rule)) {
            return Some(format!(
                "this node's rule `{rule}` drops {name} port {port}; let {from} through"
            ));
        }
        (!verdict.let_in.contains(from)).then(|| {
            let command = firewall.opener_to(from, protocol, port);
            format!("let {name} port {port} from {from} through this node's firewall: {command}")
        })
    }

    /// Returns the remedy for a living member of which only the packets to one UDP port are lost.
    pub(super) fn let_in(&self, from: IpAddr, port: u16) -> String {
        self.opening(from, Protocol::Udp, port).unwrap_or_else(|| {
            format!(
                "its agent answers, and this node knows no rule of its own that closes UDP port {port}; let that port from {from} through the network between the nodes, such as a cloud's firewall"
            )
        })
    }

    /// Returns the node's firewall, or one without rules until it has been read.
    pub(super) fn firewall(&self) -> Arc<Firewall> {
        self.planes.as_ref().map(|planes| Arc::clone(&planes.firewall)).unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "evidence/tests.rs"]
mod tests;
