//! The complete protocol as a step function: `(now, input) -> outputs`.
//!
//! The core has no socket, clock or thread. All random choices come from one seeded generator, and
//! none depends on the order of a hash map. So the same inputs always give the same outputs.

mod admitted;
mod blocked;
mod first_hand;
mod name_conflict;
mod pull;
mod receive;
mod report;
mod timers;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use portolan_model::NodeId;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    codec::datagram::{self, Header},
    config::{Limits, Timing},
    identity::Identity,
    membership::{Effect, Membership, MembershipTimer, transmissions},
    queue::Queue,
    stats::Stats,
    table::{
        Table,
        log::{AWAY, LEFT},
    },
    view::Admitted,
};
use blocked::Attempts;
use name_conflict::NameConflict;
use pull::Pulls;
use timers::Timers;

/// The settings of a core.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) me: Identity,
    pub(crate) name: String,
    pub(crate) seeds: Vec<SocketAddr>,
    pub(crate) limits: Limits,
    pub(crate) timing: Timing,
    /// The wall clock at time zero. Only used for display.
    pub(crate) epoch: SystemTime,
    pub(crate) seed: u64,
}

/// The id of a TCP stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StreamId {
    /// Opened by this core.
    Out(u64),
    /// Accepted by the driver.
    In(u64),
}

/// An event for the core. The driver has already authenticated messages.
#[derive(Debug)]
pub(crate) enum Input {
    Datagram {
        sender: NodeId,
        bytes: Bytes,
    },
    Message {
        stream: StreamId,
        /// The member at the other end, if it has shown its own key.
        sender: Option<NodeId>,
        bytes: Bytes,
    },
    Closed {
        stream: StreamId,
    },
    Records(BTreeMap<Bytes, Bytes>),
    Join(Vec<SocketAddr>),
    /// Only these nodes may be members from now on.
    Admitted(Admitted),
    Leave,
    /// Stop this node. The other nodes keep its records for this time.
    Pause(Duration),
    /// Send a datagram without content to this address.
    Greet(SocketAddr),
    Tick,
}

/// An action that the driver must take. The order matters.
#[derive(Debug)]
pub(crate) enum Output {
    Datagram {
        /// The node that must be able to decrypt the datagram, or `None` for anybody with the shared key.
        node: Option<NodeId>,
        to: SocketAddr,
        bytes: Bytes,
    },
    Open {
        stream: u64,
        to: SocketAddr,
        bytes: Bytes,
    },
    Send {
        stream: StreamId,
        bytes: Bytes,
    },
    Close {
        stream: StreamId,
    },
    /// Save this boot number.
    Boot(u64),
    /// Another living node has this node's name. This node must stop.
    NameTaken {
        theirs: SocketAddr,
    },
    /// This node has told other members that it leaves or pauses. No output follows.
    Left,
}

/// An action that the core has scheduled.
#[derive(Debug)]
enum Timer {
    Membership(MembershipTimer),
    Repeat {
        to: Identity,
        message: Bytes,
    },
    Gossip,
    Expire,
    Join,
    Pull(NodeId),
    PullRandom,
    /// Announce a second time that this node leaves or pauses.
    AnnounceEnd(Bytes),
}

pub(crate) struct Core {
    name: String,
    /// The members' names. They are kept while the member is known, even if its records are gone.
    names: BTreeMap<NodeId, String>,
    timing: Timing,
    epoch: SystemTime,
    rng: SmallRng,
    membership: Membership,
    table: Table,
    queue: Queue,
    timers: Timers<Timer>,
    deadline: Option<Duration>,
    pulls: Pulls,
    attempts: Attempts,
    name_conflict: NameConflict,
    seeds: BTreeSet<SocketAddr>,
    admitted: Admitted,
    synced: bool,
    /// Set as soon as this node begins to leave or pause.
    leaving: bool,
    /// The hashes of the table and of the membership, and the time of their last change.
    hashes: (u64, u64),
    hashes_since: Duration,
    outputs: Vec<Output>,
    /// Replies to a membership message that came over a stream. The first one goes back over that
    /// stream.
    stream_replies: Option<(NodeId, Vec<Bytes>)>,
    stats: Stats,
    dirty: bool,
    /// The time of the next round of gossip, if one is scheduled.
    next_round: Option<Duration>,
}

/// The process counts as stalled if a timer fires later than this after its time.
const STALL: Duration = Duration::from_millis(250);

impl Core {
    pub(crate) fn new(settings: Settings) -> Self {
        let Settings { me, name, seeds, limits, timing, epoch, seed } = settings;
        let mut rng = SmallRng::seed_from_u64(seed);
        let foca_rng = SmallRng::seed_from_u64(rng.random());
        let seeds: BTreeSet<_> = seeds.into_iter().filter(|seed| *seed != me.addr).collect();
        let mut core = Self {
            membership: Membership::new(me, timing.clone(), limits, foca_rng),
            table: Table::new(me.node, me.boot, limits, timing.keep),
            queue: Queue::default(),
            timers: Timers::default(),
            deadline: Some(Duration::ZERO),
            pulls: Pulls::default(),
            attempts: Attempts::default(),
            name_conflict: NameConflict::default(),
            synced: seeds.is_empty(),
            seeds,
            admitted: Admitted::default(),
            leaving: false,
            hashes: (0, 0),
            hashes_since: Duration::ZERO,
            outputs: Vec::new(),
            stream_replies: None,
            stats: Stats::default(),
            dirty: true,
            next_round: None,
            names: BTreeMap::from([(me.node, name.clone())]),
            name,
            timing,
            epoch,
            rng,
        };
        core.timers.set(Duration::ZERO, 9, Timer::Join);
        core.timers.set(EXPIRE_INTERVAL, 9, Timer::Expire);
        let first = core.jitter(core.timing.pull_random);
        core.timers.set(first, 9, Timer::PullRandom);
        core
    }

    /// Handles one input. `now` must never go back.
    pub(crate) fn step(&mut self, now: Duration, input: Input) -> Vec<Output> {
        match input {
            Input::Datagram { sender, bytes } => self.datagram(sender, bytes, now),
            Input::Message { stream, sender, bytes } => self.message((stream, sender), bytes, now),
            Input::Closed { stream } => self.closed(stream, now),
            Input::Records(records) => self.records(records, now),
            Input::Join(seeds) => {
                let me = self.membership.me().addr;
                self.seeds.extend(seeds.into_iter().filter(|seed| *seed != me));
                self.join_at(now);
            }
            Input::Admitted(admitted) => self.set_admitted(&admitted, now),
            Input::Leave => self.end(&LEFT, Table::leave, now),
            Input::Pause(time) => self.end(&AWAY, |table| table.pause(time), now),
            Input::Greet(to) => self.greet(to, now),
            Input::Tick => self.fire(now),
        }
        self.run_effects(now);
        self.schedule_round(now);
        self.set_deadline(now);
        std::mem::take(&mut self.outputs)
    }

    /// Returns the time at which the next [`Input::Tick`] is due.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Sets the deadline. Timers that can wait fire together with others, so that an idle node wakes up less often.
    fn set_deadline(&mut self, now: Duration) {
        let knows_nobody = self.seeds.is_empty() && self.membership.known().len() == 1;
        let next = self.timers.deadline(|timer| match timer {
            Timer::Expire | Timer::Join if knows_nobody => 4 * EXPIRE_INTERVAL,
            Timer::Expire => self.timing.probe,
            Timer::Membership(timer) if self.membership.can_wait(timer) => self.timing.probe,
            _ => Duration::ZERO,
        });
        // A timer that has waited, and now cannot, is not late. It would look like a stalled process.
        let earliest = self.deadline.map_or(now, |before| before.min(now));
        self.deadline = next.map(|next| next.max(earliest));
    }

    pub(crate) fn me(&self) -> Identity {
        self.membership.me()
    }

    /// Returns true if the view has changed since the last call of [`Core::view`].
    pub(crate) fn has_news(&self) -> bool {
        self.dirty
    }

    fn records(&mut self, records: BTreeMap<Bytes, Bytes>, now: Duration) {
        if self.leaving {
            return;
        }
        let me = self.membership.me().node;
        let changed = self.table.set_own(&self.name, records, now);
        if !changed.is_empty() {
            let times = self.transmissions();
            for key in changed {
                self.queue.push(me, key, times, true);
            }
            self.refresh_hashes(now);
            self.send_changes(self.timing.fanout, now);
        }
    }

    /// Begins to leave or pause. `write` adds the record that says so, and `key` is its key.
    fn end(&mut self, key: &Bytes, write: impl FnOnce(&mut Table), now: Duration) {
        if std::mem::replace(&mut self.leaving, true) {
            return;
        }
        write(&mut self.table);
        self.refresh_hashes(now);
        self.announce_end(key, now);
        let again = Timer::AnnounceEnd(key.clone());
        self.timers.set(now + END_REPEAT, 9, again);
    }

    fn announce_end(&mut self, key: &Bytes, now: Duration) {
        let me = self.membership.me();
        let Some((boot, change)) = self.table.latest(me.node, key) else {
            return;
        };
        let changes = [change];
        let count = if self.is_restricted() { usize::MAX } else { END_PEERS };
        for peer in self.choose(count) {
            let groups = [(me.node, boot, &changes[..])];
            self.send(peer, datagram::deltas(self.header(now), groups));
        }
    }

    fn fire(&mut self, now: Duration) {
        if let Some(first) = self.deadline
            && now.saturating_sub(first) > STALL
        {
            // This process was stalled, not the other members. They may have answered meanwhile, so
            // none of them is suspicious yet. Postpone all timers by the same time.
            self.membership.stalled();
            self.timers.shift(now.saturating_sub(first));
        }
        while let Some(timer) = self.timers.pop(now) {
            self.fire_one(timer, now);
            self.run_effects(now);
        }
    }

    fn fire_one(&mut self, timer: Timer, now: Duration) {
        match timer {
            Timer::AnnounceEnd(key) => {
                self.announce_end(&key, now);
                if key == LEFT {
                    self.membership.leave(now);
                    self.run_effects(now);
                }
                self.outputs.push(Output::Left);
            }
            _ if self.leaving => {}
            Timer::Membership(due) => self.membership.fire(due, now),
            Timer::Repeat { to, message } => {
                self.send(to, datagram::membership(self.header(now), &message));
            }
            Timer::Gossip => {
                self.next_round = None;
                self.membership.refresh_if_due(now);
                self.send_changes(self.timing.fanout, now);
            }
            Timer::Expire => {
                self.timers.set(now + EXPIRE_INTERVAL, 9, Timer::Expire);
                self.table.expire(now);
                self.expire_pulls(now);
                self.forget_namesakes(now);
                self.refresh_blocked(now);
            }
            Timer::Join => self.join(now),
            Timer::Pull(peer) => self.begin_pull(peer, false, now),
            Timer::PullRandom => {
                let next = self.jitter(self.timing.pull_random) + self.timing.pull_random / 2;
                self.timers.set(now + next, 9, Timer::PullRandom);
                self.pull_random(now);
            }
        }
    }

    /// Schedules the next round of gossip if there is something to do in it.
    fn schedule_round(&mut self, now: Duration) {
        let sends = self.synced && self.queue.len() > 0 && !self.membership.peers().is_empty();
        if self.next_round.is_none() && (sends || self.membership.is_stale()) {
            let tenth = self.timing.gossip / 10;
            let next = now + tenth * self.rng.random_range(8..=12);
            self.timers.set(next, 9, Timer::Gossip);
            self.next_round = Some(next);
        }
    }

    /// Sends one datagram with queued changes to each of `count` random members, once this node is synced.
    fn send_changes(&mut self, count: usize, now: Duration) {
        if !self.synced || self.queue.len() == 0 {
            return;
        }
        if self.is_restricted() {
            return self.send_changes_to_all(now);
        }
        for peer in self.choose(count) {
            let groups = self.queue.fill(&self.table);
            if groups.is_empty() {
                break;
            }
            let groups =
                groups.iter().map(|((owner, boot), changes)| (*owner, *boot, changes.as_slice()));
            let bytes = datagram::deltas(self.header(now), groups);
            self.send(peer, bytes);
        }
    }

    /// Executes the effects of the membership protocol until there are none left.
    fn run_effects(&mut self, now: Duration) {
        loop {
            let effects = self.membership.take_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.run_effect(effect, now);
            }
        }
        self.refresh_hashes(now);
    }

    fn run_effect(&mut self, effect: Effect, now: Duration) {
        match effect {
            Effect::Send { to, message } => {
                let bytes = datagram::membership(self.header(now), &message);
                match &mut self.stream_replies {
                    Some((node, messages)) if *node == to.node => messages.push(bytes),
                    _ => self.send(to, bytes),
                }
            }
            Effect::Repeat { to, message, after } => {
                let timer = Timer::Repeat { to, message };
                self.timers.set(now + after, 9, timer);
            }
            Effect::Stream { to, message } => {
                // The ping by datagram is overdue.
                self.attempts.datagrams.add(to.node, now);
                self.ping_by_stream(to, &message, now);
            }
            Effect::Timer { timer, after } => {
                let rank = timer.rank();
                self.timers.set(now + after, rank, Timer::Membership(timer));
            }
            Effect::Up(id) => {
                // The name of a new member follows with its records.
                if let Some(name) = self.names.get(&id.node) {
                    tracing::info!(member = name, addr = %id.addr, "member is up");
                }
                self.dirty = true;
                self.stats.joins += 1;
                self.table.show(id.node, id.boot);
                if self.table.latest_boot(id.node).is_none_or(|life| life.0 == id.boot) {
                    // The member is new or was cut off, so both sides probably have changes for each other. Skip this if
                    // a later boot of the member is known.
                    let soon = self.jitter(Duration::from_millis(200));
                    self.timers.set(now + soon, 9, Timer::Pull(id.node));
                }
            }
            Effect::Renamed(id) => {
                self.dirty = true;
                let known = self.membership.known().get(&id.node);
                if known.is_some_and(|known| known.state.is_active() && known.identity == id) {
                    self.table.show(id.node, id.boot);
                }
            }
            Effect::Down(id) => {
                tracing::info!(member = self.name_of(id.node), addr = %id.addr, "member is down or has left");
                self.dirty = true;
                self.stats.downs += 1;
                self.table.hide(id.node, now);
            }
            Effect::Renewed => {
                tracing::info!("other members considered this node down; it is a member again");
                self.dirty = true;
            }
            Effect::NameConflict(id) => self.check_other_address(id, now),
        }
    }

    fn refresh_hashes(&mut self, now: Duration) {
        self.dirty |= self.table.take_changed();
        self.dirty |= self.membership.take_changed();
        let hashes = (self.table.hash(), self.membership.hash());
        if hashes != self.hashes {
            self.hashes = hashes;
            self.hashes_since = now;
            self.dirty = true;
        }
    }

    fn header(&self, now: Duration) -> Header {
        let quiet = now.saturating_sub(self.hashes_since).as_millis();
        Header {
            boot: self.membership.me().boot,
            table: self.hashes.0,
            members: self.hashes.1,
            quiet: u16::try_from(quiet).unwrap_or(u16::MAX),
        }
    }

    fn send(&mut self, to: Identity, bytes: Bytes) {
        self.outputs.push(Output::Datagram { node: Some(to.node), to: to.addr, bytes });
    }

    /// Sends a datagram without content to each member at an address, or to whoever is there.
    fn greet(&mut self, to: SocketAddr, now: Duration) {
        let known = self.membership.known().values().filter(|known| known.identity.addr == to);
        let mut nodes: Vec<_> = known.map(|known| Some(known.identity.node)).collect();
        if nodes.is_empty() {
            nodes.push(None);
        }
        let bytes = datagram::deltas(self.header(now), []);
        self.outputs.extend(nodes.into_iter().map(|node| Output::Datagram {
            node,
            to,
            bytes: bytes.clone(),
        }));
    }

    /// Returns up to `count` different random members.
    fn choose(&mut self, count: usize) -> Vec<Identity> {
        let peers = self.membership.peers();
        if peers.len() <= count {
            return peers.to_vec();
        }
        let mut chosen: Vec<usize> = Vec::with_capacity(count);
        while chosen.len() < count {
            let index = self.rng.random_range(0..peers.len());
            if !chosen.contains(&index) {
                chosen.push(index);
            }
        }
        chosen.iter().filter_map(|index| peers.get(*index).copied()).collect()
    }

    fn transmissions(&self) -> u32 {
        if self.is_restricted() {
            return first_hand::TRANSMISSIONS;
        }
        transmissions(self.membership.peers().len() + 1)
    }

    /// Returns a random duration below `most`.
    fn jitter(&mut self, most: Duration) -> Duration {
        most.mul_f64(self.rng.random())
    }
}

/// The interval at which expired state is removed.
const EXPIRE_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after which a node announces a second time that it leaves or pauses.
const END_REPEAT: Duration = Duration::from_millis(100);
/// The number of members to which a node announces that it leaves or pauses. They pass it on.
const END_PEERS: usize = 16;
