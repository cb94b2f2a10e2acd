//! Asks for an address on its link, and judges the answers.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use portolan_model::{Candidate, MacAddress, NodeId};
use portolan_overlay::Heard;

use super::{FAST_PROBE_INTERVAL, SLOW_PROBE_INTERVAL, Situation};

/// The number of unanswered probes before a node takes an address (`PROBE_NUM` of RFC 5227).
const MISSES: u32 = 3;
/// The time between two probes that are neither urgent nor routine.
const STEADY_PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// The time for which a holder stays doubtful after its link is back. Gossip finds the other holder within it.
const LINK_RECOVERY_WINDOW: Duration = Duration::from_secs(10);
/// The number of other candidates that a node asks to test its link.
const WITNESSES: usize = 3;

/// The means to ask other machines.
pub(crate) trait Asker {
    /// Asks the link for one of some addresses, in turn. Returns false if the node has sent too much lately.
    fn ask(&mut self, group: &[IpAddr]) -> bool;
    /// Sends an echo request.
    fn echo(&mut self, ip: IpAddr);
}

/// The time for which an address has to stay unanswered, and how soon the node has to know.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    pub time: Duration,
    /// True if a living agent claims the address.
    pub has_holder: bool,
    /// True if no node has held it, so that no client waits.
    pub is_new: bool,
    /// The number of successors before this node.
    pub rank: u32,
}

/// The probes for one address.
#[derive(Debug, Default)]
pub(super) struct Watch {
    asked: Option<Instant>,
    /// The number of probes since the last answer, and the time of the first one.
    misses: Option<(u32, Instant)>,
    /// The machine that has answered last while no living node claimed the address, and if it did so twice in a row. A single answer
    /// may be the last one of a holder that has just given up.
    answerer: Option<(MacAddress, bool)>,
    /// True if any machine has answered since the second of the unanswered probes.
    has_heard: bool,
    /// The last time at which the link seemed dead.
    doubted: Option<Instant>,
}

impl Watch {
    pub(super) const fn is_doubtful(&self) -> bool {
        self.doubted.is_some()
    }

    /// Returns the machine that answers for an address without a claim.
    pub(super) fn answerer(&self) -> Option<MacAddress> {
        self.answerer.filter(|(_, is_repeated)| *is_repeated).map(|(mac, _)| mac)
    }

    /// Begins to count anew. The doubt about the link stays.
    pub(super) const fn restart(&mut self) {
        (self.misses, self.answerer) = (None, None);
    }

    /// Leaves the probes to an earlier successor for now.
    pub(super) const fn rest(&mut self, now: Instant) {
        self.restart();
        self.asked = Some(now);
    }

    pub(super) fn listen(&mut self, at: &Situation<'_>, holds: bool) {
        let mut answers = at.heard.iter().filter(|it| at.group.contains(&it.ip));
        let answer = answers.find(|it| !is_from_switch(at, it));
        if let Some(Heard { mac, .. }) = answer {
            self.answerer = Some((*mac, self.answerer.is_some_and(|(last, _)| last == *mac)));
        }
        if !holds && (answer.is_some() || at.echoes.iter().any(|ip| at.group.contains(ip))) {
            // All addresses of a group get the same time, and so share their next probe.
            (self.misses, self.asked) = (None, at.now.checked_sub(FAST_PROBE_INTERVAL));
        }
        self.answerer
            .take_if(|_| holds || at.others().iter().any(|(node, ..)| at.alive.contains(node)));
        if at.heard.is_empty() {
            return;
        }
        self.has_heard = true;
        let doubt = if holds { LINK_RECOVERY_WINDOW } else { Duration::ZERO };
        // Probes on a dead link prove nothing.
        if self.doubted.take_if(|since| at.now - *since >= doubt).is_some() {
            self.misses = None;
        }
    }

    /// Tests the link of a doubtful holder.
    pub(super) fn test_link(&mut self, at: &Situation<'_>, asker: &mut dyn Asker) {
        if self.is_doubtful() && self.is_due(at, SLOW_PROBE_INTERVAL) {
            self.asked = Some(at.now);
            if !std::mem::take(&mut self.has_heard) {
                self.doubted = Some(at.now);
            }
            witnesses(at).chunks(1).for_each(|one| _ = asker.ask(one));
        }
    }

    /// Asks for the address if that is due. Returns true if it has been unanswered for long enough, and true if the next step
    /// is due soon.
    pub(super) fn probe(
        &mut self,
        at: &Situation<'_>,
        patience: Patience,
        asker: &mut dyn Asker,
    ) -> (bool, bool) {
        let (misses, since) = self.misses.unwrap_or((0, at.now));
        let is_next = patience.rank == 0 && !patience.is_new;
        let is_over = misses >= MISSES && at.now - since >= patience.time;
        if misses >= MISSES && self.is_due(at, FAST_PROBE_INTERVAL) {
            self.answerer = None;
            self.doubted = (!self.has_heard && !witnesses(at).is_empty()).then_some(at.now);
            if is_over && (self.has_heard || !patience.has_holder) {
                return (true, true);
            }
        }
        let interval = match misses {
            // The kernel of a dead agent answers until the lease ends, and the first successor has to notice that at once.
            0 if is_next && !patience.has_holder && !at.view.claims().is_empty() => {
                FAST_PROBE_INTERVAL * (watchers(at) + 1).max(2)
            }
            // All other candidates ask too, and the holder's kernel has to answer them all.
            0 => SLOW_PROBE_INTERVAL * patience.rank.max(1),
            1..MISSES if is_next => FAST_PROBE_INTERVAL,
            _ if is_over && self.is_doubtful() => SLOW_PROBE_INTERVAL,
            _ => STEADY_PROBE_INTERVAL,
        };
        if !self.is_due(at, interval) {
            return (false, interval < SLOW_PROBE_INTERVAL);
        }
        if asker.ask(at.group) {
            (self.asked, self.misses) = (Some(at.now), Some((misses.saturating_add(1), since)));
            self.has_heard &= misses > 1;
            let count = if self.has_heard {
                0
            } else {
                [0, 1].get(misses as usize).map_or(usize::MAX, |it| *it)
            };
            witnesses(at).chunks(1).take(count).for_each(|one| _ = asker.ask(one));
            if let Some((_, Candidate { ip: Some(own), .. })) =
                absent_holders(at).next().filter(|_| is_next && !patience.has_holder)
            {
                // The kernel sends ARP of its own for each address, so one stands for the group.
                at.group.iter().take(1).chain([&own]).for_each(|ip| asker.echo(*ip));
            }
        }
        (false, true)
    }

    fn is_due(&self, at: &Situation<'_>, interval: Duration) -> bool {
        // Steps come a little earlier or later than asked for.
        self.asked.is_none_or(|last| at.now - last >= interval * 9 / 10)
    }
}

/// Returns true if a switch answers for a holder that is gone (ARP suppression). Either the holder's kernel replies to an echo
/// at its own address and not at the floating one, or nothing of the machine answers.
fn is_from_switch(at: &Situation<'_>, heard: &Heard) -> bool {
    let mut holders = absent_holders(at).filter(|(_, holder)| holder.mac == Some(heard.mac));
    let has_lease = at.echoes.iter().any(|ip| at.snapshot.addresses.contains_key(ip));
    !heard.is_announcement
        && !has_lease
        && holders.any(|(node, holder)| {
            holder.ip.is_some_and(|own| at.echoes.contains(&own))
                || (at.snapshot.silent.contains(&node) && at.has_majority())
        })
}

/// Returns the most nodes that can be first successors for the addresses of this one's absent holder.
fn watchers(at: &Situation<'_>) -> u32 {
    let holder = absent_holders(at).next().map(|(node, _)| node);
    let parts = at.snapshot.floating().filter_map(|(.., view)| view.parts.get(&holder?));
    parts.filter(|part| part.claim.is_some()).count().min(at.successors.len()) as u32
}

fn absent_holders(at: &Situation<'_>) -> impl Iterator<Item = (NodeId, Candidate)> {
    let absent = at.others().into_iter().filter(|(node, ..)| !at.alive.contains(node));
    absent.filter_map(|(node, part, _)| Some((node, part.candidate?)))
}

/// Returns addresses on the link that should answer, the most certain one first.
fn witnesses(at: &Situation<'_>) -> Vec<IpAddr> {
    let others = at.view.parts.iter().filter(|(node, _)| **node != at.snapshot.me);
    let others = others.filter_map(|(node, part)| {
        Some((part.claim.is_some() || !at.alive.contains(node), part.candidate?.ip?))
    });
    let mut all: BTreeSet<_> =
        others.collect::<BTreeSet<_>>().into_iter().take(WITNESSES).collect();
    all.extend(at.gateway.map(|gateway| (false, gateway)));
    all.into_iter().map(|(_, ip)| ip).collect()
}
