//! Handles datagrams from other members.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use portolan_model::NodeId;

use super::Core;
use crate::{
    codec::{
        DecodeError,
        datagram::{self, Body, Header},
        members::MembershipMessage,
        records::Delta,
    },
    membership::MembershipError,
    table::log::{Applied, LEFT},
};

impl Core {
    /// Returns the address that a member advertises.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.membership.known().get(&node).map(|known| known.identity.addr)
    }

    pub(super) fn datagram(&mut self, sender: NodeId, bytes: Bytes, now: Duration) {
        if self.leaving {
            return;
        }
        let (header, body) = match datagram::decode(bytes) {
            Ok(decoded) => decoded,
            Err(DecodeError::Unknown { what: "datagram", .. }) => {
                self.stats.drops.version += 1;
                return;
            }
            Err(_) => {
                self.stats.drops.malformed += 1;
                return;
            }
        };
        self.attempts.datagrams.clear(sender);
        match body {
            Body::Notice(_) if !self.speaks_for(sender, self.me().node) => {
                self.stats.drops.hearsay += 1;
            }
            Body::Notice(known) => self.notice(sender, known, now),
            _ if sender == self.membership.me().node => self.stats.drops.misdirected += 1,
            Body::Membership(packet) => {
                self.membership_packet(sender, packet, now);
                self.compare(sender, header, now);
            }
            Body::Deltas(deltas) => {
                if let Some(known) = self.membership.known().get(&sender)
                    && known.identity.boot > header.boot
                {
                    self.stats.drops.stale += 1;
                    return;
                }
                for delta in deltas {
                    if self.speaks_for(sender, delta.owner) {
                        self.delta(delta, now);
                    } else {
                        self.stats.drops.hearsay += 1;
                    }
                }
                self.compare(sender, header, now);
            }
        }
    }

    pub(super) fn membership_packet(
        &mut self,
        sender: NodeId,
        packet: MembershipMessage,
        now: Duration,
    ) {
        let src = packet.header.src;
        match self.membership.receive(sender, packet, now) {
            Ok(()) | Err(MembershipError::Protocol) => {}
            Err(MembershipError::Misdirected) => self.stats.drops.misdirected += 1,
            Err(MembershipError::Limit) => self.stats.drops.limit += 1,
            Err(MembershipError::Superseded(known)) => {
                self.stats.drops.stale += 1;
                self.send(src, datagram::notice(self.header(now), &known));
            }
        }
    }

    fn delta(&mut self, delta: Delta, now: Duration) {
        let (owner, boot) = (delta.owner, delta.boot);
        let key = delta.change.key.clone();
        match self.table.apply(delta, now) {
            Applied::Stale => {}
            Applied::Full => self.count_over_limit(owner),
            Applied::Fresh => {
                if key == LEFT {
                    self.membership.departed(owner, boot, now);
                }
                self.pass_on(owner, key);
            }
        }
    }

    /// Counts data that exceeds a limit, and logs the first case.
    pub(super) fn count_over_limit(&mut self, owner: NodeId) {
        if self.stats.drops.limit == 0 {
            tracing::warn!(%owner, "there are more members, owners or records than the limits allow; the excess is dropped and counted");
        }
        self.stats.drops.limit += 1;
    }

    /// Compares the sender's hashes with this node's. If they differ although nothing has changed
    /// for a while, a message got lost, and a pull repairs it.
    fn compare(&mut self, sender: NodeId, header: Header, now: Duration) {
        if (header.table, header.members) == self.hashes {
            return;
        }
        let quiet = self.timing.quiet;
        let ours = now.saturating_sub(self.hashes_since);
        if Duration::from_millis(u64::from(header.quiet)) > quiet && ours > quiet {
            self.stats.hash_mismatches += 1;
            self.want_pull(sender, now);
        } else if self.queue.is_overfull() {
            self.want_pull(sender, now);
        }
    }
}
