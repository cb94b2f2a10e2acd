//! A narrow interface to foca, which implements the SWIM protocol.
//!
//! This module adds four things. If other nodes report a member as down that this node considers
//! alive, this node contacts the member first. Pings are repeated, also over TCP. An unhealthy node
//! gives suspects more time. A suspect that answers a ping is told of the suspicion.

mod probing;
mod reported_down;
mod runtime;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use foca::{Foca, Message, NoCustomBroadcast, State, Timer};
use portolan_model::NodeId;
use rand::rngs::SmallRng;

use crate::{
    codec::members::{FocaCodec, MembershipMessage, Update},
    config::{Limits, Timing},
    identity::Identity,
    stats::Pings,
    table::log::hash_member,
    view::{Admitted, MemberState},
};
use probing::Probe;
pub(crate) use runtime::transmissions;
use runtime::{Runtime, foca_config};

/// An action that membership requests from the core.
#[derive(Debug)]
pub(crate) enum Effect {
    /// Send a membership message.
    Send { to: Identity, message: Bytes },
    /// Repeat a ping by datagram after a delay.
    Repeat { to: Identity, message: Bytes, after: Duration },
    /// Repeat a ping over a stream.
    Stream { to: Identity, message: Bytes },
    /// Pass `timer` back after a delay.
    Timer { timer: MembershipTimer, after: Duration },
    /// A member is up.
    Up(Identity),
    /// A living member has changed its identity.
    Renamed(Identity),
    /// A member is down.
    Down(Identity),
    /// This node was declared down and has taken a new identity.
    Renewed,
    /// Another node reported this node at another address.
    NameConflict(Identity),
}

/// A timer of the membership protocol.
#[derive(Debug, Clone)]
pub(crate) enum MembershipTimer {
    /// A timer of foca.
    Foca(Timer<Identity>),
    /// The next step in checking a member that others report down.
    ReportedDown { member: Identity, step: u32 },
}

impl MembershipTimer {
    /// Returns the order among timers that are due at the same time.
    pub(crate) fn rank(&self) -> u8 {
        match self {
            Self::Foca(Timer::SendIndirectProbe { .. }) => 0,
            Self::Foca(Timer::ProbeRandomMember(_)) => 1,
            _ => 2,
        }
    }
}

/// The reason why a membership message was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MembershipError {
    /// This node knows a later identity of the sender.
    Superseded(Identity),
    /// There are too many members.
    Limit,
    /// The message is for another node, or its sender is not who it claims to be.
    Misdirected,
    /// foca rejected the message.
    Protocol,
}

/// A member as this node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) identity: Identity,
    pub(crate) incarnation: u16,
    pub(crate) state: MemberState,
    /// The time of the last change of state.
    pub(crate) since: Duration,
}

/// The membership state of a node.
pub(crate) struct Membership {
    foca: Foca<Identity, FocaCodec, SmallRng, NoCustomBroadcast>,
    timing: Timing,
    limits: Limits,
    admitted: Admitted,
    known: BTreeMap<NodeId, Known>,
    /// True if `known` has changed since the last call of [`Self::take_changed`].
    has_changed: bool,
    /// Members that others report down and that this node is checking.
    reported_down: BTreeSet<NodeId>,
    /// Members that left, with the boot number at that time.
    left: BTreeMap<NodeId, u64>,
    peers: Vec<Identity>,
    stale: bool,
    refreshed: Duration,
    hash: u64,
    effects: Vec<Effect>,
    probe: Option<Probe>,
    /// The timer for the next round of gossip. It waits here while there is nothing to send, so that an idle node wakes up
    /// less often.
    next_round: Option<Timer<Identity>>,
    pings: BTreeMap<NodeId, Pings>,
    /// The members whose probes failed since the last successful one.
    failing: Vec<NodeId>,
    health: u32,
    refutations: u64,
    pub(crate) protocol_errors: u64,
}

impl Membership {
    pub(crate) fn new(me: Identity, timing: Timing, limits: Limits, rng: SmallRng) -> Self {
        let config = foca_config(&timing, 1);
        let mut membership = Self {
            foca: Foca::new(me, config, rng, FocaCodec),
            timing,
            limits,
            admitted: Admitted::default(),
            known: BTreeMap::new(),
            has_changed: false,
            reported_down: BTreeSet::new(),
            left: BTreeMap::new(),
            peers: Vec::new(),
            stale: true,
            refreshed: Duration::ZERO,
            hash: 0,
            effects: Vec::new(),
            probe: None,
            next_round: None,
            pings: BTreeMap::new(),
            failing: Vec::new(),
            health: 0,
            refutations: 0,
            protocol_errors: 0,
        };
        membership.refresh(Duration::ZERO);
        membership
    }

    pub(crate) fn me(&self) -> Identity {
        *self.foca.identity()
    }

    /// Returns the other members that are not down, ordered by id.
    pub(crate) fn peers(&self) -> &[Identity] {
        &self.peers
    }

    /// Returns a hash that two nodes share if they consider the same members alive.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn health(&self) -> u32 {
        self.health
    }

    pub(crate) fn pings(&self) -> &BTreeMap<NodeId, Pings> {
        &self.pings
    }

    pub(crate) fn refutations(&self) -> u64 {
        self.refutations
    }

    pub(crate) fn known(&self) -> &BTreeMap<NodeId, Known> {
        &self.known
    }

    pub(crate) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns the state of all members, this node first.
    pub(crate) fn updates(&self) -> Vec<Update> {
        let me = Update::alive(self.me());
        let others = self.foca.iter_membership_state().cloned();
        [me].into_iter().chain(others).collect()
    }

    /// Handles a membership message from `sender`.
    pub(crate) fn receive(
        &mut self,
        sender: NodeId,
        mut packet: MembershipMessage,
        now: Duration,
    ) -> Result<(), MembershipError> {
        let me = self.me();
        let src = packet.header.src;
        if src.node != sender || src.node == me.node || !self.admitted.contains(sender) {
            return Err(MembershipError::Misdirected);
        }
        if packet.header.dst.node != me.node {
            return Err(MembershipError::Misdirected);
        }
        self.check_sender(src)?;
        self.reported_down.remove(&src.node);
        let before = packet.updates.len();
        packet.updates =
            self.filter_reports(src.node, std::mem::take(&mut packet.updates), true, now);
        self.stale |= before > 0;
        match &packet.header.message {
            Message::Ack(number) => self.acked(src.node, *number, now),
            Message::ForwardedAck { origin, probe_number } => {
                self.acked(origin.node, *probe_number, now);
            }
            _ => {}
        }
        let incarnation = packet
            .updates
            .iter()
            .any(|update| *update.id() == me && matches!(update.state(), State::Suspect));
        if incarnation {
            self.refutations += 1;
        }
        let message = packet.encode();
        let result = self.drive(now, |foca, runtime| foca.handle_data(&message, runtime));
        if matches!(packet.header.message, Message::Ack(_)) {
            self.tell_suspect(src.node);
        }
        result.map_err(|()| MembershipError::Protocol)
    }

    /// Applies the states of members that a peer sent in a pull.
    pub(crate) fn learn(&mut self, peer: NodeId, updates: Vec<Update>, now: Duration) {
        let updates = self.filter_reports(peer, updates, false, now);
        // The peer considers these members alive, and this node considers them down. Contact them
        // to resolve that.
        let lost: Vec<Identity> = updates
            .iter()
            .filter(|update| !matches!(update.state(), State::Down))
            .filter(|update| {
                self.state_of(update.id().node)
                    .is_some_and(|known| known.state() == State::Down && known.id() == update.id())
            })
            .map(|update| *update.id())
            .filter(|id| self.left.get(&id.node) != Some(&id.boot))
            .take(MAX_ANNOUNCES)
            .collect();
        self.stale = true;
        let _ =
            self.drive(now, |foca, runtime| foca.apply_many(updates.into_iter(), true, runtime));
        for id in lost {
            self.announce_to(id, now);
        }
    }

    /// Returns true if a timer would have nothing to send.
    pub(crate) fn can_wait(&self, timer: &MembershipTimer) -> bool {
        match timer {
            MembershipTimer::Foca(Timer::SendIndirectProbe { .. }) => {
                self.probe.as_ref().is_some_and(|probe| probe.answered)
            }
            MembershipTimer::Foca(Timer::PeriodicAnnounceDown(_)) => {
                self.known.len() == self.peers.len() + 1
            }
            _ => false,
        }
    }

    /// Handles a timer that is due.
    pub(crate) fn fire(&mut self, due: MembershipTimer, now: Duration) {
        match due {
            MembershipTimer::Foca(timer) => {
                match &timer {
                    Timer::ProbeRandomMember(_) => self.close_probe(),
                    Timer::SendIndirectProbe { probed_id, .. } => self.repeat_ping(*probed_id),
                    _ => {}
                }
                let _ = self.drive(now, |foca, runtime| foca.handle_timer(timer, runtime));
            }
            MembershipTimer::ReportedDown { member, step } => {
                self.check_reported_down(member, step, now);
            }
        }
    }

    /// Marks a node as left. Its own record has announced that.
    pub(crate) fn departed(&mut self, node: NodeId, boot: u64, now: Duration) {
        self.left.insert(node, boot);
        self.stale = true;
        let member = self.state_of(node).filter(|m| m.id().boot == boot).cloned();
        if let Some(member) = member.filter(|m| m.state() != State::Down) {
            self.set_state(*member.id(), member.incarnation(), State::Down, now);
        }
    }

    /// Forgets all other members, and refuses them from now on. Returns the forgotten ones.
    pub(crate) fn set_admitted(&mut self, admitted: Admitted, now: Duration) -> Vec<Identity> {
        let members = self.foca.iter_membership_state();
        let gone: Vec<Update> =
            members.filter(|it| !admitted.contains(it.id().node)).cloned().collect();
        self.admitted = admitted;
        for member in &gone {
            self.set_state(*member.id(), member.incarnation(), State::Down, now);
            // foca forgets a member only by this timer.
            let timer = Timer::RemoveDown(*member.id());
            let _ = self.drive(now, |foca, runtime| foca.handle_timer(timer, runtime));
        }
        self.refresh(now);
        gone.iter().map(|member| *member.id()).collect()
    }

    /// Contacts a member that is down. If it receives the message, both nodes count each other as
    /// alive again.
    pub(crate) fn announce_to(&mut self, member: Identity, now: Duration) {
        let _ = self.drive(now, |foca, runtime| foca.announce(member, runtime));
    }

    /// Tells some members that this node leaves, and ends its part in the protocol.
    pub(crate) fn leave(&mut self, now: Duration) {
        let _ = self.drive(now, |foca, runtime| foca.leave_cluster(runtime));
    }

    /// Changes this node's boot number.
    pub(crate) fn reboot(&mut self, boot: u64, now: Duration) {
        let me = Identity { boot, bump: 0, ..self.me() };
        let _ = self.drive(now, |foca, runtime| foca.change_identity(me, runtime));
        self.stale = true;
    }

    /// Returns true if foca's state may differ from the copy.
    pub(crate) fn is_stale(&self) -> bool {
        self.stale
    }

    /// Returns true if [`Self::known`] has changed since the last call. A suspicion begins and ends without an [`Effect`].
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Updates the copy of foca's state if that is due.
    pub(crate) fn refresh_if_due(&mut self, now: Duration) {
        // foca reports every change at once, except suspicions.
        if self.stale && now.saturating_sub(self.refreshed) >= REFRESH_INTERVAL {
            self.refresh(now);
        }
    }

    fn refresh(&mut self, now: Duration) {
        self.stale = false;
        self.refreshed = now;
        let me = self.me();
        let mine = Update::alive(me);
        let mut known = BTreeMap::new();
        for update in self.foca.iter_membership_state().chain([&mine]) {
            let id = *update.id();
            let state = match update.state() {
                State::Alive => MemberState::Alive,
                State::Suspect => MemberState::Suspect,
                State::Down if self.left.get(&id.node) == Some(&id.boot) => MemberState::Left,
                State::Down => MemberState::Down,
            };
            let since = match self.known.get(&id.node) {
                Some(old) if old.state == state && old.identity.boot == id.boot => old.since,
                _ => now,
            };
            let incarnation = update.incarnation();
            known.insert(id.node, Known { identity: id, incarnation, state, since });
        }
        self.left.retain(|node, _| known.contains_key(node));
        if known != self.known {
            self.has_changed = true;
            let size = self.known.len();
            self.known = known;
            self.pings.retain(|node, _| self.known.contains_key(node));
            let active = self.known.values().filter(|known| known.state.is_active());
            let active: Vec<Identity> = active.map(|known| known.identity).collect();
            self.hash =
                active.iter().fold(0, |hash, id| hash ^ hash_member(id.node, id.boot, id.bump));
            self.peers = active.into_iter().filter(|id| id.node != me.node).collect();
            if size != self.known.len() {
                let config = foca_config(&self.timing, self.peers.len() + 1);
                let _ = self.foca.set_config(config);
            }
        }
    }

    /// Checks the sender of a message before foca sees it.
    fn check_sender(&self, src: Identity) -> Result<(), MembershipError> {
        match self.known.get(&src.node).map(|known| known.identity) {
            // foca resolves identities that differ only in `bump`.
            Some(known) if known.boot == src.boot && known.addr == src.addr => Ok(()),
            Some(known) if foca::Identity::win_addr_conflict(&known, &src) => {
                Err(MembershipError::Superseded(known))
            }
            None if self.foca.iter_membership_state().len() >= self.limits.members => {
                Err(MembershipError::Limit)
            }
            Some(_) | None => Ok(()),
        }
    }

    fn state_of(&self, node: NodeId) -> Option<&Update> {
        self.foca.iter_membership_state().find(|member| member.id().node == node)
    }

    /// Calls foca and collects the actions that it requests.
    fn drive(
        &mut self,
        now: Duration,
        call: impl FnOnce(
            &mut Foca<Identity, FocaCodec, SmallRng, NoCustomBroadcast>,
            &mut Runtime<'_>,
        ) -> Result<(), foca::Error>,
    ) -> Result<(), ()> {
        let mut runtime = Runtime {
            now,
            effects: &mut self.effects,
            probe: &mut self.probe,
            next_round: &mut self.next_round,
            health: self.health,
            changed: false,
            renewed: false,
        };
        let result = call(&mut self.foca, &mut runtime);
        let (changed, renewed) = (runtime.changed, runtime.renewed);
        if self.foca.updates_backlog() > 0
            && let Some(timer) = self.next_round.take()
        {
            let (timer, after) = (MembershipTimer::Foca(timer), self.timing.gossip);
            self.effects.push(Effect::Timer { timer, after });
        }
        // foca does not report a suspicion, but queues it for gossip.
        self.stale |= changed || self.foca.updates_backlog() > 0;
        if renewed {
            self.refutations += 1;
        }
        if changed {
            self.refresh(now);
        }
        result.map_err(|error| {
            self.protocol_errors += 1;
            tracing::debug!(?error, "membership message rejected");
        })
    }
}

/// The maximum delay until a suspicion is visible.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of members that are contacted at once because a peer considers them alive and
/// this node does not.
const MAX_ANNOUNCES: usize = 64;
