//! Handles messages on the streams that this node accepted.

use std::time::Duration;

use bytes::Bytes;

use super::Incoming;
use crate::{
    codec::{
        datagram::{self, Body},
        stream::Message,
    },
    core::{Core, Output, StreamId},
    identity::Identity,
};

/// The maximum number of pulls that a node answers at a time.
const MAX_SERVED: usize = 4;

impl Core {
    pub(super) fn serve(&mut self, stream: StreamId, message: Message, now: Duration) {
        match message {
            Message::Datagram(bytes) => self.serve_datagram(stream, bytes, now),
            Message::Open { from, full, buckets } => {
                if self.pulls.incoming.len() >= MAX_SERVED {
                    self.stats.pulls.busy += 1;
                    self.reply(stream, &Message::Busy);
                    self.outputs.push(Output::Close { stream });
                    return;
                }
                let full = full || self.table.has_owners_down();
                let differing = if full { u64::MAX } else { self.table.differing(&buckets) };
                let known = self.latest_identity(from);
                if known.is_some_and(|(known, alive)| alive && known.addr != from.addr) {
                    self.note_namesake(from, now);
                }
                let answer = Message::Digest {
                    from: self.membership.me(),
                    known,
                    differing,
                    digests: self.table.digests(differing),
                    members: self.membership.updates(),
                };
                let mask = differing;
                self.pulls.incoming.insert(stream, Incoming { from, mask });
                self.reply(stream, &answer);
            }
            Message::Exchange { digests, members, parts } => {
                let Some(Incoming { from, mask }) = self.pulls.incoming.remove(&stream) else {
                    self.outputs.push(Output::Close { stream });
                    return;
                };
                self.stats.pulls.served += 1;
                if !self.accepts(from) {
                    self.stats.drops.stale += 1;
                    self.notify_superseded(from, now);
                    self.outputs.push(Output::Close { stream });
                    return;
                }
                self.learn(from, members, now);
                self.merge(from.node, parts, now);
                let parts = self.parts_for(&digests, mask);
                self.reply(stream, &Message::Parts(parts));
                self.outputs.push(Output::Close { stream });
                self.fetch_first_hand(from.node, &digests, now);
            }
            Message::Digest { .. } | Message::Parts(_) | Message::Busy => {
                self.stats.drops.malformed += 1;
                self.close(stream, now);
            }
        }
    }

    /// Returns the latest identity that this node knows for the peer, and true if it considers the
    /// peer alive.
    fn latest_identity(&self, from: Identity) -> Option<(Identity, bool)> {
        let me = self.membership.me();
        if from.node == me.node {
            return Some((me, true));
        }
        let known = self.membership.known().get(&from.node);
        let known = known.map(|known| (known.identity, known.state.is_active()));
        // A node's records can be known for longer than its membership.
        let boot = self.table.latest_boot(from.node).map(|(boot, _)| boot);
        match (known, boot) {
            (Some((id, alive)), Some(boot)) if boot > id.boot => {
                Some((Identity { boot, ..id }, alive))
            }
            (None, Some(boot)) => Some((Identity { boot, ..from }, false)),
            (known, _) => known,
        }
    }

    /// Returns true if this node knows no later or conflicting identity of the peer.
    pub(super) fn accepts(&self, from: Identity) -> bool {
        let me = self.membership.me();
        let known = self.membership.known().get(&from.node);
        from.node != me.node
            && known.is_none_or(|known| {
                from.generation() >= known.identity.generation()
                    && (from.addr == known.identity.addr || !known.state.is_active())
            })
    }

    /// Sends a peer the newer identity that this node knows for it.
    pub(super) fn notify_superseded(&mut self, from: Identity, now: Duration) {
        let known = self.membership.known().get(&from.node);
        if let Some(known) = known.map(|known| known.identity) {
            self.send(from, datagram::notice(self.header(now), &known));
        }
    }

    /// Handles a datagram that came over a stream. The first reply goes back over the stream.
    fn serve_datagram(&mut self, stream: StreamId, bytes: Bytes, now: Duration) {
        if let Ok((_, Body::Membership(packet))) = datagram::decode(bytes) {
            let sender = packet.header.src.node;
            self.stream_replies = Some((sender, Vec::new()));
            self.membership_packet(sender, packet, now);
            self.run_effects(now);
            let (_, answers) = self.stream_replies.take().unwrap_or((sender, Vec::new()));
            let mut answers = answers.into_iter();
            if let Some(answer) = answers.next() {
                self.reply(stream, &Message::Datagram(answer));
            }
            // Send further messages for the peer as datagrams.
            if let Some(known) = self.membership.known().get(&sender) {
                let peer = known.identity;
                answers.for_each(|bytes| self.send(peer, bytes));
            }
        } else {
            self.stats.drops.malformed += 1;
        }
        self.outputs.push(Output::Close { stream });
    }
}
