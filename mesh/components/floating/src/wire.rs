//! The frames that the node sends for its floating addresses. Switches limit the rate of ARP, and Cisco's by default shut a
//! port at more than 15 frames in a second. So all addresses share the probes of a link, and one budget.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque, btree_map::Entry},
    io,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use portolan_overlay::{AddressLink, Echo, Heard, Neighbours, Station};

use crate::election::{Asker, FAST_PROBE_INTERVAL};

/// The time for which a frame counts. It exceeds a second, because a frame leaves a little after it is counted.
const RATE_WINDOW: Duration = Duration::from_millis(1020);
/// The time for which the socket of echoes stays open. It gets all ICMP of the node.
const ECHO_SOCKET_TTL: Duration = Duration::from_secs(3);

/// The number of frames in the last second below which a frame of some kind may leave. The kernel's own answers need room too.
#[derive(Debug, Clone, Copy)]
pub(super) enum Urgency {
    Later = 6,
    Probe = 10,
    Move = 12,
}

/// The times of the node's latest frames.
#[derive(Debug, Clone, Default)]
pub(super) struct RateLimiter(Arc<Mutex<VecDeque<Instant>>>);

impl RateLimiter {
    /// Returns true if a frame may leave now, and counts it.
    pub(super) fn admits(&self, urgency: Urgency) -> bool {
        let (mut sent, now) =
            (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        sent.retain(|at| now - *at < RATE_WINDOW);
        let has_room = sent.len() < urgency as usize;
        sent.extend(has_room.then_some(now));
        has_room
    }
}

/// The frames of a holder, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Frame {
    /// The first announcement after a move.
    Move,
    /// A question from the address to the gateway. A router that ignores announcements still learns from it.
    ToGateway,
    /// Some routers heed only this form.
    Reply,
    GratuitousArp,
    /// A question for the address itself, which only another machine with it answers.
    Search,
}

/// The sockets of one link and IP version.
#[derive(Debug)]
pub(super) struct Wire {
    neighbours: Neighbours,
    echo: Option<(Echo, Instant)>,
    limiter: RateLimiter,
    /// The last probe for each group of addresses, by the group's first one, and the number of its probes.
    asked: BTreeMap<IpAddr, (Instant, usize)>,
    waiting: BTreeSet<(Frame, IpAddr)>,
    gateway: Option<IpAddr>,
    is_used: bool,
    /// The answers and announcements that this step has read, and the replies to echoes.
    heard: Vec<Heard>,
    echoes: Vec<IpAddr>,
}

/// The wires of all addresses.
#[derive(Debug, Default)]
pub(super) struct Wires {
    all: BTreeMap<Station, Wire>,
    pub limiter: RateLimiter,
}

impl Wires {
    /// Reads what has arrived since the last step.
    pub(super) fn read(&mut self) {
        for wire in self.all.values_mut() {
            wire.heard = wire.neighbours.heard();
            wire.echo.take_if(|(_, used)| used.elapsed() > ECHO_SOCKET_TTL);
            wire.echoes = wire.echo.iter().flat_map(|(echo, _)| echo.answers()).collect();
        }
    }

    /// Returns the wire of a place, or `None` if its address needs none.
    pub(super) fn at(&mut self, place: &AddressLink) -> io::Result<Option<&mut Wire>> {
        let Some(station) = place.station else { return Ok(None) };
        let wire = match self.all.entry(station) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(Wire::new(Neighbours::open(station)?, self.limiter.clone()))
            }
        };
        (wire.gateway, wire.is_used) = (place.gateway, true);
        Ok(Some(wire))
    }

    /// Sends the waiting frames that fit the budget, and closes unused sockets. Returns true if frames still wait.
    pub(super) fn flush(&mut self, holds: impl Fn(&IpAddr) -> bool) -> bool {
        self.all.retain(|_, wire| std::mem::take(&mut wire.is_used));
        for wire in self.all.values_mut() {
            wire.waiting.retain(|(_, ip)| holds(ip));
            wire.asked.retain(|_, (at, _)| at.elapsed() < ECHO_SOCKET_TTL);
            wire.flush();
        }
        self.all.values().any(|wire| !wire.waiting.is_empty())
    }
}

impl Wire {
    const fn new(neighbours: Neighbours, limiter: RateLimiter) -> Self {
        Self {
            neighbours,
            echo: None,
            limiter,
            asked: BTreeMap::new(),
            waiting: BTreeSet::new(),
            gateway: None,
            is_used: true,
            heard: Vec::new(),
            echoes: Vec::new(),
        }
    }

    /// Returns the answers and announcements since the last step, and the addresses that have replied to an echo.
    pub(super) fn news(&self) -> (Vec<Heard>, Vec<IpAddr>) {
        (self.heard.clone(), self.echoes.clone())
    }

    /// Tells the link that this node has an address.
    pub(super) fn announce(&mut self, ip: IpAddr, is_first: bool) {
        let first = if is_first { Frame::Move } else { Frame::GratuitousArp };
        let frames = [
            Some(first),
            self.gateway.map(|_| Frame::ToGateway),
            ip.is_ipv4().then_some(Frame::Reply),
        ];
        self.waiting.extend(frames.into_iter().flatten().map(|frame| (frame, ip)));
    }

    /// Asks if another machine has an address that this node holds.
    pub(super) fn search(&mut self, ip: IpAddr) {
        self.waiting.insert((Frame::Search, ip));
    }

    fn flush(&mut self) {
        while let Some(&(frame, ip)) = self.waiting.first()
            && self.limiter.admits(if frame == Frame::Move {
                Urgency::Move
            } else {
                Urgency::Later
            })
        {
            self.waiting.pop_first();
            // A packet that cannot be sent is like one that gets lost.
            drop(match (frame, self.gateway) {
                (Frame::ToGateway, Some(gateway)) => self.neighbours.ask_as(ip, gateway),
                (Frame::Reply, _) => self.neighbours.announce_by_reply(ip),
                (Frame::Search, _) => self.neighbours.ask(ip),
                _ => self.neighbours.announce(ip),
            });
        }
    }
}

impl Asker for Wire {
    fn ask(&mut self, group: &[IpAddr]) -> bool {
        let Some(first) = group.first() else { return false };
        let last = self.asked.get(first).copied();
        if last.is_some_and(|(at, _)| at.elapsed() < FAST_PROBE_INTERVAL / 2) {
            return true;
        }
        if !self.limiter.admits(Urgency::Probe) {
            return false;
        }
        let turn = last.map_or(0, |(_, count)| count);
        self.asked.insert(*first, (Instant::now(), turn + 1));
        drop(self.neighbours.ask(*group.get(turn % group.len()).unwrap_or(first)));
        true
    }

    fn echo(&mut self, ip: IpAddr) {
        let echo = self.echo.take().map(|(echo, _)| echo).or_else(|| Echo::open(ip).ok());
        self.echo = echo.map(|echo| (echo, Instant::now()));
        drop(self.echo.as_ref().map(|(echo, _)| echo.ask(ip)));
    }
}
