//! Handles replies on the streams that this node opened.

use std::time::Duration;

use super::Outgoing;
use crate::{
    codec::{
        datagram::{self, Body},
        stream::Message,
    },
    core::{Core, Output, StreamId},
    identity::Identity,
};

impl Core {
    pub(super) fn handle_reply(&mut self, id: u64, message: Message, now: Duration) {
        let stream = StreamId::Out(id);
        let Some(&(_, request)) = self.pulls.outgoing.get(&id) else {
            self.outputs.push(Output::Close { stream });
            return;
        };
        if let Some(peer) = request.peer() {
            self.attempts.streams.clear(peer);
        }
        match (request, message) {
            (Outgoing::Ping(_), Message::Datagram(bytes)) => {
                self.pulls.outgoing.remove(&id);
                self.outputs.push(Output::Close { stream });
                if let Ok((_, Body::Membership(packet))) = datagram::decode(bytes) {
                    let sender = packet.header.src.node;
                    self.membership_packet(sender, packet, now);
                } else {
                    self.stats.drops.malformed += 1;
                }
            }
            (
                Outgoing::Pull { .. },
                Message::Digest { from, known, differing, digests, members },
            ) => {
                if !self.accepts(from) {
                    self.stats.drops.stale += 1;
                    self.notify_superseded(from, now);
                    self.close(stream, now);
                    return;
                }
                let known = known.filter(|_| self.speaks_for(from.node, self.me().node));
                if !self.is_accepted(known, now) {
                    self.close(stream, now);
                    return;
                }
                let before = self.membership.hash();
                let completes = self.completes_view(from.node, &members);
                self.learn(from, members, now);
                let parts = self.parts_for(&digests, differing);
                let useful = !parts.is_empty() || before != self.membership.hash();
                if let Some((_, request)) = self.pulls.outgoing.get_mut(&id) {
                    *request = Outgoing::Pull { peer: Some(from.node), useful, completes };
                }
                let answer = Message::Exchange {
                    digests: self.table.digests(differing),
                    members: self.membership.updates(),
                    parts,
                };
                self.reply(stream, &answer);
                self.fetch_first_hand(from.node, &digests, now);
            }
            (Outgoing::Pull { peer, useful, completes }, Message::Parts(parts)) => {
                let owner = peer.unwrap_or(self.membership.me().node);
                let useful = self.merge(owner, parts, now) || useful;
                self.pulls.outgoing.remove(&id);
                self.outputs.push(Output::Close { stream });
                if useful {
                    self.stats.pulls.useful += 1;
                    if let Some(peer) = peer {
                        self.pulls.backoff.remove(&peer);
                    }
                } else {
                    self.back_off(peer, now);
                }
                self.accepted_by_seed();
                if completes {
                    self.set_synced(now);
                }
            }
            _ => {
                self.close(stream, now);
            }
        }
    }

    /// Returns false if this node must end the pull: another node has its name, or its boot number
    /// was too low.
    fn is_accepted(&mut self, known: Option<(Identity, bool)>, now: Duration) -> bool {
        let me = self.membership.me();
        let Some((known, alive)) = known.filter(|(known, _)| known.node == me.node) else {
            return true;
        };
        if known.addr != me.addr && alive {
            if self.membership.peers().is_empty() {
                self.refused_by_seed(known, now);
            } else {
                self.check_other_address(known, now);
            }
            return false;
        }
        if self.raise_boot(known.boot, now) {
            // The pull began with the old boot number. Pull again with the new one.
            self.join_at(now);
            return false;
        }
        true
    }
}
