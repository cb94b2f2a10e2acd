//! Gossip among restricted workers: a node believes a worker only about that worker itself.
//!
//! Every datagram and every stream proves its sender by that node's own key. A signer holds only what it has from the owners or
//! from other signers, so it may pass everything on. Signatures on records would not do: a forged change with a high sequence
//! number would keep the true ones out of a log.
//!
//! So each node sends its changes to all members itself, and fetches what it has missed from the owner or from a signer.

use std::time::Duration;

use bytes::Bytes;
use foca::State;
use portolan_model::NodeId;

use super::Core;
use crate::codec::{datagram, members::Update, records::Digest};

/// The number of times that an owner sends a change to each member.
pub(super) const TRANSMISSIONS: u32 = 2;
/// The number of datagrams in one round from which on each member gets only one.
const ROUND_BUDGET: usize = 256;
/// The number of owners from which a node pulls at a time.
const MAX_PULLS: usize = 8;

impl Core {
    pub(super) fn is_restricted(&self) -> bool {
        self.admitted.roles.is_restricted()
    }

    /// Returns true if a sender's word about a node counts.
    pub(super) fn speaks_for(&self, sender: NodeId, node: NodeId) -> bool {
        sender == node || self.admitted.roles.trusts(sender)
    }

    /// Queues another node's change, unless the members would ignore it.
    pub(super) fn pass_on(&mut self, owner: NodeId, key: Bytes) {
        if self.speaks_for(self.me().node, owner) {
            let times = if self.is_restricted() { 1 } else { self.transmissions() };
            self.queue.push(owner, key, times, false);
        }
    }

    /// Sends the same few datagrams with queued changes to all members.
    pub(super) fn send_changes_to_all(&mut self, now: Duration) {
        let peers = self.membership.peers().to_vec();
        let Some(datagrams) = ROUND_BUDGET.checked_div(peers.len()) else { return };
        for _ in 0..datagrams.min(self.timing.fanout).max(1) {
            let groups = self.queue.fill(&self.table);
            if groups.is_empty() {
                break;
            }
            let groups = groups.iter().map(|((owner, boot), it)| (*owner, *boot, it.as_slice()));
            let bytes = datagram::deltas(self.header(now), groups);
            for peer in &peers {
                self.send(*peer, bytes.clone());
            }
        }
    }

    /// Pulls what a worker says that it has and this node lacks. A signer saves the pulls from several owners.
    pub(super) fn fetch_first_hand(&mut self, peer: NodeId, theirs: &[Digest], now: Duration) {
        let missed =
            theirs.iter().filter(|it| !self.speaks_for(peer, it.owner) && self.table.is_behind(it));
        let missed = missed.map(|it| it.owner).filter(|owner| self.may_pull(*owner, now));
        let mut sources: Vec<NodeId> = missed.take(MAX_PULLS).collect();
        let mut signers = self.admitted.roles.signers.keys().copied();
        if let Some(signer) =
            signers.find(|it| self.may_pull(*it, now)).filter(|_| sources.len() > 1)
        {
            sources = vec![signer];
        }
        for source in sources {
            self.pull_at_once(source);
        }
    }

    /// Returns true if a pull from a member gives this node all that it can get. `members` are that member's reports.
    pub(super) fn completes_view(&self, peer: NodeId, members: &[Update]) -> bool {
        let roles = &self.admitted.roles;
        let living = members.iter().filter(|it| it.state() != State::Down).map(|it| it.id().node);
        roles.trusts(peer)
            || living.filter(|node| *node != self.me().node).all(|node| !roles.is_signer(node))
    }
}
