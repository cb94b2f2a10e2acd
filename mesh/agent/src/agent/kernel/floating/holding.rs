//! One floating address on this node. It carries out the decisions of the address's election.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use portolan_config::Config;
use portolan_model::{
    AddressMode, AddressOptions, AddressPart, AddressView, Claim, Fitness, NodeId, Snapshot,
};
use portolan_overlay::{Leases, Misfit, Neighbours, OverlayError, Place};

use super::{
    command::Runs,
    election::{Election, Situation},
    survey::{may_hold, no_socket},
};
use crate::agent::{now_ms, with_causes};

/// The time after which the kernel removes an address that the agent has not renewed.
pub(super) const LEASE: Duration = Duration::from_secs(3);
/// The shortest time between two renewals. Steps come at least every second.
const RENEWAL: Duration = Duration::from_millis(900);
/// The wait after the kernel has refused the address, so that another node takes it.
const REFUSED: Duration = Duration::from_secs(30);
/// The maximum length of a problem in a record, in bytes.
const PROBLEM_LENGTH: usize = 250;

/// The input that all addresses share at one step.
pub(super) struct Round<'a> {
    pub config: &'a Arc<Config>,
    pub snapshot: &'a Snapshot,
    pub alive: &'a BTreeSet<NodeId>,
    /// The node's fitness for addresses that it holds, and for others.
    pub fitness: (Fitness, Fitness),
    /// True if the node may hold no address at all.
    pub is_excluded: bool,
    pub now: Instant,
}

/// The state of one address.
#[derive(Debug, Default)]
pub(super) struct Holding {
    election: Election,
    mode: Option<AddressMode>,
    /// The link that has the address, and the time of the last renewal.
    lease: Option<(u32, Instant)>,
    neighbours: Option<(Place, Neighbours)>,
    runs: Runs,
    /// The last refusal of the kernel, with its time.
    refusal: Option<(String, Instant)>,
}

impl Holding {
    /// Takes over an address that an earlier agent has left on a link.
    pub(super) fn adopt(link: u32, claim: Claim, now: Instant) -> Self {
        let runs = if claim.is_pending { Runs::default() } else { Runs::succeeded() };
        let renewed = now.checked_sub(RENEWAL).unwrap_or(now);
        Self {
            election: Election::resume(claim),
            lease: Some((link, renewed)),
            runs,
            ..Self::default()
        }
    }

    /// Takes a step. Returns the node's part, and true if the next step is due soon.
    pub(super) fn step(
        &mut self,
        leases: &mut Leases,
        round: &Round<'_>,
        (ip, options, view): (IpAddr, &AddressOptions, &AddressView),
        successors: &[NodeId],
    ) -> (AddressPart, bool) {
        let place = match self.prepare(leases, (ip, options.mode), round.now) {
            Ok(place) => place,
            Err(part) => {
                self.release(leases, ip);
                (self.election, self.neighbours) = Default::default();
                return (*part, false);
            }
        };
        let neighbours = self.neighbours.as_ref().map(|(_, neighbours)| neighbours);
        let fitness = if self.election.holds() { round.fitness.0 } else { round.fitness.1 };
        self.runs.advance(round.config, ip, round.now);
        let mut decision = self.election.step(&Situation {
            snapshot: round.snapshot,
            ip,
            mode: options.mode,
            view,
            alive: round.alive,
            successors,
            fitness: (may_hold(round.config, options) && !round.is_excluded).then_some(fitness),
            station: place.station,
            gateway: place.gateway,
            answers: &neighbours.map(Neighbours::answers).unwrap_or_default(),
            command: self.runs.state(),
            now: round.now,
            now_ms: now_ms(),
        });
        if let Some(Claim { reason, from, .. }) = &decision.part.claim {
            if self.lease.is_none() {
                tracing::info!(address = %ip, reason, from, "this node takes the floating address");
            }
            if let Err(error) = self.renew(leases, ip, place.link, round.now) {
                let error = with_causes(&error);
                tracing::warn!(address = %ip, error, "cannot hold the floating address");
                self.refusal = Some((error, round.now));
                return (AddressPart::default(), true);
            }
        } else {
            self.release(leases, ip);
        }
        if let Some((_, neighbours)) = &self.neighbours {
            // A packet that cannot be sent is like one that gets lost.
            decision.asks.iter().for_each(|ip| drop(neighbours.ask(*ip)));
            drop(decision.announces.then(|| neighbours.announce(ip)));
        } else if decision.announces {
            self.runs.request(round.now);
            self.runs.advance(round.config, ip, round.now);
        }
        decision.part.problem = decision.part.problem.or(self.runs.problem()).map(shortened);
        (decision.part, decision.is_urgent || self.runs.is_busy())
    }

    /// Renews the lease of an adopted address, about which the agent knows too little yet.
    pub(super) fn keep(&mut self, leases: &mut Leases, ip: IpAddr, now: Instant) {
        if let Some((link, _)) = self.lease {
            // The first step meets the same error, and reports it.
            drop(self.renew(leases, ip, link, now));
        }
    }

    /// Returns the link that has the address.
    pub(super) fn link(&self) -> Option<u32> {
        self.lease.map(|(link, _)| link)
    }

    /// Removes the address from the kernel.
    pub(super) fn release(&mut self, leases: &mut Leases, ip: IpAddr) {
        self.runs.cancel(Instant::now());
        let Some((link, _)) = self.lease.take() else { return };
        match leases.release(ip, link) {
            Ok(()) => tracing::info!(address = %ip, "this node gives up the floating address"),
            Err(error) => tracing::warn!(
                error = with_causes(&error),
                "the address stays until its lease ends"
            ),
        }
    }

    /// Finds the address's link, and ends a claim that has lost its basis. Without a link, returns the node's part.
    fn prepare(
        &mut self,
        leases: &mut Leases,
        (ip, mode): (IpAddr, AddressMode),
        now: Instant,
    ) -> Result<Place, Box<AddressPart>> {
        let unfit = |problem: String| AddressPart {
            problem: Some(shortened(problem)),
            ..AddressPart::default()
        };
        if let Some((error, _)) = self.refusal.as_ref().filter(|(_, at)| now - *at < REFUSED) {
            return Err(unfit(error.clone()).into());
        }
        let place = leases.place(ip, mode).map_err(|misfit| match misfit {
            Misfit::NoLink => AddressPart::default(),
            misfit => AddressPart { forbids: true, ..unfit(misfit.to_string()) },
        })?;
        // After a hang, another node may have the address.
        let has_ended =
            self.lease.is_some_and(|(link, at)| link != place.link || now - at >= LEASE);
        if has_ended || self.mode.replace(mode).is_some_and(|before| before != mode) {
            self.release(leases, ip);
            (self.election, self.mode) = (Election::default(), Some(mode));
        }
        if self.neighbours.as_ref().map(|(at, _)| *at) != Some(place) {
            let opened = place.station.map(|station| Neighbours::open(place.link, station));
            let opened = opened.transpose().map_err(|error| unfit(no_socket(&error)))?;
            self.neighbours = opened.map(|neighbours| (place, neighbours));
        }
        Ok(place)
    }

    fn renew(
        &mut self,
        leases: &mut Leases,
        ip: IpAddr,
        link: u32,
        now: Instant,
    ) -> Result<(), OverlayError> {
        if self.lease.is_none_or(|(_, at)| now - at >= RENEWAL) {
            leases.hold(ip, link, LEASE)?;
            self.lease = Some((link, now));
        }
        Ok(())
    }

    /// Returns the time of the next renewal.
    pub(super) fn renewal(&self) -> Option<Instant> {
        self.lease.map(|(_, at)| at + RENEWAL)
    }
}

fn shortened(mut problem: String) -> String {
    problem.truncate(problem.floor_char_boundary(PROBLEM_LENGTH));
    problem
}
