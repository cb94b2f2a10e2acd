//! Decides which nodes are silent, and when to probe them. It has no clock or socket.
//!
//! Gossip tells whether a node's agent answers. A probe through the overlay tells whether its data path does. Only the
//! second takes tasks out of rotation.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use portolan_model::{NodeId, Reach};

/// The time between two probes while one is unanswered.
const FAST_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The same time for a node whose agent is silent, and for one that has not answered for [`LONG_SILENCE_DURATION`].
const SUSPECT_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const LONG_SILENCE_DURATION: Duration = Duration::from_mins(1);
/// The time between two rounds of probes while all is well.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The number of nodes that such a round probes. In a larger cluster, they take turns.
const PER_ROUND: usize = 32;
/// The number of unanswered probes after which a node is silent.
const MISSES: u32 = 6;
/// Nodes that fall silent within this time do so together.
const CORRELATION_WINDOW: Duration = Duration::from_secs(10);
/// The time within which gossip suspects a node that has died.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(4);
/// The silence of an agent after which its node's tasks are a last resort.
const UNATTENDED_TIMEOUT: Duration = Duration::from_mins(10);
/// The time for which the tasks of a node that is back stay a last resort, because some may have ended unheard. Gossip
/// finds the node's agent within it, and then needs [`EXCHANGE_DURATION`] for its records.
const RETURN_WINDOW: Duration = Duration::from_secs(5);
const EXCHANGE_DURATION: Duration = Duration::from_millis(300);

/// The knowledge about another node that does not come from probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Peer {
    /// The address to probe, or `None` if one of the two nodes has none.
    pub gateway: Option<Ipv4Addr>,
    pub underlay: IpAddr,
    /// True if gossip neither suspects the agent nor has given it up.
    pub agent_answers: bool,
}

/// The nodes that do not answer as usual.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Silence {
    /// The nodes whose reach is not [`Reach::Answers`].
    pub reach: BTreeMap<NodeId, Reach>,
    /// The silent nodes that probably live: their agents answer, or this node is isolated.
    pub cut_off: BTreeSet<NodeId>,
    /// True if so many nodes fell silent together that the fault is probably on this one.
    pub isolated: bool,
}

impl Silence {
    /// Returns true if a node's data path does not answer.
    pub fn is_silent(&self, node: &NodeId) -> bool {
        matches!(self.reach.get(node), Some(Reach::Silent { .. }))
    }

    /// Returns all such nodes.
    pub fn silent(&self) -> impl Iterator<Item = &NodeId> {
        self.reach.keys().filter(|node| self.is_silent(node))
    }
}

/// The state of all other nodes.
#[derive(Debug, Default)]
pub(super) struct Watches {
    all: BTreeMap<NodeId, Watch>,
    /// The time until the next round.
    round: Duration,
    /// The node at which the last round ended.
    last_of_round: Option<NodeId>,
    /// The time until suspicion can cause probes of all nodes again.
    calm: Duration,
    is_suspicious: bool,
}

#[derive(Debug)]
struct Watch {
    peer: Peer,
    /// The time until the next probe, or `None` if only a round probes the node.
    due: Option<Duration>,
    /// The number of probes since the last answer.
    unanswered: u32,
    /// The time since the first of them.
    waited: Duration,
    /// The part of that time during which this node was not isolated.
    counted: Duration,
    /// The part of it since the agent has last been silent.
    with_agent: Duration,
    agent_silence: Duration,
    /// The time for which the node's records may still be those from before its silence.
    doubt: Duration,
    /// True if the node has ever answered. If not, a filter may drop only the probes.
    has_answered: bool,
}

impl Watch {
    const fn new(peer: Peer) -> Self {
        Self {
            peer,
            due: None,
            unanswered: 0,
            waited: Duration::ZERO,
            counted: Duration::ZERO,
            with_agent: Duration::ZERO,
            agent_silence: Duration::ZERO,
            doubt: Duration::ZERO,
            has_answered: false,
        }
    }

    const fn is_silent(&self) -> bool {
        self.unanswered > MISSES
    }

    fn clear(&mut self) {
        *self = Self {
            agent_silence: self.agent_silence,
            doubt: self.doubt,
            has_answered: self.has_answered,
            due: (!self.peer.agent_answers).then_some(SUSPECT_PROBE_INTERVAL),
            ..Self::new(self.peer)
        };
    }
}

impl Watches {
    /// Sets the other nodes. A node whose agent has just fallen silent is probed at once.
    pub(super) fn set_peers(&mut self, peers: BTreeMap<NodeId, Peer>) {
        self.all.retain(|node, _| peers.contains_key(node));
        for (node, peer) in peers {
            let watch = self.all.entry(node).or_insert_with(|| Watch::new(peer));
            let before = std::mem::replace(&mut watch.peer, peer);
            if peer.agent_answers {
                watch.agent_silence = Duration::ZERO;
                watch.doubt = watch.doubt.min(EXCHANGE_DURATION);
            }
            if (before.gateway, before.underlay) != (peer.gateway, peer.underlay) {
                watch.clear();
            }
            if !peer.agent_answers
                && watch.unanswered == 0
                && (before.agent_answers || watch.due.is_none())
            {
                watch.due = Some(Duration::ZERO);
            }
        }
    }

    /// Probes some nodes at once, because their tasks have not answered. All others follow if one of them stays silent.
    pub(super) fn suspect(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.all
                .entry(*node)
                .and_modify(|watch| watch.due = watch.due.or(Some(Duration::ZERO)));
        }
    }

    /// Notes an answer of a node's kernel.
    pub(super) fn answered(&mut self, node: NodeId) {
        if let Some(watch) = self.all.get_mut(&node) {
            if watch.is_silent() && !watch.peer.agent_answers {
                watch.doubt = RETURN_WINDOW;
            }
            watch.has_answered = true;
            watch.clear();
        }
    }

    /// Notes that this node could not send a probe. Then only gossip says something about the other one.
    pub(super) fn unsent(&mut self, node: NodeId) {
        if let Some(watch) = self.all.get_mut(&node).filter(|watch| watch.peer.agent_answers) {
            watch.clear();
        }
    }

    /// Returns the time until [`Self::probes`] has work or a doubt ends.
    pub(super) fn rest(&self) -> Duration {
        let doubts = self.all.values().map(|watch| watch.doubt).filter(|left| !left.is_zero());
        let dues = self.all.values().filter_map(|watch| watch.due).chain(doubts);
        dues.chain(self.is_suspicious.then_some(self.calm)).fold(self.round, Duration::min)
    }

    /// Lets time pass. Time beyond [`Self::rest`] hardly counts, because this agent did not listen then.
    pub(super) fn pass(&mut self, time: Duration) {
        let time = time.min(self.rest() + FAST_PROBE_INTERVAL);
        let is_isolated = !self.fell_together().is_empty();
        self.round = self.round.saturating_sub(time);
        self.calm = self.calm.saturating_sub(time);
        for watch in self.all.values_mut() {
            watch.due = watch.due.map(|due| due.saturating_sub(time));
            watch.doubt = watch.doubt.saturating_sub(time);
            let of = |counts: bool| if counts { time } else { Duration::ZERO };
            let (waits, agent) = (watch.unanswered > 0, watch.peer.agent_answers);
            watch.agent_silence += of(!agent);
            watch.waited += of(waits);
            watch.counted += of(waits && !is_isolated && (watch.has_answered || !agent));
            watch.with_agent = if agent { watch.with_agent + of(waits) } else { Duration::ZERO };
        }
    }

    /// Returns the nodes to probe now, with their addresses.
    pub(super) fn probes(&mut self) -> Vec<(NodeId, Option<Ipv4Addr>)> {
        if self.round.is_zero() {
            self.start_round();
        }
        let suspects_all = self.is_suspicious && self.calm.is_zero();
        if suspects_all {
            (self.is_suspicious, self.calm) = (false, SUSPECT_PROBE_INTERVAL);
        }
        let mut probes = Vec::new();
        for (node, watch) in &mut self.all {
            if watch.due.map_or(suspects_all, |due| due.is_zero()) {
                watch.unanswered = watch.unanswered.saturating_add(1);
                watch.due = Some(if watch.waited < LONG_SILENCE_DURATION {
                    FAST_PROBE_INTERVAL
                } else {
                    SUSPECT_PROBE_INTERVAL
                });
                // The others may be silent too, and then the fault is here.
                self.is_suspicious |= watch.unanswered == MISSES / 2;
                probes.push((*node, watch.peer.gateway));
            }
        }
        probes
    }

    /// Returns the present judgement.
    pub(super) fn silence(&self) -> Silence {
        let together = self.fell_together();
        let mut silence = Silence { isolated: !together.is_empty(), ..Silence::default() };
        for (node, watch) in &self.all {
            if watch.is_silent() {
                let counts = !together.contains(node) && !watch.counted.is_zero();
                let counted_ms = u32::try_from(watch.counted.as_millis()).unwrap_or(u32::MAX);
                silence
                    .reach
                    .insert(*node, Reach::Silent { counted_ms: counts.then_some(counted_ms) });
                if together.contains(node) || watch.with_agent >= SUSPICION_TIMEOUT {
                    silence.cut_off.insert(*node);
                }
            } else if watch.agent_silence >= UNATTENDED_TIMEOUT || !watch.doubt.is_zero() {
                silence.reach.insert(*node, Reach::Unattended);
            }
        }
        silence
    }

    fn start_round(&mut self) {
        self.round = ROUND_INTERVAL;
        let idle = self.all.iter().filter(|(_, watch)| watch.due.is_none());
        let (earlier, later): (Vec<NodeId>, Vec<NodeId>) =
            idle.map(|(node, _)| *node).partition(|node| Some(*node) <= self.last_of_round);
        for node in later.into_iter().chain(earlier).take(PER_ROUND) {
            self.all.entry(node).and_modify(|watch| watch.due = Some(Duration::ZERO));
            self.last_of_round = Some(node);
        }
    }

    /// Returns the nodes that fell silent together if they are at least two, and more than those that answer.
    fn fell_together(&self) -> BTreeSet<NodeId> {
        let silent = || self.all.iter().filter(|(_, watch)| watch.is_silent());
        let latest = silent().map(|(_, watch)| watch.waited).min().unwrap_or_default();
        let together = silent().filter(|(_, watch)| watch.waited <= latest + CORRELATION_WINDOW);
        let together: BTreeSet<NodeId> = together.map(|(node, _)| *node).collect();
        let answering = self.all.len() - silent().count();
        if together.len() > answering.max(1) { together } else { BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests;
