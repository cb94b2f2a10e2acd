//! Handles two nodes with the same name, and nodes that lost their boot number.
//!
//! If a node gets a message from an outdated identity, it replies with the newer identity that it
//! knows. If both identities have the same address, the sender lost its boot number and chooses a
//! higher one. If the addresses differ, the sender contacts the other address. It may have moved
//! from there itself, so it stops only if another node answers. Of two living nodes, the one that
//! started later stops.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use portolan_model::NodeId;

use super::{Core, Output};
use crate::{codec::datagram, identity::Identity};

#[derive(Debug, Default)]
pub(super) struct NameConflict {
    /// The times of the first and the last report that this node is alive at another address.
    reported: Option<(Duration, Duration)>,
    /// The time of the last query to the other address.
    queried: Option<Duration>,
    /// The time at which a seed first refused this node because its name is taken.
    refused: Option<Duration>,
    /// Nodes that contacted this one with the name of a living member: address and time of the last
    /// contact.
    namesakes: BTreeMap<NodeId, (SocketAddr, Duration)>,
}

/// The minimum interval between queries to the other address.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which a namesake is forgotten. It covers the pauses between restarts by a service
/// manager.
const NAMESAKE_EXPIRY: Duration = Duration::from_secs(30);
/// The time without an answer after which the node at the other address counts as dead.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

impl NameConflict {
    /// Returns true if seeds refuse this node. The node must not start a cluster of its own then.
    pub(super) fn is_refused(&self) -> bool {
        self.refused.is_some()
    }
}

impl Core {
    /// Records that a node uses the name of a member that is alive at another address.
    pub(super) fn note_namesake(&mut self, from: Identity, now: Duration) {
        let known = self.name_conflict.namesakes.insert(from.node, (from.addr, now));
        self.dirty |= known.is_none_or(|(addr, _)| addr != from.addr);
    }

    pub(super) fn forget_namesakes(&mut self, now: Duration) {
        let namesakes = &mut self.name_conflict.namesakes;
        let before = namesakes.len();
        namesakes.retain(|_, (_, last)| now.saturating_sub(*last) < NAMESAKE_EXPIRY);
        self.dirty |= namesakes.len() != before;
    }

    /// Returns the nodes that use the name of another member. Excludes nodes that have moved:
    /// members know them by their new address.
    pub(super) fn namesakes(&self) -> BTreeMap<NodeId, SocketAddr> {
        let known = self.membership.known();
        let namesakes = self.name_conflict.namesakes.iter();
        let others = namesakes.filter(|(node, (addr, _))| {
            let member = known.get(node);
            member.is_some_and(|member| member.identity.addr != *addr)
        });
        others.map(|(node, (addr, _))| (*node, *addr)).collect()
    }

    /// Handles a notice from a peer: `known` is the latest identity that the peer knows for this
    /// node.
    pub(super) fn notice(&mut self, sender: NodeId, known: Identity, now: Duration) {
        let me = self.membership.me();
        if known.node != me.node {
            self.stats.drops.misdirected += 1;
        } else if sender == me.node {
            // The other node with this name has replied. If the address is this node's own, the
            // node has received its own datagram.
            if known.addr != me.addr {
                self.resolve_conflict(known, now);
            }
        } else if known.addr != me.addr {
            self.check_other_address(known, now);
        } else {
            self.raise_boot(known.boot, now);
        }
    }

    /// Contacts the address at which another member believes this node to be. If nobody answers,
    /// this node raises its boot number, which replaces the old identity.
    pub(super) fn check_other_address(&mut self, known: Identity, now: Duration) {
        let me = self.membership.me();
        let (since, _) = self
            .name_conflict
            .reported
            .filter(|(_, last)| now.saturating_sub(*last) < ANSWER_TIMEOUT)
            .unwrap_or((now, now));
        self.name_conflict.reported = Some((since, now));
        if now.saturating_sub(since) >= ANSWER_TIMEOUT && known.boot >= me.boot {
            self.name_conflict.reported = None;
            self.raise_boot(known.boot, now);
        } else {
            self.query_address(known.addr, now);
        }
    }

    /// Decides which node keeps the name, after the other one has answered.
    fn resolve_conflict(&mut self, other: Identity, now: Duration) {
        let me = self.membership.me();
        if (other.boot, other.addr) < (me.boot, me.addr) {
            self.yield_name(other.addr);
        } else {
            self.query_address(other.addr, now);
        }
    }

    fn query_address(&mut self, addr: SocketAddr, now: Duration) {
        let recent = |at: Duration| now.saturating_sub(at) < QUERY_INTERVAL;
        if !self.name_conflict.queried.is_some_and(recent) {
            self.name_conflict.queried = Some(now);
            let me = self.membership.me();
            self.send(Identity { addr, ..me }, datagram::notice(self.header(now), &me));
        }
    }

    /// Handles a refusal by a seed because the name is taken. The other members may still remember
    /// this node at its old address, so the node stops only if the refusals last too long.
    pub(super) fn refused_by_seed(&mut self, known: Identity, now: Duration) {
        if self.name_conflict.refused.is_none() {
            tracing::warn!(
                theirs = %known.addr,
                patience = ?self.timing.name_conflict_timeout,
                "a node with this name is alive at another address; waiting, because this may be the node's own old address"
            );
        }
        let since = *self.name_conflict.refused.get_or_insert(now);
        if now.saturating_sub(since) >= self.timing.name_conflict_timeout {
            self.yield_name(known.addr);
        }
    }

    /// Records that a pull succeeded, so the name belongs to this node.
    pub(super) fn accepted_by_seed(&mut self) {
        self.name_conflict.refused = None;
    }

    fn yield_name(&mut self, theirs: SocketAddr) {
        self.leaving = true;
        self.outputs.push(Output::NameTaken { theirs });
    }

    /// Raises this node's boot number above `boot`, which a peer knows for this node. Returns false
    /// if the number is high enough already.
    pub(super) fn raise_boot(&mut self, boot: u64, now: Duration) -> bool {
        if boot <= self.membership.me().boot {
            return false;
        }
        let boot = boot.saturating_add(1);
        tracing::warn!(
            boot,
            "other members have seen a higher boot number for this node, because the number was lost or the clock went back; using an even higher one"
        );
        self.outputs.push(Output::Boot(boot));
        self.table.reboot(boot, now);
        self.membership.reboot(boot, now);
        self.queue.clear_own();
        self.publish_all(now);
        true
    }
}
