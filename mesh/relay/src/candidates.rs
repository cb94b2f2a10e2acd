//! The order in which a flow tries backends.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use portolan_model::{Balancing, TaskId};
use portolan_plane::balancing::by_source;

use crate::{
    quarantine::Quarantine,
    served::{LiveBackend, Refusal, Reserved, Route, Served, Tier, lock},
};

/// The active backends, each of which is tried once. Quarantined backends come last, because they are better than
/// none.
pub(crate) struct Candidates<'a> {
    served: &'a Served,
    quarantine: &'a Quarantine,
    route: Arc<Route>,
    client: IpAddr,
    tried: Vec<usize>,
}

impl<'a> Candidates<'a> {
    pub(crate) fn new(served: &'a Served, quarantine: &'a Quarantine, client: IpAddr) -> Self {
        Self { served, quarantine, route: served.route(), client, tried: Vec::new() }
    }

    /// Returns the backends and the policy.
    pub(crate) fn route(&self) -> &Arc<Route> {
        &self.route
    }

    /// Skips these tasks.
    pub(crate) fn exclude(&mut self, tasks: &[TaskId]) {
        let backends = (0..).zip(&self.route.backends);
        let excluded = backends.filter(|(_, live)| tasks.contains(&live.spec.task));
        self.tried.extend(excluded.map(|(at, _)| at));
    }

    /// Skips the tasks whose own rules refuse the client at a port, and all tasks if `client_address: required` shuts
    /// it out. The policy may have changed since the client was admitted. Returns the reason to give if no other task is left.
    pub(crate) fn exclude_refusing(
        &mut self,
        port: u16,
        dialled: impl Fn() -> Option<SocketAddr>,
    ) -> Refusal {
        if self.route.must_not_hide(self.client, dialled) {
            self.tried.extend(0..self.route.backends.len());
            return Refusal::NotAllowed;
        }
        let refusing = self.route.spec.refusing_tasks(self.client, port);
        if refusing.is_empty() {
            return Refusal::NoBackend;
        }
        self.exclude(&refusing);
        Refusal::NotAllowed
    }

    /// Chooses the next backend and reserves a place there.
    pub(crate) fn next(&mut self) -> Option<Reserved> {
        let now = Instant::now();
        let remainder = self.route.remainder.as_ref().filter(|(it, _)| it.covers(self.client));
        let preferred = remainder.map(|(_, tier)| (tier, &self.served.remainder_turn));
        let others = self.route.tiers.iter().map(|tier| (tier, &self.served.turn));
        let tiers = || preferred.into_iter().chain(others.clone());
        let skipping = tiers().find_map(|tier| self.choose(tier, Some(now)));
        let (at, reserved) =
            skipping.or_else(|| tiers().find_map(|tier| self.choose(tier, None)))?;
        self.tried.push(at);
        Some(reserved)
    }

    /// Chooses a backend of a tier. If `now` is given, skips quarantined backends.
    fn choose(
        &self,
        (tier, turns): (&Tier, &AtomicUsize),
        now: Option<Instant>,
    ) -> Option<(usize, Reserved)> {
        let protocol = self.served.frontend.protocol;
        let open = |at: usize| {
            let live = self.route.backends.get(at)?;
            let skipped =
                now.is_some_and(|now| self.quarantine.contains(&live.spec, protocol, now));
            (!skipped && !self.tried.contains(&at)).then_some(live)
        };
        let claimed = |live: &LiveBackend| {
            now.is_none_or(|now| self.quarantine.claim_probe(&live.spec, protocol, now))
        };
        let reserve =
            |at: usize, live: &Arc<LiveBackend>| claimed(live).then(|| (at, Reserved::new(live)));
        match self.route.spec.policy.balancing {
            Balancing::RoundRobin => in_turn(tier, turns, |at| reserve(at, open(at)?)),
            Balancing::LeastConnections => {
                let _choosing = lock(&self.served.choosing);
                let first = turn(turns, tier.members.len());
                let (later, sooner) = tier.members.split_at_checked(first)?;
                let members = || sooner.iter().chain(later);
                until_reserved(reserve, || {
                    let open = members().filter_map(|at| Some((*at, open(*at)?)));
                    open.min_by(|(_, a), (_, b)| load(a).total_cmp(&load(b)))
                })
            }
            Balancing::SourceHash => {
                // A task with a very small weight may have no place in the table.
                let mut order = by_source(&tier.schedule, self.client).chain(&tier.members);
                order.find_map(|at| reserve(*at, open(*at)?))
            }
        }
    }
}

/// Takes turns from the schedule until `take` accepts the backend. A skipped backend uses up its turn.
/// Otherwise the next backend would get a double share.
fn in_turn<T>(tier: &Tier, turns: &AtomicUsize, take: impl Fn(usize) -> Option<T>) -> Option<T> {
    let draws = tier.schedule.len();
    let drawn = (0..draws).find_map(|_| take(*tier.schedule.get(turn(turns, draws))?));
    // Other flows take turns at the same time, so this flow may have missed all acceptable backends.
    drawn.or_else(|| tier.members.iter().find_map(|at| take(*at)))
}

/// Returns the next index below `of`. All flows of the frontend take turns.
fn turn(turns: &AtomicUsize, of: usize) -> usize {
    let turn = turns.fetch_add(1, Ordering::Relaxed);
    turn.checked_rem(of).unwrap_or(0)
}

/// Reserves the best backend. If another flow has just begun to probe it after its quarantine, `best` no longer returns
/// it.
fn until_reserved<'a>(
    reserve: impl Fn(usize, &Arc<LiveBackend>) -> Option<(usize, Reserved)>,
    best: impl Fn() -> Option<(usize, &'a Arc<LiveBackend>)>,
) -> Option<(usize, Reserved)> {
    loop {
        let (at, live) = best()?;
        if let Some(reserved) = reserve(at, live) {
            return Some(reserved);
        }
    }
}

/// Returns the number of flows, including the new one, divided by the weight.
fn load(live: &LiveBackend) -> f64 {
    let active = live.counters.active.load(Ordering::Relaxed) + 1;
    active as f64 / f64::from(live.spec.weight)
}
