//! Decides if this node holds one floating address. It has no clock or socket.
//!
//! There is no vote. The holder keeps its claim until a better one appears. The first of the successors asks for the address
//! on the link every second, and all of them do while gossip doubts the holder. A node takes an address only if nobody answers
//! for it, or if the holder is less fit. Two holders for a moment do little harm, because any node finds a connection's task.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use portolan_model::{
    AddressMode, AddressPart, AddressView, Candidate, Claim, Fitness, MacAddress, NodeId,
    NodeState, Snapshot,
};

/// The time between two probes while one is unanswered, and between two steps while a decision is due.
pub(super) const QUICK: Duration = Duration::from_millis(100);
/// The time between two probes otherwise.
const CALM: Duration = Duration::from_secs(1);
/// The number of unanswered probes before a node takes an address whose holder is gone, one that nobody has held yet, and one
/// whose holder's agent answers.
const MISSES_IF_GONE: u32 = 3;
const MISSES_IF_NEW: u32 = 10;
const MISSES_IF_ALIVE: u32 = 15;
/// Each successor waits this many probes longer than the one before it.
const STAGGER: u32 = 5;
/// The time for which a better claim has to last. The records of a node that is just back are out of date.
const CONTEST: Duration = Duration::from_secs(1);
/// The time for which a holder stays doubtful after its link is back. Gossip finds the other holder within it.
const DOUBT: Duration = Duration::from_secs(10);
/// The longest wait for the command of a successor.
pub(super) const HANDOVER: Duration = Duration::from_secs(20);
/// The wait of a holder that has to give up and knows no successor. The other nodes may not have offered themselves yet.
const WAIT_FOR_SUCCESSOR: Duration = Duration::from_secs(2);
/// The number of other candidates that a node asks to test its link.
const WITNESSES: usize = 3;
/// The announcements after a move, one each second. Later ones repair a switch that has forgotten the address.
const BURST: u32 = 5;
const REMINDER: Duration = Duration::from_mins(1);

/// The state of the cluster and of this node at one step.
pub(super) struct Situation<'a> {
    pub snapshot: &'a Snapshot,
    pub ip: IpAddr,
    pub mode: AddressMode,
    pub view: &'a AddressView,
    /// The members whose agents answer, and whose records are those of the running agent.
    pub alive: &'a BTreeSet<NodeId>,
    /// The other nodes that would take the address, in order, and this one if it is among them.
    pub successors: &'a [NodeId],
    /// This node's state, or `None` if the address's list of nodes does not have it.
    pub fitness: Option<Fitness>,
    pub station: Option<(IpAddr, MacAddress)>,
    pub gateway: Option<IpAddr>,
    /// The answers on the link since the last step.
    pub answers: &'a [(IpAddr, MacAddress)],
    pub command: CommandState,
    pub now: Instant,
    pub now_ms: u64,
}

/// The results of the operator's command since the claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum CommandState {
    #[default]
    Pending,
    Succeeded,
    /// It has failed several times and never succeeded, or did so not long ago.
    Failing,
}

/// The result of a step.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Decision {
    pub part: AddressPart,
    /// The addresses to ask for on the link.
    pub asks: Vec<IpAddr>,
    /// True if the node has to tell the network that it has the address.
    pub announces: bool,
    /// True if the next step is due after [`QUICK`].
    pub is_urgent: bool,
}

/// This node's state in the election of one address.
#[derive(Debug, Default)]
pub(super) struct Election {
    claim: Option<Claim>,
    /// The time of the last probe, and the number of probes since the last answer.
    asked: Option<Instant>,
    misses: u32,
    /// The machine that has answered last while no node claimed the address, and if it did so twice in a row. A single answer
    /// may be the last one of a holder that has just given up.
    answerer: Option<(MacAddress, bool)>,
    /// True if any machine has answered since the first of the unanswered probes.
    has_heard: bool,
    /// The last time at which the link seemed dead.
    doubted: Option<Instant>,
    /// The time since which this node would take the address, or give it up.
    due_since: Option<Instant>,
    /// The last claim of another node, with the reason that a move away from it would have.
    previous: Option<(NodeId, u64, &'static str)>,
    /// The last announcement, and the number of those that follow it soon.
    announced: Option<Instant>,
    burst: u32,
    /// The other nodes that were alive candidates at the last step, and those among them with claims.
    rivals: (BTreeSet<NodeId>, usize),
}

impl Election {
    /// Continues the claim of an earlier agent.
    pub(super) fn resume(claim: Claim) -> Self {
        Self { claim: Some(claim), ..Self::default() }
    }

    /// Returns true if the node holds the address.
    pub(super) const fn holds(&self) -> bool {
        self.claim.is_some()
    }

    /// Takes a step. Call this at least every second.
    pub(super) fn step(&mut self, at: &Situation<'_>) -> Decision {
        let mut decision = Decision::default();
        self.listen(at);
        self.remember_holder(at);
        if self.holds() {
            self.defend(at, &mut decision);
        } else {
            self.follow(at, &mut decision);
        }
        if self.holds() && at.mode != AddressMode::Routed {
            decision.announces = self.is_announcement_due(at);
        }
        if let Some(claim) = &mut self.claim {
            claim.is_pending =
                at.mode == AddressMode::Command && at.command != CommandState::Succeeded;
        }
        decision.part = self.part(at);
        decision
    }

    fn part(&self, at: &Situation<'_>) -> AddressPart {
        let is_doubtful = self.doubted.is_some() || at.command == CommandState::Failing;
        let (ip, mac) = at.station.unzip();
        let is_member =
            |mac| at.view.parts.values().any(|it| it.candidate.and_then(|it| it.mac) == Some(mac));
        let stranger = self.answerer.filter(|(mac, is_repeated)| *is_repeated && !is_member(*mac));
        AddressPart {
            candidate: at.fitness.map(|fitness| Candidate { fitness, is_doubtful, ip, mac }),
            claim: self.claim.clone(),
            problem: stranger.map(|(mac, _)| answered_by(mac)),
            forbids: false,
        }
    }

    fn listen(&mut self, at: &Situation<'_>) {
        if let Some((_, mac)) = at.answers.iter().find(|(ip, _)| *ip == at.ip) {
            let is_repeated = self.answerer.is_some_and(|(last, _)| last == *mac);
            (self.misses, self.answerer) = (0, Some((*mac, is_repeated)));
        }
        self.answerer.take_if(|_| !at.view.claims().is_empty());
        self.has_heard |= !at.answers.is_empty();
        let doubt = if self.holds() { DOUBT } else { Duration::ZERO };
        if !at.answers.is_empty() {
            self.doubted.take_if(|since| at.now - *since >= doubt);
        }
    }

    /// Notes who holds the address, because a claim may be gone before this node takes its place.
    fn remember_holder(&mut self, at: &Situation<'_>) {
        // The claim of a dead node stays in its records, however often the address moves afterwards.
        let known = self.previous.map_or(0, |(_, term, _)| term);
        let mut others = at.others();
        others.retain(|(node, _, claim)| at.alive.contains(node) || claim.term >= known);
        others.sort_by_key(|(node, ..)| !at.alive.contains(node));
        let Some((node, part, claim)) = others.into_iter().next() else {
            if let Some((node, _, reason)) =
                self.previous.as_mut().filter(|(.., why)| *why == "unanswered")
            {
                let has_link = at.view.parts.get(node).is_none_or(|part| part.candidate.is_some());
                *reason = if has_link { "silent" } else { "link" };
            }
            return;
        };
        let is_leaving = at.snapshot.node(&node).is_some_and(|it| it.state == NodeState::Leaving);
        let reason = match part.candidate.map(|it| it.fitness) {
            _ if is_leaving => "stop",
            _ if !at.alive.contains(&node) => "silent",
            None => "excluded",
            Some(Fitness::Unavailable) => "stop",
            Some(Fitness::Draining) => "drain",
            Some(Fitness::Impaired) => "not_ready",
            Some(Fitness::Ready) if at.mode == AddressMode::Command && part.is_doubtful() => {
                "command"
            }
            Some(Fitness::Ready) => "unanswered",
        };
        if self.previous.is_none_or(|(before, term, _)| (before, term) != (node, claim.term)) {
            (self.misses, self.due_since) = (0, None);
        }
        self.previous = Some((node, claim.term, reason));
    }

    /// Gives the address up if another node should have it.
    fn defend(&mut self, at: &Situation<'_>, decision: &mut Decision) {
        let (me, own) = (at.snapshot.me, self.part(at));
        let mut rivals = at.others();
        rivals.retain(|(node, ..)| at.alive.contains(node));
        let is_fitter = |part: &AddressPart| part.fitness() < own.fitness();
        let wait = if at.mode == AddressMode::Routed {
            let is_needless = rivals.iter().any(|(_, part, _)| is_fitter(part));
            (is_needless || own.fitness() == Fitness::Unavailable).then_some(Duration::ZERO)
        } else if let Some((_, part, claim)) =
            rivals.iter().find(|(node, part, _)| part.precedence(*node) < own.precedence(me))
        {
            let wait = if is_fitter(part) { Duration::ZERO } else { CONTEST };
            Some(if claim.is_pending { HANDOVER } else { wait })
        } else {
            at.fitness.is_none().then_some(if at.successors.is_empty() {
                WAIT_FOR_SUCCESSOR
            } else {
                HANDOVER
            })
        };
        decision.is_urgent = wait.is_some();
        if self.has_waited(at, wait) {
            *self = Self { previous: self.previous, ..Self::default() };
        } else if self.doubted.is_some() && self.is_probe_due(at, CALM) {
            if !std::mem::take(&mut self.has_heard) {
                self.doubted = Some(at.now);
            }
            decision.asks = at.witnesses();
        }
    }

    /// Watches the holder, and takes the address if that is due.
    fn follow(&mut self, at: &Situation<'_>, decision: &mut Decision) {
        let own = self.part(at);
        let mut alive = at.view.parts.iter().filter(|(node, _)| at.alive.contains(node));
        let is_forbidden = at.view.obstacle.is_some() || alive.any(|(_, part)| part.forbids);
        if own.fitness() == Fitness::Unavailable || is_forbidden {
            (self.misses, self.due_since, self.answerer) = (0, None, None);
            return;
        }
        let others = at.others();
        let holder =
            others.iter().find(|(node, ..)| at.alive.contains(node)).map(|(_, part, _)| *part);
        let rank = at.successors.iter().position(|node| *node == at.snapshot.me);
        let rank = rank.unwrap_or(at.successors.len()) as u32;
        let delay = QUICK * STAGGER * rank;
        let first = if self.previous.is_some() { Duration::ZERO } else { QUICK * MISSES_IF_NEW };
        let is_better = |holder: &AddressPart| {
            let has_failed = at.mode == AddressMode::Command && holder.is_doubtful();
            !own.is_doubtful() && (own.fitness() < holder.fitness() || has_failed)
        };
        let wait = match (at.mode, holder) {
            (AddressMode::Routed, Some(holder)) => {
                (own.fitness() <= holder.fitness()).then_some(Duration::ZERO)
            }
            (AddressMode::Routed, None) => Some(first),
            (_, Some(holder)) => is_better(holder).then_some(delay),
            // Nothing but gossip tells if the holder lives, and a node that hears few members may be cut off itself.
            (AddressMode::Command, None) => {
                (others.is_empty() || at.has_majority()).then_some(first + delay)
            }
            (AddressMode::Arp, None) => None,
        };
        decision.is_urgent = wait.is_some();
        let is_due = self.has_waited(at, wait);
        if is_due
            || (at.mode == AddressMode::Arp && self.probe(at, holder.is_some(), rank, decision))
        {
            self.take(at);
        }
    }

    /// Asks for the address if that is due. Returns true if it has been unanswered for long enough.
    fn probe(
        &mut self,
        at: &Situation<'_>,
        has_holder: bool,
        rank: u32,
        decision: &mut Decision,
    ) -> bool {
        if has_holder && rank > 0 && self.doubted.is_none() {
            self.misses = 0;
            return false;
        }
        let needed = match (has_holder, self.previous) {
            (true, _) => MISSES_IF_ALIVE,
            (false, Some(_)) => MISSES_IF_GONE,
            (false, None) => MISSES_IF_NEW,
        } + STAGGER * rank;
        // The kernel of a dead agent answers until the lease ends, and the first successor has to notice that at once.
        let is_expecting = !has_holder && rank == 0 && !at.view.claims().is_empty();
        let is_quick = is_expecting || (1..=needed).contains(&self.misses);
        decision.is_urgent |= is_quick;
        if !self.is_probe_due(at, if is_quick { QUICK } else { CALM }) {
            return false;
        }
        let witnesses = at.witnesses();
        if self.misses >= MISSES_IF_GONE {
            self.answerer = None;
            self.doubted = (!self.has_heard && !witnesses.is_empty()).then_some(at.now);
        }
        if self.misses >= needed && (self.has_heard || !has_holder) {
            return true;
        }
        if self.misses == 0 {
            self.has_heard = false;
        } else {
            decision.asks = witnesses;
        }
        self.misses = self.misses.saturating_add(1);
        decision.asks.push(at.ip);
        decision.is_urgent = true;
        false
    }

    fn take(&mut self, at: &Situation<'_>) {
        let known = at.others().into_iter().map(|(.., claim)| claim.term);
        let term = known.chain(self.previous.map(|(_, term, _)| term)).max().unwrap_or(0);
        let previous = self.previous.take().filter(|_| at.mode != AddressMode::Routed);
        let claim = Claim {
            term: term.saturating_add(1),
            since_ms: at.now_ms,
            reason: previous.map_or("new", |(.., reason)| reason).to_owned(),
            from: previous.and_then(|(node, ..)| Some(at.snapshot.node(&node)?.name.clone())),
            is_pending: false,
        };
        *self = Self { doubted: self.doubted, ..Self::resume(claim) };
    }

    /// Announces anew when a rival gives up and when a candidate comes back, because it may have held the address unseen.
    fn is_announcement_due(&mut self, at: &Situation<'_>) -> bool {
        let (me, own) = (at.snapshot.me, self.part(at));
        let parts =
            at.view.parts.iter().filter(|(node, _)| **node != me && at.alive.contains(node));
        let candidates: BTreeSet<NodeId> = parts
            .clone()
            .filter(|(_, part)| part.candidate.is_some())
            .map(|(node, _)| *node)
            .collect();
        let claims: Vec<_> = parts.filter_map(|(node, part)| part.precedence(*node)).collect();
        let is_arp = at.mode == AddressMode::Arp;
        let has_news =
            !candidates.is_subset(&self.rivals.0) || (is_arp && claims.len() < self.rivals.1);
        self.rivals = (candidates, claims.len());
        if has_news || self.announced.is_none() {
            (self.announced, self.burst) = (None, if is_arp { BURST } else { 0 });
        }
        let is_beaten = claims.into_iter().any(|claim| Some(claim) < own.precedence(me));
        let interval = if self.burst > 0 { CALM } else { REMINDER };
        let is_due = self
            .announced
            .is_none_or(|last| at.now - last >= interval && (is_arp || at.has_majority()));
        if is_beaten || !is_due {
            return false;
        }
        (self.announced, self.burst) = (Some(at.now), self.burst.saturating_sub(1));
        true
    }

    /// Returns true if there has been a wait at every step for that long.
    fn has_waited(&mut self, at: &Situation<'_>, wait: Option<Duration>) -> bool {
        self.due_since = wait.and(self.due_since.or(Some(at.now)));
        self.due_since.zip(wait).is_some_and(|(since, wait)| at.now - since >= wait)
    }

    fn is_probe_due(&mut self, at: &Situation<'_>, interval: Duration) -> bool {
        // Steps come a little earlier or later than asked for.
        let is_due = self.asked.is_none_or(|last| at.now - last >= interval * 9 / 10);
        if is_due {
            self.asked = Some(at.now);
        }
        is_due
    }
}

impl Situation<'_> {
    /// Returns the claims of the other nodes, the best one first.
    fn others(&self) -> Vec<(NodeId, &AddressPart, &Claim)> {
        let mut claims = self.view.claims();
        claims.retain(|(node, ..)| *node != self.snapshot.me);
        claims
    }

    /// Returns addresses on the link that should answer.
    fn witnesses(&self) -> Vec<IpAddr> {
        let others = self.view.parts.iter().filter(|(node, _)| **node != self.snapshot.me);
        let others = others
            .filter_map(|(node, part)| Some((!self.alive.contains(node), part.candidate?.ip?)));
        let others: BTreeSet<_> = others.collect();
        others.into_iter().take(WITNESSES).map(|(_, ip)| ip).chain(self.gateway).collect()
    }

    fn has_majority(&self) -> bool {
        self.snapshot.nodes.len() >= self.snapshot.away.len()
    }
}

/// Returns the problem of an address that another machine has.
pub(crate) fn answered_by(mac: MacAddress) -> String {
    format!("the machine {mac} answers for it; choose a free address, or take it from that machine")
}

#[cfg(test)]
mod tests;
