//! Repeats pings that get no answer, and judges this node's own health by failed probes.

use std::time::Duration;

use bytes::Bytes;
use foca::{Header, Message, ProbeNumber, State};
use portolan_model::NodeId;

use super::{Effect, Membership, MembershipMessage};
use crate::identity::Identity;

/// The worst health score. Suspects get `1 + score / 2` times the usual time to refute.
const MAX_HEALTH: u32 = 6;
/// The number of different members that must fail to answer in a row before this node counts itself
/// as unhealthy.
const UNHEALTHY_AFTER: usize = 3;
/// The delays at which an overdue ping is repeated by datagram.
const REPEATS: [Duration; 2] = [Duration::ZERO, Duration::from_millis(40)];

/// A member that is being probed.
#[derive(Debug, Clone)]
pub(super) struct Probe {
    pub(super) target: Identity,
    pub(super) number: ProbeNumber,
    pub(super) ping: Bytes,
    pub(super) sent: Duration,
    /// True if the ping was not answered in time.
    pub(super) overdue: bool,
    pub(super) answered: bool,
}

impl Membership {
    /// Worsens the health score after the process was stalled.
    pub(crate) fn stalled(&mut self) {
        self.health = (self.health + 2).min(MAX_HEALTH);
    }

    /// Records that a member answered. The round trip is known only if the ping was not repeated.
    pub(super) fn acked(&mut self, node: NodeId, number: ProbeNumber, now: Duration) {
        if let Some(probe) = &mut self.probe
            && (probe.target.node, probe.number) == (node, number)
            && !probe.answered
        {
            probe.answered = true;
            if !probe.overdue {
                let pings = self.pings.entry(node).or_default();
                pings.answered += 1;
                pings.round_trips += now.saturating_sub(probe.sent);
            }
            self.failing.clear();
            self.health = self.health.saturating_sub(1);
        }
    }

    /// Tells a member that it is suspected, if it is. Only the member can refute that, and it may have missed the gossip.
    /// If the node that began the suspicion has stopped or was cut off, the suspicion would last until a random pull.
    pub(super) fn tell_suspect(&mut self, node: NodeId) {
        let Some(member) = self.state_of(node) else { return };
        if member.state() != State::Suspect {
            return;
        }

        let to = *member.id();
        // foca keeps its own incarnation private. A lower one changes nothing at the receiver.
        let header =
            Header { src: self.me(), src_incarnation: 0, dst: to, message: Message::Gossip };
        let message = MembershipMessage { header, updates: vec![member.clone()] }.encode();
        self.effects.push(Effect::Send { to, message: message.into() });
    }

    /// Ends a probe. If one member does not answer, that member probably has a problem. If several
    /// in a row do not answer, this node probably has one.
    pub(super) fn close_probe(&mut self) {
        if let Some(probe) = self.probe.take()
            && !probe.answered
        {
            let node = probe.target.node;
            if !self.failing.contains(&node) {
                self.failing.push(node);
            }
            if self.failing.len() >= UNHEALTHY_AFTER {
                self.health = (self.health + 1).min(MAX_HEALTH);
                self.failing.truncate(MAX_HEALTH as usize);
            }
        }
    }

    /// Repeats an overdue ping by datagram and over TCP, because the first one may just be lost.
    pub(super) fn repeat_ping(&mut self, target: Identity) {
        let Some(probe) = &mut self.probe else {
            return;
        };
        if probe.answered || probe.target != target {
            return;
        }
        probe.overdue = true;
        self.pings.entry(target.node).or_default().lost += 1;
        let (to, message) = (probe.target, probe.ping.clone());
        for after in REPEATS {
            let message = message.clone();
            self.effects.push(Effect::Repeat { to, message, after });
        }
        self.effects.push(Effect::Stream { to, message });
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;
    use crate::{
        codec::members::Update,
        config::{Limits, Timing},
    };

    fn identity(name: &str, host: u8) -> Identity {
        let node = NodeId::of_name(name);
        Identity { node, addr: ([10, 0, 0, host], 7946).into(), boot: 1, bump: 0 }
    }

    #[test]
    fn only_a_suspect_is_told_of_its_state_when_it_answers_a_ping() {
        let [me, peer] = [identity("n1", 1), identity("n2", 2)];
        for state in [State::Alive, State::Suspect] {
            let rng = SmallRng::seed_from_u64(1);
            let mut membership = Membership::new(me, Timing::default(), Limits::default(), rng);
            let report = Update::new(peer, 0, state);
            membership.learn(identity("n3", 3).node, vec![report.clone()], Duration::ZERO);
            membership.take_effects();

            let header =
                Header { src: peer, src_incarnation: 0, dst: me, message: Message::Ack(0) };
            let ack = MembershipMessage { header, updates: Vec::new() };
            membership.receive(peer.node, ack, Duration::ZERO).unwrap();

            let is_told = membership.take_effects().into_iter().any(|effect| {
                let Effect::Send { to, message } = effect else { return false };
                to == peer && MembershipMessage::decode(message).unwrap().updates.contains(&report)
            });
            assert_eq!(is_told, state == State::Suspect);
        }
    }
}
