//! Encryption of the overlay: the cluster's setting, the steps of a switch, and the nodes' ends of the tunnel.
//!
//! Every node saves and repeats the greatest [`Setting`] that it has seen, so the setting needs no leader and outlives
//! any node. A switch passes several stages. Nodes in neighbouring stages understand each other, and the cluster goes on
//! to the next stage when all nodes have applied the present one.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use ipnetwork::Ipv4Network;
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{DockerPart, DockerPhase, Node, NodeId, Snapshot};

/// The range of the nodes' addresses in the tunnel. It is a part of the reserved 240.0.0.0/4 (RFC 1112), so it competes
/// with no private network.
pub const TUNNEL_RANGE: Ipv4Network =
    Ipv4Network::new_checked(Ipv4Addr::new(247, 0, 0, 0), 8).expect("8 is a prefix length");

/// A step of switching encryption on and off again.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum Stage {
    /// The nodes build the tunnel and test it. The overlay does not use it yet.
    #[n(0)]
    Trial,
    /// The test has failed.
    #[n(1)]
    Failed,
    /// The nodes send through the tunnel, and still accept plain packets.
    #[n(2)]
    Starting,
    /// The nodes send and accept only through the tunnel.
    #[n(3)]
    On,
    /// The nodes accept plain packets again and test them. The overlay still uses the tunnel.
    #[n(4)]
    Opening,
    /// The nodes send plain packets, and still accept those from the tunnel.
    #[n(5)]
    Stopping,
    /// There is no tunnel.
    #[default]
    #[n(6)]
    Off,
}

impl Stage {
    /// Returns true if nodes have the tunnel, and accept packets from it.
    pub const fn has_tunnel(self) -> bool {
        !matches!(self, Self::Failed | Self::Off)
    }

    /// Returns true if nodes send nothing in clear text.
    pub const fn encrypts(self) -> bool {
        matches!(self, Self::Starting | Self::On | Self::Opening)
    }

    /// Returns the stage that follows by itself. Only a command leaves the other stages.
    pub const fn next(self) -> Option<Self> {
        match self {
            Self::Starting => Some(Self::On),
            Self::Stopping => Some(Self::Off),
            Self::Trial | Self::Failed | Self::On | Self::Opening | Self::Off => None,
        }
    }
}

/// The cluster's state of encryption. Of two settings, the greater one counts.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
pub struct Setting {
    /// A number that rises with the first trial after [`Stage::Off`].
    #[n(0)]
    pub round: u32,
    /// The number of trials in this round, and the greatest number once one has passed. So a node whose trials failed
    /// before it joined does not turn encryption off.
    #[n(1)]
    pub trial: u32,
    /// The progress.
    #[n(2)]
    pub stage: Stage,
}

impl Setting {
    /// Returns the setting that begins the next trial.
    #[must_use]
    pub const fn next_trial(self) -> Self {
        let (round, trial) = match self.stage {
            Stage::Off => (self.round.saturating_add(1), 1),
            _ => (self.round, self.trial.saturating_add(1)),
        };
        Self { round, trial, stage: Stage::Trial }
    }

    /// Returns the setting that goes back from [`Stage::Opening`].
    #[must_use]
    pub fn closed_again(self) -> Self {
        self.at(Stage::Off).next_trial().at(Stage::Starting)
    }

    /// Returns the setting by which an operator keeps encryption off that is not on. It loses to a trial of this round
    /// that passes.
    #[must_use]
    pub const fn declined(self) -> Self {
        Self { trial: self.trial.saturating_add(1), stage: Stage::Off, ..self }
    }

    /// Returns true if the last command was to turn encryption off.
    pub fn is_turned_off(self) -> bool {
        self.stage >= Stage::Opening && self != Self::default()
    }

    /// Returns the setting of a later stage.
    #[must_use]
    pub fn at(self, stage: Stage) -> Self {
        let trial = if stage >= Stage::Starting { u32::MAX } else { self.trial };
        Self { trial, stage, ..self }
    }
}

/// A node's claim of an address in the tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct TunnelAddress {
    /// The address, in [`TUNNEL_RANGE`].
    #[n(0)]
    pub ip: Ipv4Addr,
    /// The time of the claim, in Unix milliseconds. Of two claims of one address, the older one wins.
    #[n(1)]
    pub claimed_ms: u64,
    /// True if flows of the fast path know the node by this address ([`Node::label`]).
    #[n(2)]
    pub is_label: bool,
}

/// A node's part in the encryption of the overlay.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize,
)]
pub struct Encryption {
    /// The greatest setting that the node has seen.
    #[n(0)]
    pub setting: Setting,
    /// The setting that the node's kernel follows.
    #[n(1)]
    pub applied: Setting,
    /// The node's address in the tunnel, from its first trial on.
    #[n(2)]
    pub address: Option<TunnelAddress>,
    /// The public key of the node's WireGuard link, while it has one.
    #[n(3)]
    #[cbor(default, with = "minicbor::bytes")]
    pub key: Option<[u8; 32]>,
    /// The UDP port of that link.
    #[n(4)]
    pub port: u16,
    /// The node's part in the encryption of Docker's networks.
    #[n(5)]
    #[serde(default)]
    pub docker: Option<DockerPart>,
    /// The `--data-path-port` of the node's Swarm, if the node is a manager. Workers' engines do not report it.
    #[n(6)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swarm_port: Option<u16>,
}

/// A node's end of the tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelEnd {
    /// The node's address in the tunnel.
    pub address: Ipv4Addr,
    /// The public key, or `None` while the node has no WireGuard link.
    pub key: Option<[u8; 32]>,
    /// The endpoint that the node announces.
    pub endpoint: SocketAddr,
    /// The endpoint on the node's own network, if it is behind 1:1 NAT.
    pub local: Option<SocketAddr>,
    /// The address from which another node's Docker may send through the tunnel.
    pub docker: Option<Ipv4Addr>,
}

impl TunnelEnd {
    /// Returns the addresses from which the node may send, in ascending order.
    pub fn sources(&self) -> Vec<Ipv4Addr> {
        let mut sources: Vec<Ipv4Addr> = self.docker.into_iter().chain([self.address]).collect();
        sources.sort_unstable();
        sources
    }
}

impl Node {
    /// Returns the address that the node has on a link. Behind 1:1 NAT it differs from [`Self::underlay`].
    pub fn own_address(&self) -> IpAddr {
        self.local.unwrap_or(self.underlay)
    }

    /// Returns the address by which flows of the fast path know the node. It must not change when encryption is
    /// switched, so it is the underlay address of a node that was a member before. Other nodes may have no unique IPv4
    /// address, and use the one in the tunnel.
    pub fn label(&self) -> Option<Ipv4Addr> {
        match (self.encryption.and_then(|own| own.address), self.underlay) {
            (Some(address), _) if address.is_label => Some(address.ip),
            (_, IpAddr::V4(ip)) => Some(ip),
            (_, IpAddr::V6(_)) => None,
        }
    }
}

impl Snapshot {
    /// Returns all nodes, including this one and those that are away.
    pub fn all_nodes(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        self.nodes.iter().chain(&self.away).map(|(id, node)| (id, &**node))
    }

    /// Returns the cluster's state of encryption.
    pub fn encryption(&self) -> Setting {
        let settings = self.all_nodes().filter_map(|(_, node)| Some(node.encryption?.setting));
        settings.max().unwrap_or_default()
    }

    /// Returns the nodes whose kernels do not follow the cluster's setting yet.
    pub fn behind_in_encryption(&self) -> impl Iterator<Item = &Node> {
        let setting = self.encryption();
        let nodes = self.all_nodes().map(|(_, node)| node);
        nodes.filter(move |node| node.encryption.unwrap_or_default().applied != setting)
    }

    /// Returns the ends of the tunnel. A contested address is listed only for the node that keeps it.
    pub fn tunnel_ends(&self) -> BTreeMap<NodeId, TunnelEnd> {
        let mut of_docker = self.docker_peers();
        of_docker.retain(|_, (_, phase)| *phase > DockerPhase::Plain);
        let claims = self.all_nodes().filter_map(|(id, node)| {
            let own = node.encryption?;
            let claim = own.address.filter(|claim| TUNNEL_RANGE.contains(claim.ip))?;
            let end = TunnelEnd {
                address: claim.ip,
                key: own.key,
                endpoint: SocketAddr::new(node.underlay, own.port),
                local: node.local.map(|ip| SocketAddr::new(ip, own.port)),
                docker: of_docker.get(id).map(|(address, _)| *address),
            };
            Some((claim.claimed_ms, *id, end))
        });
        let mut claims: Vec<_> = claims.collect();
        claims.sort_by_key(|(claimed_ms, id, end)| (end.address, *claimed_ms, *id));
        claims.dedup_by_key(|(.., end)| end.address);
        claims.into_iter().map(|(_, id, end)| (id, end)).collect()
    }

    /// Chooses an address in the tunnel for this node. The first choice follows from the node's id, so nodes that
    /// choose at the same time rarely collide.
    pub fn free_tunnel_address(&self) -> Option<Ipv4Addr> {
        let [a, b, c, ..] = *self.me.as_bytes();
        let (first, hosts) = (u32::from_be_bytes([0, a, b, c]), TUNNEL_RANGE.size() - 2);
        let ends = self.tunnel_ends();
        let mut all = (0..hosts).filter_map(|step| TUNNEL_RANGE.nth(1 + (first + step) % hosts));
        all.find(|ip| ends.iter().all(|(id, end)| *id == self.me || end.address != *ip))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_turns_encryption_off() {
        let (new, trial) = (Setting::default(), Setting::default().next_trial());
        let (failed, on) = (trial.at(Stage::Failed), trial.at(Stage::On));
        assert!(![new, trial, failed, on].into_iter().any(Setting::is_turned_off));
        assert!(on.at(Stage::Off).is_turned_off());
        for before in [new, trial, failed] {
            let declined = before.declined();
            assert!(declined.is_turned_off() && before < declined && declined < on, "{before:?}");
            assert!(declined.next_trial() > declined && !declined.next_trial().is_turned_off());
        }
    }

    /// A node that is one stage ahead must neither refuse what the others send, nor send what they refuse.
    #[test]
    fn neighbouring_stages_understand_each_other() {
        use Stage::{Failed, Off, On, Opening, Starting, Stopping, Trial};
        let accepts =
            |to: Stage, from: Stage| if from.encrypts() { to.has_tunnel() } else { to != On };
        let by_command =
            [(Off, Trial), (Trial, Failed), (Trial, Starting), (On, Opening), (Opening, Stopping)];
        let by_itself = [Starting, Stopping].map(|stage| (stage, stage.next().unwrap()));
        for (before, after) in by_command.into_iter().chain(by_itself) {
            assert!(accepts(before, after) && accepts(after, before), "{before:?} and {after:?}");
            assert!(before == Off || before < after);
        }
    }
}
