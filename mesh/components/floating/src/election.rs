//! Decides if this node holds one floating address. It has no clock or socket.
//!
//! There is no vote. The holder keeps its claim until a better one appears. The first of the successors asks for the address
//! on the link every second, and all of them do while gossip doubts the holder. A node takes an address only if nobody answers
//! for it, if the holder is less fit, or if the holder offers it. Two holders for a moment do little harm, because any node finds
//! a connection's task.

mod watch;

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use portolan_model::{
    AddressMode, AddressPart, AddressView, Candidate, Claim, Fitness, MacAddress, NodeId,
    NodeState, Shortfall, Snapshot,
};
use portolan_overlay::{Heard, Station};

use crate::follow;
pub(super) use watch::Asker;
use watch::{Patience, Watch};

/// The time between two probes while one is unanswered, and between two steps while a decision is due.
pub(super) const FAST_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two probes otherwise.
const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The time without an answer before a node takes an address whose holder is gone, one that nobody has held yet, and one
/// whose holder's agent answers.
const GONE_HOLDER_TIMEOUT: Duration = Duration::from_millis(270);
const NEW_ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);
const LIVE_HOLDER_TIMEOUT: Duration = Duration::from_millis(1500);
/// Each successor waits this much longer than the one before it.
const STAGGER_DELAY: Duration = Duration::from_millis(500);
/// The time for which a better claim has to last. The records of a node that is just back are out of date.
const CONTEST_WINDOW: Duration = Duration::from_secs(1);
/// The longest wait for the command of a successor.
pub(super) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// The wait of a holder that has to give up and knows no successor. The other nodes may not have offered themselves yet.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two searches for another machine with the address, and between two defences against it (`DEFEND_INTERVAL`
/// of RFC 5227).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);
/// The announcements after a move, one each second. Later ones repair a switch that has forgotten the address.
const BURST: u32 = 4;
const GRATUITOUS_ARP_INTERVAL: Duration = Duration::from_mins(1);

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
    pub station: Option<Station>,
    pub gateway: Option<IpAddr>,
    pub lacks_route: bool,
    pub shortfall: &'a dyn Fn(NodeId) -> Shortfall,
    /// The addresses that share their probes, because they have one holder. It includes this one.
    pub group: &'a [IpAddr],
    /// For an address that follows another one: true if this node holds that.
    pub holds_leader: Option<bool>,
    /// True if a task has drawn that other address to this node.
    pub is_leader_drawn: bool,
    /// The node to which this one offers the address while it holds it.
    pub offered_to: Option<NodeId>,
    /// The answers and announcements on the link since the last step, and the addresses that have replied to an echo.
    pub heard: &'a [Heard],
    pub echoes: &'a [IpAddr],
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
    /// True if the node has to ask whether another machine has the address too.
    pub searches: bool,
    /// True if the node has to tell the network that it has the address.
    pub announces: bool,
    /// True if the next step is due after [`FAST_PROBE_INTERVAL`].
    pub is_urgent: bool,
}

/// This node's state in the election of one address.
#[derive(Debug, Default)]
pub(super) struct Election {
    claim: Option<Claim>,
    watch: Watch,
    /// A machine outside the cluster that has the address too, and the last time at which it said so.
    intruder: Option<(MacAddress, Instant)>,
    /// The last search for such a machine, and the last announcement against it.
    searched: Option<Instant>,
    defended: Option<Instant>,
    /// The time since which this node would take the address, or give it up.
    due_since: Option<Instant>,
    /// The last claim of another node, with the reason that a move away from it would have.
    previous: Option<(NodeId, u64, &'static str)>,
    /// The last announcement, and the number of those that follow it soon.
    announced: Option<Instant>,
    burst: u32,
    /// The other nodes that were alive candidates at the last step, and those among them with claims.
    rivals: (BTreeSet<NodeId>, usize),
    /// True if another node had a better claim at the last step.
    was_beaten: bool,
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

    /// Returns the node's claim while it holds the address.
    pub(super) const fn claim(&self) -> Option<&Claim> {
        self.claim.as_ref()
    }

    /// Takes a step. Call this at least every second.
    pub(super) fn step(&mut self, at: &Situation<'_>, asker: Option<&mut dyn Asker>) -> Decision {
        let mut decision = Decision::default();
        self.watch.listen(at, self.holds());
        self.remember_holder(at);
        match at.holds_leader.map(|holds| holds && at.fitness.is_some()) {
            Some(false) => self.give_up(),
            Some(true) if self.holds() => {}
            Some(true) => self.take(at),
            None if self.holds() => self.defend(at, asker, &mut decision),
            None => self.follow(at, asker, &mut decision),
        }
        if self.holds() && at.mode != AddressMode::Routed {
            decision.announces = self.is_announcement_due(at);
        }
        if self.holds() && at.mode == AddressMode::Arp {
            self.resist_intruder(at, &mut decision);
        }
        if let Some(claim) = &mut self.claim {
            claim.is_pending =
                at.mode == AddressMode::Command && at.command != CommandState::Succeeded;
        }
        decision.part = self.part(at);
        decision
    }

    fn part(&self, at: &Situation<'_>) -> AddressPart {
        let is_doubtful = self.watch.is_doubtful() || at.command == CommandState::Failing;
        let ip = at.station.map(|it| it.ip).filter(|ip| !ip.is_unspecified());
        let ((mac, link), lacks_route) =
            (at.station.map(|it| (it.mac, it.link)).unzip(), at.lacks_route);
        let stranger = self.watch.answerer().filter(|mac| at.member_with(*mac).is_none());
        let intruder = self.intruder.map(|(mac, _)| {
            format!("the machine {mac} also has this address and gets some of its clients; remove it from that machine and from your DHCP server's range")
        });
        AddressPart {
            candidate: at.fitness.map(|fitness| Candidate {
                fitness,
                is_doubtful,
                ip,
                mac,
                lacks_route,
                link,
            }),
            claim: self.claim.clone(),
            problem: stranger.map(answered_by).or(intruder),
            forbids: false,
            offered_to: at.offered_to.filter(|_| self.holds()),
            delay: None,
        }
    }

    /// Keeps the address against a machine outside the cluster, as section 2.4 (c) of RFC 5227 has it.
    fn resist_intruder(&mut self, at: &Situation<'_>, decision: &mut Decision) {
        let is_recent = |time: Instant| at.now - time < DEFEND_INTERVAL;
        // A member with two cards on the link answers from both.
        let is_contested = at.others().iter().any(|(node, ..)| at.alive.contains(node));
        let mut others = at.heard.iter().filter(|it| it.ip == at.ip && !is_contested);
        if let Some(other) = others.find(|it| at.member_with(it.mac).is_none()) {
            self.intruder = Some((other.mac, at.now));
            if !self.defended.is_some_and(is_recent) {
                (self.defended, decision.announces) = (Some(at.now), true);
            }
        }
        self.intruder.take_if(|(_, heard)| at.now - *heard > DEFEND_INTERVAL * 5 / 2);
        if !is_recent(*self.searched.get_or_insert(at.now)) {
            (self.searched, decision.searches) = (Some(at.now), true);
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
            Some(Fitness::Impaired) => at.why_impaired(node),
            Some(Fitness::Ready) if at.mode == AddressMode::Command && part.is_doubtful() => {
                "command"
            }
            Some(Fitness::Ready) if at.is_offered_by(part) || at.is_leader_drawn => follow::REASON,
            Some(Fitness::Ready) => "unanswered",
        };
        if self.previous.is_none_or(|(before, term, _)| (before, term) != (node, claim.term)) {
            self.watch.restart();
            self.due_since = None;
        }
        self.previous = Some((node, claim.term, reason));
    }

    /// Gives the address up if another node should have it.
    fn defend(
        &mut self,
        at: &Situation<'_>,
        asker: Option<&mut dyn Asker>,
        decision: &mut Decision,
    ) {
        let (me, own) = (at.snapshot.me, self.part(at));
        let mut rivals = at.others();
        rivals.retain(|(node, ..)| at.alive.contains(node));
        let is_fitter = |part: &AddressPart| part.fitness() < own.fitness();
        let wait = if at.mode == AddressMode::Routed {
            let is_needless = rivals.iter().any(|(_, part, _)| is_fitter(part));
            (is_needless || own.fitness() == Fitness::Unavailable).then_some(Duration::ZERO)
        } else if let Some((node, part, claim)) =
            rivals.iter().find(|(node, part, _)| part.precedence(*node) < own.precedence(me))
        {
            let is_agreed = is_fitter(part) || at.offered_to == Some(*node);
            let wait = if is_agreed { Duration::ZERO } else { CONTEST_WINDOW };
            // Nothing is wrong with a holder whose address is drawn away, so it serves until the other's command succeeds.
            let is_needed = claim.is_pending && claim.reason == follow::REASON && !is_fitter(part);
            (!is_needed).then_some(if claim.is_pending { HANDOVER_TIMEOUT } else { wait })
        } else {
            at.fitness.is_none().then_some(if at.successors.is_empty() {
                SUCCESSOR_TIMEOUT
            } else {
                HANDOVER_TIMEOUT
            })
        };
        decision.is_urgent = wait.is_some();
        if self.has_waited(at, wait) || at.is_replaced_unseen() {
            self.give_up();
        } else if let Some(asker) = asker {
            self.watch.test_link(at, asker);
        }
    }

    fn give_up(&mut self) {
        *self = Self { previous: self.previous, ..Self::default() };
    }

    /// Watches the holder, and takes the address if that is due.
    fn follow(
        &mut self,
        at: &Situation<'_>,
        asker: Option<&mut dyn Asker>,
        decision: &mut Decision,
    ) {
        let own = self.part(at);
        let mut alive = at.view.parts.iter().filter(|(node, _)| at.alive.contains(node));
        let is_forbidden = at.view.obstacle.is_some() || alive.any(|(_, part)| part.forbids);
        if own.fitness() == Fitness::Unavailable || is_forbidden {
            self.watch.restart();
            self.due_since = None;
            return;
        }
        let others = at.others();
        let holder =
            others.iter().find(|(node, ..)| at.alive.contains(node)).map(|(_, part, _)| *part);
        let rank = at.successors.iter().position(|node| *node == at.snapshot.me);
        let rank = rank.unwrap_or(at.successors.len()) as u32;
        let delay = STAGGER_DELAY * rank;
        let first = if self.previous.is_some() { Duration::ZERO } else { NEW_ADDRESS_TIMEOUT };
        let is_better = |holder: &AddressPart| {
            let has_failed = at.mode == AddressMode::Command && holder.is_doubtful();
            !own.is_doubtful() && (own.fitness() < holder.fitness() || has_failed)
        };
        let is_sound = own.fitness() == Fitness::Ready && !own.is_doubtful();
        let wait = match (at.mode, holder) {
            (AddressMode::Routed, Some(holder)) => {
                (own.fitness() <= holder.fitness()).then_some(Duration::ZERO)
            }
            (AddressMode::Routed, None) => Some(first),
            (_, Some(holder)) if at.is_offered_by(holder) && is_sound => Some(Duration::ZERO),
            (_, Some(holder)) => is_better(holder).then_some(delay),
            // Nothing but gossip tells if the holder lives, and a node that hears few members may be cut off itself.
            (AddressMode::Command, None) => {
                (others.is_empty() || at.has_majority()).then_some(first + delay)
            }
            (AddressMode::Arp, None) => None,
        };
        decision.is_urgent = wait.is_some();
        let mut is_due = self.has_waited(at, wait);
        let has_holder = holder.is_some();
        if has_holder && rank > 0 && !self.watch.is_doubtful() {
            self.watch.rest(at.now);
        } else if let Some(asker) = asker.filter(|_| !is_due) {
            let time = match (has_holder, self.previous) {
                (true, _) => LIVE_HOLDER_TIMEOUT,
                (false, Some(_)) => GONE_HOLDER_TIMEOUT,
                (false, None) => NEW_ADDRESS_TIMEOUT,
            };
            let patience =
                Patience { time: time + delay, has_holder, is_new: self.previous.is_none(), rank };
            let (is_unanswered, is_urgent) = self.watch.probe(at, patience, asker);
            (is_due, decision.is_urgent) = (is_unanswered, decision.is_urgent || is_urgent);
        }
        if is_due {
            self.take(at);
        }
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
        self.watch.restart();
        *self = Self { watch: std::mem::take(&mut self.watch), ..Self::resume(claim) };
    }

    /// Announces anew when a rival gives up and when a candidate comes back, because it may have held the address unseen.
    /// On a link it also does so when a candidate goes, because clients that missed a move may still have been sending there.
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
        let is_beaten = claims.iter().any(|claim| Some(claim) < own.precedence(me).as_ref());
        // The command of a node that has backed off may have moved the address all the same.
        let has_recovered = std::mem::replace(&mut self.was_beaten, is_beaten) && !is_beaten;
        let has_news = !candidates.is_subset(&self.rivals.0)
            || (is_arp && claims.len() < self.rivals.1)
            || has_recovered;
        let has_lost_candidate = is_arp && !self.rivals.0.is_subset(&candidates);
        self.rivals = (candidates, claims.len());
        if has_news || self.announced.is_none() {
            (self.announced, self.burst) = (None, if is_arp { BURST } else { 0 });
        } else if has_lost_candidate {
            // Delay the announcements by a second, so that probes for the lost node's addresses get the rate limit first.
            self.announced = Some(at.now);
            self.burst = BURST;
        }
        let interval = if self.burst > 0 { SLOW_PROBE_INTERVAL } else { GRATUITOUS_ARP_INTERVAL };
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
}

impl Situation<'_> {
    /// Returns the claims of the other nodes, the best one first.
    fn others(&self) -> Vec<(NodeId, &AddressPart, &Claim)> {
        let mut claims = self.view.claims();
        claims.retain(|(node, ..)| *node != self.snapshot.me);
        claims
    }

    fn is_offered_by(&self, holder: &AddressPart) -> bool {
        holder.offered_to == Some(self.snapshot.me)
    }

    fn member_with(&self, mac: MacAddress) -> Option<&NodeId> {
        let mut parts = self.view.parts.iter();
        parts
            .find(|(_, part)| part.candidate.and_then(|it| it.mac) == Some(mac))
            .map(|(node, _)| node)
    }

    /// Returns true if a member announces the address while this node hears neither its agent nor half of the cluster. In a tie,
    /// the other member may be the one that was cut off.
    fn is_replaced_unseen(&self) -> bool {
        let mut announced = self.heard.iter().filter(|it| it.ip == self.ip && it.is_announcement);
        self.snapshot.nodes.len() < self.snapshot.away.len()
            && announced.any(|it| {
                self.member_with(it.mac).is_some_and(|node| self.snapshot.away.contains_key(node))
            })
    }

    /// Returns the reason for a move from an impaired holder to this node.
    fn why_impaired(&self, holder: NodeId) -> &'static str {
        let (its, own) = ((self.shortfall)(holder), (self.shortfall)(self.snapshot.me));
        match (its > own, its.lacks_route == own.lacks_route) {
            (true, true) => "no_task",
            (true, false) => "no_route",
            (false, _) => "not_ready",
        }
    }

    fn has_majority(&self) -> bool {
        self.snapshot.nodes.len() >= self.snapshot.away.len()
    }
}

/// Returns the problem of an address that another machine has.
pub(crate) fn answered_by(mac: MacAddress) -> String {
    format!(
        "the machine {mac} answers for it; choose a free address, or remove it from that machine"
    )
}

#[cfg(test)]
mod tests;
