//! The proof that the fast path works on this kernel, and towards each other node (`bpf/proof.h`).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    thread,
    time::{Duration, Instant},
};

use etherparse::PacketBuilder;
use portolan_model::{INGRESS_VNI, NodeId};
use portolan_plane::OpError;

use super::EbpfPlane;
use crate::{
    error::Doing,
    layout::{HANDOVER_DONE, host_order},
    maps::read,
};

/// The longest wait for the first probe.
const OWN_TIMEOUT: Duration = Duration::from_millis(500);
/// The time for which a node that does not return probes is still believed, as its record says.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of sending a packet through the programs and the tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Proof {
    /// No packet was sent yet, because the node has no network, or another build's programs still serve.
    #[default]
    Pending,
    /// A packet has come back.
    Passed,
    /// The kernel did not let the programs send the packet.
    NotSent,
    /// The packet was sent, and did not come back.
    Lost,
}

/// The state of the proofs.
#[derive(Debug, Default)]
pub(super) struct Proofs {
    own: Proof,
    /// The nodes that have not returned a probe yet, with the time of the first one.
    waiting: BTreeMap<NodeId, Instant>,
    /// The nodes that have waited for longer than [`PEER_TIMEOUT`].
    failed: BTreeSet<NodeId>,
}

impl Proofs {
    /// Returns false if new flows must not take the fast path to the tasks of a node.
    pub(super) fn allow(&self, node: NodeId) -> bool {
        matches!(self.own, Proof::Pending | Proof::Passed) && !self.failed.contains(&node)
    }
}

impl EbpfPlane {
    /// Sends a probe to this node and to each peer, unless one has come back before. Call this after
    /// [`Self::configure`], and every second while [`Self::is_proving`]. New flows are left to the relay where the proof
    /// fails. Returns true if that has changed.
    ///
    /// # Errors
    /// The maps cannot be read or written.
    pub fn prove(&mut self) -> Result<bool, OpError> {
        let host = self.maps.host.get(&0, 0).doing("read the settings")?;
        let (Some(own), Some(&network), HANDOVER_DONE) =
            (self.node_config.underlay, self.places.get(&INGRESS_VNI), host.handover)
        else {
            return Ok(false);
        };
        let proven = read(&self.maps.proven, "the proofs")?;
        let is_due = |ip: &Ipv4Addr| !proven.contains_key(&host_order(*ip));
        // A node that is away is believed.
        let peers = self.node_config.peers.iter();
        let peers = peers.filter(|(_, ip)| is_due(ip) && !self.node_config.away.contains(ip));
        let peers: BTreeMap<NodeId, Ipv4Addr> = peers.map(|(id, ip)| (*id, *ip)).collect();
        let targets = peers.values().chain(proven.is_empty().then_some(&own));
        let sent = targets.filter(|to| self.probe(own, **to, network)).count();
        // The kernel passes a packet to this node on before the call returns, unless it is busy. An answer of a peer proves
        // as much.
        let has_answer = || self.maps.proven.keys().next().is_some();
        let (begun, is_first) = (Instant::now(), self.proofs.own == Proof::Pending);
        while is_first && sent > 0 && !has_answer() && begun.elapsed() < OWN_TIMEOUT {
            thread::park_timeout(Duration::from_millis(2));
        }
        let proof = match (has_answer(), sent) {
            (true, _) => Proof::Passed,
            (false, 0) => Proof::NotSent,
            (false, _) => Proof::Lost,
        };
        let members: BTreeSet<u32> =
            self.node_config.peers.values().chain([&own]).map(|ip| host_order(*ip)).collect();
        // The last proof stays, whichever node gave it.
        for gone in proven.keys().skip(1).filter(|node| !members.contains(node)) {
            self.maps.proven.remove(gone).doing("remove a node's proof")?;
        }
        let since = |id: &NodeId| self.proofs.waiting.get(id).copied().unwrap_or_else(Instant::now);
        let waiting: BTreeMap<_, _> = peers.keys().map(|id| (*id, since(id))).collect();
        let failed = waiting.iter().filter(|(_, since)| since.elapsed() > PEER_TIMEOUT);
        let now = Proofs { own: proof, failed: failed.map(|(id, _)| *id).collect(), waiting };
        let works = |proofs: &Proofs| matches!(proofs.own, Proof::Pending | Proof::Passed);
        let changed = works(&now) != works(&self.proofs) || now.failed != self.proofs.failed;
        self.proofs = now;
        if changed {
            self.place_again(&super::Moved::All).into_iter().next().map_or(Ok(()), Err)?;
        }
        Ok(changed)
    }

    /// Returns the result of the proof on this node.
    pub const fn proof(&self) -> Proof {
        self.proofs.own
    }

    /// Returns the peers that answer otherwise, but return no probe.
    pub const fn unproven_peers(&self) -> &BTreeSet<NodeId> {
        &self.proofs.failed
    }

    /// Returns true while a probe has not come back.
    pub fn is_proving(&self) -> bool {
        matches!(self.proofs.own, Proof::NotSent | Proof::Lost) || !self.proofs.waiting.is_empty()
    }

    /// Sends a probe to a node. Returns true on success.
    fn probe(&self, own: Ipv4Addr, to: Ipv4Addr, network: u32) -> bool {
        let mac = [2, 0, 0, 0, 0, 0];
        let ip = PacketBuilder::ethernet2(mac, mac).ipv4(own.octets(), to.octets(), 64);
        let mut frame = Vec::new();
        ip.udp(0, network as u16).write(&mut frame, &[]).is_ok() && self.send(&frame)
    }
}
