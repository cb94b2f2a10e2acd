//! Filters the reports of other nodes about members.

use std::time::Duration;

use foca::State;
use portolan_model::NodeId;

use super::{Effect, MAX_ANNOUNCES, Membership, MembershipTimer, Update};
use crate::identity::Identity;

/// The number of reported members that are checked at a time. Further reports are ignored, because
/// nodes repeat them.
const MAX_REPORTED_DOWN: usize = 16;
/// The number of times that a reported member is contacted.
const ANNOUNCES: u32 = 3;
/// The interval between attempts to contact a reported member.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(150);

impl Membership {
    /// Returns the updates that foca should see. `takes_own` lets those about the sender pass unchecked.
    ///
    /// A restricted worker cannot introduce a member, or give one a new address or boot number. This node asks that member.
    pub(super) fn filter_reports(
        &mut self,
        sender: NodeId,
        updates: Vec<Update>,
        takes_own: bool,
        now: Duration,
    ) -> Vec<Update> {
        let (mut taken, mut rumoured) = (Vec::new(), Vec::new());
        for update in updates {
            let id = *update.id();
            let is_hearsay = id.node != sender && !self.admitted.roles.trusts(sender);
            let known = || self.state_of(id.node).map(|known| *known.id());
            if id.node == sender && takes_own {
                taken.push(update);
            } else if !is_hearsay || id == self.me() || known() == Some(id) {
                taken.extend(self.filter_report(update, is_hearsay));
            } else if id.node != self.me().node
                && update.state() != State::Down
                && self.admitted.contains(id.node)
                && known().is_none_or(|known| known.generation() < id.generation())
            {
                rumoured.push(id);
            }
        }
        rumoured.into_iter().take(MAX_ANNOUNCES).for_each(|id| self.announce_to(id, now));
        taken
    }

    /// Returns the update if foca should see it.
    fn filter_report(&mut self, update: Update, is_hearsay: bool) -> Option<Update> {
        let me = self.me();
        let id = *update.id();
        if id.node == me.node {
            if id == me {
                return Some(update);
            }
            if id.addr != me.addr && !matches!(update.state(), State::Down) {
                self.effects.push(Effect::NameConflict(id));
            }
            // The report is about an earlier identity of this node, or about another node with the
            // same name. foca would declare that one down, and two nodes with one name would
            // declare each other down forever.
            return None;
        }
        if !self.admitted.contains(id.node) {
            return None;
        }
        if !self.known.contains_key(&id.node) {
            let room = self.foca.iter_membership_state().len() < self.limits.members;
            return room.then_some(update);
        }
        if update.state() != State::Down || self.left.get(&id.node) == Some(&id.boot) {
            return Some(update);
        }
        let known = self.state_of(id.node)?;
        // The same worker may have invented the suspicion.
        let is_doubted =
            known.state() == State::Alive || is_hearsay && known.state() == State::Suspect;
        if *known.id() != id || !is_doubted {
            return Some(update);
        }
        // Do not believe this report yet. A node that was cut off considers all others down. If the
        // member had really failed, this node would probably know of a suspicion. So contact the
        // member first.
        if self.reported_down.len() < MAX_REPORTED_DOWN && self.reported_down.insert(id.node) {
            self.effects.push(Effect::Timer {
                timer: MembershipTimer::ReportedDown { member: id, step: 0 },
                after: Duration::ZERO,
            });
        }
        None
    }

    /// Contacts a member that others report down. If it does not answer, it becomes a suspect and
    /// gets time to refute.
    pub(super) fn check_reported_down(&mut self, member: Identity, step: u32, now: Duration) {
        let state = self.state_of(member.node).filter(|m| *m.id() == member);
        let (state, incarnation) = match state {
            Some(known) => (known.state(), known.incarnation()),
            None => (State::Down, 0),
        };
        let waits = self.reported_down.contains(&member.node);
        let waits = waits && (state == State::Alive || self.admitted.roles.is_restricted());
        let after = match state {
            State::Alive | State::Suspect if waits && step < ANNOUNCES => {
                self.announce_to(member, now);
                ANNOUNCE_INTERVAL
            }
            State::Alive | State::Suspect if waits && step == ANNOUNCES => {
                self.set_state(member, incarnation, State::Suspect, now);
                self.timing.reported_down
            }
            State::Suspect if step > ANNOUNCES => {
                self.set_state(member, incarnation, State::Down, now);
                self.reported_down.remove(&member.node);
                return;
            }
            _ => {
                self.reported_down.remove(&member.node);
                return;
            }
        };
        let timer = MembershipTimer::ReportedDown { member, step: step + 1 };
        self.effects.push(Effect::Timer { timer, after });
    }

    /// Sets the state of a member and tells other nodes.
    pub(super) fn set_state(
        &mut self,
        member: Identity,
        incarnation: u16,
        state: State,
        now: Duration,
    ) {
        let update = Update::new(member, incarnation, state);
        let _ =
            self.drive(now, |foca, runtime| foca.apply_many([update].into_iter(), true, runtime));
    }
}
