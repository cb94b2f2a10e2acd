//! One floating address on this node. It carries out the decisions of the address's election.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use base::now_ms;
use portolan_config::Config;
use portolan_model::{
    AddressMode, AddressOptions, AddressPart, AddressView, Claim, DrawingService, Fitness,
    HostServices, MoveDelay, NodeId, Shortfall, Snapshot, with_causes,
};
use portolan_overlay::{AddressLink, Leases, Misfit, OverlayError};

use crate::{
    command::Runs,
    election::{Asker, Election, Situation},
    follow::{Following, Outlook},
    survey::{may_hold, no_socket},
    wire::{Wire, Wires},
};

/// The time after which the kernel removes an address that the agent has not renewed.
pub(super) const LEASE_DURATION: Duration = Duration::from_secs(3);
/// The shortest time between two renewals. Steps come at least every second.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(900);
/// The wait after the kernel has refused the address, so that another node takes it.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The time for which the node has to fail clients before its addresses move.
pub(super) const IMPAIRMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a holder's link may lack its own addresses. A network manager removes them when it restarts, until DHCP has answered.
const RECONFIGURATION_GRACE: Duration = Duration::from_secs(2);
/// The maximum length of a problem in a record, in bytes.
const PROBLEM_LENGTH: usize = 250;

/// The input for one address at one step.
pub(super) struct Round<'a> {
    pub config: &'a Arc<Config>,
    pub snapshot: &'a Snapshot,
    pub alive: &'a BTreeSet<NodeId>,
    /// The node's fitness for addresses that it holds, and for others.
    pub fitness: (Fitness, Fitness),
    /// True if the node may hold no address at all.
    pub is_excluded: bool,
    /// True if some lease is due. All are renewed together, because the kernel removes addresses at most once in a second.
    pub renews: bool,
    pub services: &'a HostServices<'a>,
    pub drawing: &'a [&'a DrawingService<'a>],
    /// See [`Situation`].
    pub successors: &'a [NodeId],
    pub group: &'a [IpAddr],
    pub holds_leader: Option<bool>,
    pub is_leader_drawn: bool,
    pub now: Instant,
}

/// The state of one address.
#[derive(Debug, Default)]
pub(super) struct Holding {
    election: Election,
    following: Following,
    mode: Option<AddressMode>,
    /// The link that has the address, and the time of the last renewal.
    lease: Option<(u32, Instant)>,
    /// The address's last place, and the time since which the link has lacked its own addresses.
    last_place: Option<(AddressLink, Option<Instant>)>,
    /// The node's shortfall at the last step, and the time from which it gives way to a node with less.
    shortfall: (Shortfall, Option<Instant>),
    /// True if the node has had a default route.
    had_route: bool,
    runs: Runs,
    /// The last refusal of the kernel, with its time.
    refusal: Option<(String, Instant)>,
}

impl Holding {
    /// Takes over an address that an earlier agent has left on a link.
    pub(super) fn adopt(link: u32, claim: Claim, now: Instant) -> Self {
        let runs = if claim.is_pending { Runs::default() } else { Runs::succeeded() };
        let renewed = now.checked_sub(RENEWAL_INTERVAL).unwrap_or(now);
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
        (leases, wires): (&mut Leases, &mut Wires),
        round: &Round<'_>,
        (ip, options, view): (IpAddr, &AddressOptions, &AddressView),
    ) -> (AddressPart, bool) {
        let prepared = self.prepare(leases, (ip, options), round.now).and_then(|place| {
            Ok((place, wires.at(&place).map_err(|error| unfit(no_socket(&error)))?))
        });
        let (place, mut wire) = match prepared {
            Ok(prepared) => prepared,
            Err(part) => {
                self.release(leases, ip);
                self.election = Election::default();
                return (*part, false);
            }
        };
        let shortfall = |node| round.services.shortfall((ip, options, view), node);
        let (fitness, is_new) = (self.fitness(round, view, &shortfall), self.lease.is_none());
        let (heard, echoes) = wire.as_deref().map(Wire::news).unwrap_or_default();
        self.runs.advance(round.config, ip, round.now);
        let (offered_to, delay) = self.offer(round, (options, view), &shortfall);
        let situation = Situation {
            snapshot: round.snapshot,
            ip,
            mode: options.mode,
            view,
            alive: round.alive,
            successors: round.successors,
            fitness: (may_hold(round.config, options) && !round.is_excluded).then_some(fitness),
            station: place.station,
            gateway: place.gateway,
            lacks_route: place.lacks_route,
            shortfall: &shortfall,
            group: round.group,
            holds_leader: round.holds_leader,
            is_leader_drawn: round.is_leader_drawn,
            offered_to,
            heard: &heard,
            echoes: &echoes,
            command: self.runs.state(),
            now: round.now,
            now_ms: now_ms(),
        };
        let asker = wire.as_deref_mut().map(|wire| wire as &mut dyn Asker);
        let mut decision = self.election.step(&situation, asker);
        if let Some(Claim { reason, from, .. }) = &decision.part.claim {
            if is_new {
                tracing::info!(address = %ip, reason, from, "this node is taking the floating address");
            }
            if let Err(error) = self.renew(leases, (ip, place.link), round.now, round.renews) {
                let error = with_causes(&error);
                tracing::warn!(address = %ip, error, "cannot hold the floating address");
                self.refusal = Some((error, round.now));
                return (AddressPart::default(), true);
            }
        } else {
            self.release(leases, ip);
        }
        if let Some(wire) = wire {
            decision.announces.then(|| wire.announce(ip, is_new));
            decision.searches.then(|| wire.search(ip));
        } else if decision.announces {
            self.runs.request(round.now);
            self.runs.advance(round.config, ip, round.now);
        }
        self.had_route |= !place.lacks_route;
        let lost_route = (self.had_route && place.lacks_route).then(|| {
            "it lost its default route and can answer only nearby clients; restore the route"
                .to_owned()
        });
        let problem = decision.part.problem.or(self.runs.problem()).or(lost_route);
        decision.part.problem = problem.map(shortened);
        decision.part.delay = delay.filter(|_| self.election.holds());
        (decision.part, decision.is_urgent || self.runs.is_busy())
    }

    /// Returns the node to which this one offers the address that it holds, and why the address has not followed its task yet.
    fn offer(
        &mut self,
        round: &Round<'_>,
        (options, view): (&AddressOptions, &AddressView),
        shortfall: &dyn Fn(NodeId) -> Shortfall,
    ) -> (Option<NodeId>, Option<MoveDelay>) {
        let is_free = options.mode != AddressMode::Routed && round.holds_leader.is_none();
        let Some(claim) = self.election.claim().filter(|claim| is_free && !claim.is_pending) else {
            self.following = Following::default();
            return (None, None);
        };
        let outlook = Outlook {
            snapshot: round.snapshot,
            view,
            claim,
            services: round.drawing,
            successors: round.successors,
            shortfall,
            default_hold_ms: round.config.hold_ms,
            now: round.now,
            now_ms: now_ms(),
        };
        let node = self.following.offer(&outlook);
        // This node's command might finish after the other's, and take the address back in the cloud.
        let node = node.filter(|_| !self.runs.is_busy());

        let mut delay = self.following.delay(&outlook);
        if let Some(delay) = delay
            .as_mut()
            .filter(|delay| delay.node != round.snapshot.me && self.runs.problem().is_some())
        {
            *delay = MoveDelay { node: round.snapshot.me, reason: "failed".to_owned() };
        }
        (node, delay)
    }

    /// Returns the node's fitness for the address. It is impaired if a ready node would serve more of the clients.
    fn fitness(
        &mut self,
        round: &Round<'_>,
        view: &AddressView,
        shortfall: &dyn Fn(NodeId) -> Shortfall,
    ) -> Fitness {
        let (own, (before, due)) = (shortfall(round.snapshot.me), self.shortfall);
        let rivals = view.parts.iter().filter(|(node, part)| {
            round.alive.contains(node) && part.fitness() == Fitness::Ready && !part.is_doubtful()
        });
        let is_starting = round.fitness.1 == Fitness::Unavailable;
        let best = rivals
            .map(|(node, _)| shortfall(*node))
            .min()
            .filter(|best| *best < own && !is_starting);
        let due = best.map(|best| {
            // The tasks of a new service do not start at the same moment on all nodes.
            let may_catch_up = own <= before && Shortfall { others: own.others, ..best } == own;
            if may_catch_up && self.election.holds() {
                due.unwrap_or(round.now + IMPAIRMENT_TIMEOUT)
            } else {
                round.now
            }
        });
        self.shortfall = (own, due);
        let fitness = if self.election.holds() { round.fitness.0 } else { round.fitness.1 };
        if due.is_some_and(|due| due <= round.now) {
            fitness.max(Fitness::Impaired)
        } else {
            fitness
        }
    }

    /// Renews the lease of an adopted address, about which the agent knows too little yet.
    pub(super) fn keep(&mut self, leases: &mut Leases, ip: IpAddr, now: Instant) {
        if let Some((link, _)) = self.lease {
            // The first step meets the same error, and reports it.
            drop(self.renew(leases, (ip, link), now, false));
        }
    }

    /// Returns the link that has the address.
    pub(super) fn link(&self) -> Option<u32> {
        self.lease.map(|(link, _)| link)
    }

    /// Removes the address from the kernel.
    pub(super) fn release(&mut self, leases: &mut Leases, ip: IpAddr) {
        self.runs.cancel(Instant::now());
        let Some(_) = self.lease.take() else { return };
        match leases.release(ip) {
            Ok(()) => tracing::info!(address = %ip, "this node is releasing the floating address"),
            Err(error) => tracing::warn!(
                error = with_causes(&error),
                "the address will remain until its lease expires"
            ),
        }
    }

    /// Finds the address's link, and ends a claim that has lost its basis. Without a link, returns the node's part.
    fn prepare(
        &mut self,
        leases: &mut Leases,
        (ip, options): (IpAddr, &AddressOptions),
        now: Instant,
    ) -> Result<AddressLink, Box<AddressPart>> {
        if let Some((error, _)) =
            self.refusal.as_ref().filter(|(_, at)| now - *at < REFUSAL_RETRY_DELAY)
        {
            return Err(unfit(error.clone()).into());
        }
        let mode = options.mode;
        let found = leases.place(ip, options);
        let place = self.bridge_gap(found, leases, now).map_err(|misfit| match misfit {
            Misfit::NoLink => AddressPart::default(),
            Misfit::StrictArp(_) => unfit(misfit.to_string()),
            misfit => AddressPart { forbids: true, ..unfit(misfit.to_string()) },
        })?;
        // After a hang, another node may have the address.
        let has_ended =
            self.lease.is_some_and(|(link, at)| link != place.link || now - at >= LEASE_DURATION);
        if has_ended || self.mode.replace(mode).is_some_and(|before| before != mode) {
            self.release(leases, ip);
            (self.election, self.mode) = (Election::default(), Some(mode));
        }
        Ok(place)
    }

    /// Keeps a holder's place while its link is being reconfigured.
    fn bridge_gap(
        &mut self,
        mut found: Result<AddressLink, Misfit>,
        leases: &Leases,
        now: Instant,
    ) -> Result<AddressLink, Misfit> {
        let held = self.last_place.filter(|(last, _)| self.link() == Some(last.link));
        if let Some((last, since)) = held.filter(|(last, _)| leases.has_carrier(last.link)) {
            // The restored floating address is no reason to think that the link is back.
            let is_bare =
                |place: &AddressLink| place.station.is_some_and(|it| it.ip.is_unspecified());
            if since.is_some() && found.as_ref().is_ok_and(is_bare) && !is_bare(&last) {
                found = Err(Misfit::NoLink);
            }

            let is_incomplete = match &found {
                Err(misfit) => *misfit == Misfit::NoLink,
                // The default route returns after the address.
                Ok(place) => since.is_some() && place.lacks_route && !last.lacks_route,
            };
            let since = since.unwrap_or(now);
            if is_incomplete && now - since < RECONFIGURATION_GRACE {
                self.last_place = Some((last, Some(since)));
                return Ok(last);
            }
        }
        self.last_place = found.as_ref().ok().map(|place| (*place, None));
        found
    }

    fn renew(
        &mut self,
        leases: &mut Leases,
        (ip, link): (IpAddr, u32),
        now: Instant,
        is_early: bool,
    ) -> Result<(), OverlayError> {
        let is_due = self.lease.is_none_or(|(_, at)| now - at >= RENEWAL_INTERVAL);
        // systemd-networkd removes the address when it restarts.
        if is_early || is_due || !leases.has(ip) {
            leases.hold(ip, link, LEASE_DURATION)?;
            self.lease = Some((link, now));
        }
        Ok(())
    }

    /// Returns the time of the next renewal.
    pub(super) fn renewal(&self) -> Option<Instant> {
        self.lease.map(|(_, at)| at + RENEWAL_INTERVAL)
    }
}

fn unfit(problem: String) -> AddressPart {
    AddressPart { problem: Some(shortened(problem)), ..AddressPart::default() }
}

fn shortened(mut problem: String) -> String {
    problem.truncate(problem.floor_char_boundary(PROBLEM_LENGTH));
    problem
}
