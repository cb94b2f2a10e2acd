//! The tests that an agent runs by itself: which ports come next, and which failures are problems.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use portolan_plane::Frontend;
use tokio::time::Instant;

use super::{Obstacle, Target, Tested, Weight};

/// The time between two rounds, and the number of ports of each address that take their turn in one.
const ROUND_INTERVAL: Duration = Duration::from_secs(15);
const TURNS: usize = 100;
/// The time between two tests of a port that has failed.
const RETEST_INTERVAL: Duration = Duration::from_secs(4);
/// The number of tests in a row that a port has to fail. They take longer than the cluster needs to avoid a dead node.
const FAILURES: u32 = 3;
/// The time for which no other node dials a port after a rule has kept it out. The rule may log it as a scanner.
const BLOCKED_RETRY_DELAY: Duration = Duration::from_mins(30);

/// The ports that keep failing, each with its proven faults.
pub(crate) type BrokenPorts = Vec<Tested>;

/// The state between rounds.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    next_round: Option<Instant>,
    /// The number of rounds so far. Tasks take turns by it.
    number: usize,
    /// The number of the round in which each port had its last turn.
    turns: BTreeMap<SocketAddr, usize>,
    /// The number of tests in a row that each port has failed, and the last one.
    failing: BTreeMap<SocketAddr, (u32, Tested)>,
    kept_out: BTreeMap<SocketAddr, Instant>,
}

impl Rounds {
    /// Selects what to test now: new ports, those whose turn it is, and with all their tasks those that have failed, for
    /// the test or for real `clients`.
    pub(crate) fn select(
        &mut self,
        all: Vec<Target>,
        clients: &BTreeSet<&Frontend>,
        now: Instant,
    ) -> Vec<Target> {
        let known: BTreeSet<SocketAddr> = all.iter().map(|target| target.dialled).collect();
        self.turns.retain(|address, _| known.contains(address));
        self.failing.retain(|address, _| known.contains(address));
        self.kept_out.retain(|_, since| now - *since < BLOCKED_RETRY_DELAY);
        let is_round = self.next_round.is_none_or(|at| at <= now);
        if is_round {
            (self.next_round, self.number) = (Some(now + ROUND_INTERVAL), self.number + 1);
        }
        let (mut suspects, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(|target| {
            self.failing.contains_key(&target.dialled)
                || (is_round && clients.contains(&target.frontend))
        });
        others.retain(|target| is_round || !self.turns.contains_key(&target.dialled));
        let mut ports = BTreeMap::<IpAddr, usize>::new();
        for address in &known {
            *ports.entry(address.ip()).or_default() += 1;
        }
        for list in [&mut suspects, &mut others] {
            list.sort_by_key(|target| self.turns.get(&target.dialled).copied());
            let mut taken = BTreeMap::<IpAddr, usize>::new();
            list.retain(|target| {
                *taken.entry(target.dialled.ip()).and_modify(|count| *count += 1).or_insert(1)
                    <= TURNS
            });
        }
        for target in &mut others {
            let rounds = ports.get(&target.dialled.ip()).map_or(1, |count| count.div_ceil(TURNS));
            let turn = self.number / rounds % target.tasks.len().max(1);
            target.tasks.rotate_left(turn);
            target.tasks.truncate(1);
        }
        suspects.append(&mut others);
        for target in &mut suspects {
            self.turns.insert(target.dialled, self.number);
            target.client.take_if(|_| self.kept_out.contains_key(&target.dialled));
        }
        suspects
    }

    /// Takes the result for a port.
    pub(crate) fn take(&mut self, mut tested: Tested, now: Instant) {
        let address = tested.target.dialled;
        let is_kept_out = tested.target.obstacle == Obstacle::Rule && !tested.is_from_client;
        if is_kept_out && tested.target.client.is_some() {
            self.kept_out.insert(address, now);
        }
        tested.faults.retain(|fault| fault.weight == Weight::Proven);
        let before = self.failing.remove(&address).map_or(0, |(failures, _)| failures);
        if !tested.faults.is_empty() {
            self.failing.insert(address, (before.saturating_add(1), tested));
        }
    }

    /// Returns the time of the next test, unless new ports appear.
    pub(crate) fn next(&self, now: Instant) -> Instant {
        let round = self.next_round.unwrap_or(now);
        if self.failing.is_empty() { round } else { now + RETEST_INTERVAL }
    }

    /// Returns the ports that keep failing.
    pub(crate) fn broken(&self) -> BrokenPorts {
        let lasting = self.failing.values().filter(|(failures, _)| *failures >= FAILURES);
        lasting.map(|(_, tested)| tested.clone()).collect()
    }
}
