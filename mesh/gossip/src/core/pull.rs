//! Streams: joining, pulls, and pings over TCP.

mod client;
mod server;

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use bytes::Bytes;
use foca::State;
use portolan_model::NodeId;

use super::{Core, Output, StreamId, Timer};
use crate::{
    codec::{
        datagram,
        members::Update,
        records::{Digest, Part},
        stream::Message,
    },
    identity::Identity,
    table::log::LEFT,
    view::MemberState,
};

/// The number of members that a node contacts at a time when all other members are down.
const MAX_ANNOUNCES: usize = 16;
/// The number of nodes from which a node pulls at a time to join a cluster: seeds, and members that
/// are down.
const MAX_JOINS: usize = 3;
/// The maximum bytes of records that each side sends in one pull. The next pull brings the rest.
const BUDGET: usize = 4 << 20;
/// Every tenth random pull compares all records, even if the hashes are equal.
const FULL_PULL_EVERY: u64 = 10;
/// The first and the longest pause between pulls from a peer, after a pull that failed or changed
/// nothing. Each further such pull doubles the pause.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(1));
/// The first and the longest interval between attempts to join while the node has no peers.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));
/// The interval between attempts to reach missing seeds while the node has peers.
const RETRY_SEED: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
enum Outgoing {
    Ping(NodeId),
    Pull {
        /// The peer's id, or `None` until the peer has sent it.
        peer: Option<NodeId>,
        /// True if the pull has changed something.
        useful: bool,
        /// True if this node is synced after the pull.
        completes: bool,
    },
}

impl Outgoing {
    fn peer(self) -> Option<NodeId> {
        match self {
            Self::Ping(peer) => Some(peer),
            Self::Pull { peer, .. } => peer,
        }
    }
}

#[derive(Debug)]
struct Incoming {
    from: Identity,
    mask: u64,
}

/// The open streams, and the state that decides when to pull.
#[derive(Debug, Default)]
pub(super) struct Pulls {
    count: u64,
    outgoing: BTreeMap<u64, (SocketAddr, Outgoing)>,
    incoming: BTreeMap<StreamId, Incoming>,
    last: Option<Duration>,
    /// For each peer: the end of the current pause, and the length of the next one.
    backoff: BTreeMap<NodeId, (Duration, Duration)>,
    joins: u32,
    join_at: Duration,
    random: u64,
}

impl Pulls {
    pub(super) fn end_pauses(&mut self) {
        self.backoff.clear();
    }
}

impl Core {
    /// Pulls from seeds that are not members yet. A node without peers also tries members that are
    /// down.
    pub(super) fn join(&mut self, now: Duration) {
        if now < self.pulls.join_at {
            return;
        }
        if !self.synced && now >= self.timing.join && !self.name_conflict.is_refused() {
            tracing::info!("no seed has answered yet; starting without them and retrying");
            self.set_synced(now);
        }
        let alone = self.membership.peers().is_empty();
        let joined: Vec<SocketAddr> = self.membership.peers().iter().map(|p| p.addr).collect();
        let mut candidates: Vec<SocketAddr> =
            self.seeds.iter().copied().filter(|seed| !joined.contains(seed)).collect();
        if alone {
            let down = self.membership.known().values();
            let down = down.filter(|known| known.state == MemberState::Down);
            let down: Vec<Identity> = down.map(|known| known.identity).collect();
            candidates.extend(down.iter().map(|id| id.addr));
            // While all other members are down, foca does not contact them. Pulls alone are not
            // enough: a TCP connection can hang for seconds after the address is reachable again.
            for id in down.into_iter().take(MAX_ANNOUNCES) {
                self.membership.announce_to(id, now);
            }
        }
        let wanted = if alone || !self.synced { MAX_JOINS } else { 1 };
        for _ in 0..wanted.min(candidates.len()) {
            let index = rand::RngExt::random_range(&mut self.rng, 0..candidates.len());
            let addr = candidates.swap_remove(index);
            let busy = self.pulls.outgoing.values().any(|(to, _)| *to == addr);
            if !busy {
                self.open_pull(addr, None, false);
            }
        }
        let next = if alone || !self.synced {
            self.pulls.joins += 1;
            let wait = (RETRY.0 * self.pulls.joins.min(4)).min(RETRY.1);
            wait / 2 + self.jitter(wait / 2)
        } else {
            self.pulls.joins = 0;
            RETRY_SEED / 2 + self.jitter(RETRY_SEED)
        };
        let next = if self.synced {
            now + next
        } else {
            (now + next).min(self.timing.join.max(now + RETRY.0 / 5))
        };
        self.join_at(next);
    }

    /// Schedules the next attempt to join. This replaces the previous schedule.
    pub(super) fn join_at(&mut self, at: Duration) {
        self.pulls.join_at = at;
        self.timers.set(at, 9, Timer::Join);
    }

    /// Pulls from a peer whose data differs, unless pulls from it are paused.
    pub(super) fn want_pull(&mut self, peer: NodeId, now: Duration) {
        let waits = self.pulls.backoff.get(&peer);
        if waits.is_none_or(|(until, _)| *until <= now) {
            self.begin_pull(peer, false, now);
        }
    }

    pub(super) fn begin_pull(&mut self, peer: NodeId, full: bool, now: Duration) {
        let recent = |last: Duration| now.saturating_sub(last) < self.timing.pull;
        let known = self.membership.known().get(&peer);
        let Some(known) = known.filter(|known| known.state.is_active()) else {
            return;
        };
        if peer == self.membership.me().node || self.pulls.last.is_some_and(recent) {
            return;
        }
        let addr = known.identity.addr;
        let spread = self.jitter(self.timing.pull / 5);
        self.pulls.last = Some(now + spread);
        self.open_pull(addr, Some(peer), full);
    }

    /// Returns true if another member is alive, and no pull from it is open or paused.
    pub(super) fn may_pull(&self, peer: NodeId, now: Duration) -> bool {
        peer != self.me().node
            && self.membership.known().get(&peer).is_some_and(|known| known.state.is_active())
            && self.pulls.backoff.get(&peer).is_none_or(|(until, _)| *until <= now)
            && self.pulls.outgoing.values().all(|(_, it)| it.peer() != Some(peer))
    }

    /// Pulls from a member, however recent the last pull is.
    pub(super) fn pull_at_once(&mut self, peer: NodeId) {
        if let Some(addr) = self.address_of(peer) {
            self.open_pull(addr, Some(peer), false);
        }
    }

    /// Returns the records that a peer lacks, as far as it takes them from this node.
    pub(super) fn parts_for(&self, theirs: &[Digest], mask: u64) -> Vec<Part> {
        self.table.parts(theirs, (mask, |owner| self.speaks_for(self.me().node, owner)), BUDGET)
    }

    /// Pulls from a random peer, even if the hashes are equal.
    pub(super) fn pull_random(&mut self, now: Duration) {
        self.pulls.random += 1;
        let full = self.pulls.random.is_multiple_of(FULL_PULL_EVERY);
        if let Some(peer) = self.choose(1).first() {
            self.begin_pull(peer.node, full, now);
        }
    }

    fn open_pull(&mut self, addr: SocketAddr, peer: Option<NodeId>, full: bool) {
        let message = Message::Open {
            from: self.membership.me(),
            full: full || !self.synced || self.table.has_owners_down(),
            buckets: Box::new(*self.table.buckets()),
        };
        self.stats.pulls.started += 1;
        let request = Outgoing::Pull { peer, useful: false, completes: !self.is_restricted() };
        self.open(addr, request, &message);
    }

    /// Repeats a ping over a stream.
    pub(super) fn ping_by_stream(&mut self, to: Identity, message: &[u8], now: Duration) {
        let message = Message::Datagram(datagram::membership(self.header(now), message));
        self.open(to.addr, Outgoing::Ping(to.node), &message);
    }

    fn open(&mut self, to: SocketAddr, request: Outgoing, message: &Message) {
        self.pulls.count += 1;
        let stream = self.pulls.count;
        self.pulls.outgoing.insert(stream, (to, request));
        let bytes = message.encode();
        self.outputs.push(Output::Open { stream, to, bytes });
    }

    /// Handles the end of a stream: closed by the peer, failed, or timed out.
    pub(super) fn closed(&mut self, stream: StreamId, now: Duration) {
        match stream {
            StreamId::In(_) => {
                self.pulls.incoming.remove(&stream);
            }
            StreamId::Out(id) => {
                let Some((_, request)) = self.pulls.outgoing.remove(&id) else {
                    return;
                };
                if let Some(peer) = request.peer() {
                    self.attempts.streams.add(peer, now);
                }
                if let Outgoing::Pull { peer, .. } = request {
                    self.stats.pulls.failed += 1;
                    self.back_off(peer, now);
                }
            }
        }
    }

    pub(super) fn message(
        &mut self,
        (stream, sender): (StreamId, Option<NodeId>),
        bytes: Bytes,
        now: Duration,
    ) {
        let message = match Message::decode(bytes) {
            Ok(message) if self.is_restricted() && !self.is_from(sender, stream, &message) => {
                self.stats.drops.misdirected += 1;
                self.close(stream, now);
                return;
            }
            Ok(message) if !self.leaving => message,
            Ok(_) => {
                self.close(stream, now);
                return;
            }
            Err(_) => {
                self.stats.drops.malformed += 1;
                self.close(stream, now);
                return;
            }
        };
        match stream {
            StreamId::In(_) => self.serve(stream, message, now),
            StreamId::Out(id) => self.handle_reply(id, message, now),
        }
    }

    /// Returns true if a message comes from the node that it, or an earlier one on its stream, names as the sender.
    fn is_from(&self, sender: Option<NodeId>, stream: StreamId, message: &Message) -> bool {
        let named = match (message, stream) {
            (Message::Open { from, .. } | Message::Digest { from, .. }, _) => Some(from.node),
            (Message::Datagram(bytes), _) => datagram::source(bytes.clone()).map(|it| it.node),
            (_, StreamId::Out(id)) => self.pulls.outgoing.get(&id).and_then(|(_, it)| it.peer()),
            (_, StreamId::In(_)) => self.pulls.incoming.get(&stream).map(|it| it.from.node),
        };
        matches!(message, Message::Busy) || sender.is_some() && named == sender
    }

    pub(super) fn close(&mut self, stream: StreamId, now: Duration) {
        self.closed(stream, now);
        self.outputs.push(Output::Close { stream });
    }

    pub(super) fn reply(&mut self, stream: StreamId, message: &Message) {
        let bytes = message.encode();
        self.outputs.push(Output::Send { stream, bytes });
    }

    pub(super) fn learn(&mut self, from: Identity, members: Vec<Update>, now: Duration) {
        let first = Update::new(from, 0, State::Alive);
        let members = members
            .into_iter()
            .filter(|update| *update.id() != from || update.state() != State::Down);
        self.membership.learn(from.node, [first].into_iter().chain(members).collect(), now);
        self.run_effects(now);
    }

    /// Merges records that `peer` sent. Returns true if something changed.
    pub(super) fn merge(&mut self, peer: NodeId, parts: Vec<Part>, now: Duration) -> bool {
        let before = self.table.hash();
        let mut useful = false;
        for part in parts {
            let (owner, boot) = (part.owner, part.boot);
            if !self.speaks_for(peer, owner) {
                self.stats.drops.hearsay += 1;
                continue;
            }
            let (fresh, full) = self.table.merge(part, owner == peer, now);
            if full {
                self.count_over_limit(owner);
            }
            useful |= !fresh.is_empty();
            // Many new records mean that this node was behind. Other nodes already have these
            // records.
            let pass_on = fresh.len() <= MAX_PASSED_ON;
            for key in fresh {
                if key == LEFT {
                    self.membership.departed(owner, boot, now);
                }
                if pass_on {
                    self.pass_on(owner, key);
                }
            }
        }
        useful || before != self.table.hash()
    }

    /// Removes pauses some time after their end. Until then, the next pause is longer.
    pub(super) fn expire_pulls(&mut self, now: Duration) {
        self.pulls.backoff.retain(|_, (until, next)| *until + *next > now);
    }

    pub(super) fn back_off(&mut self, peer: Option<NodeId>, now: Duration) {
        if let Some(peer) = peer {
            let wait = self.pulls.backoff.get(&peer).map_or(BACKOFF.0, |b| b.1);
            let next = (wait * 2).min(BACKOFF.1);
            self.pulls.backoff.insert(peer, (now + wait, next));
        }
    }

    pub(super) fn set_synced(&mut self, now: Duration) {
        if !std::mem::replace(&mut self.synced, true) {
            self.dirty = true;
            self.publish_all(now);
        }
    }

    /// Queues all own records for sending.
    pub(super) fn publish_all(&mut self, now: Duration) {
        let me = self.membership.me().node;
        let times = self.transmissions();
        for key in self.table.own_keys() {
            self.queue.push(me, key, times, true);
        }
        self.refresh_hashes(now);
        self.send_changes(self.timing.fanout, now);
    }
}

/// The maximum number of changes per owner that a node passes on after a pull.
const MAX_PASSED_ON: usize = 16;
