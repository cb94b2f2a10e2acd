//! Keeps a node that meets members again from opening their new ports with its old lists and bans.
//!
//! Gossip brings services at once, and restrictions follow in separate exchanges. Until then, a starting agent ignores
//! the members' records, and a running one leaves only the new ports out of the planes' snapshot.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use portolan_model::{NodeId, PublishedPort, ServiceView, Snapshot};
use tokio::time::Instant;

/// How long after its return a member's records may still be arriving.
const ARRIVAL_PERIOD: Duration = Duration::from_secs(10);
/// The longest wait for the restrictions. The components report members whose restrictions keep differing.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// The interval at which a waiting node checks its restrictions.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The wait for the restrictions of members that have returned.
#[derive(Default)]
pub(super) struct RejoinDelay {
    alive: BTreeSet<NodeId>,
    /// When a member last became alive.
    last_return: Option<Instant>,
    waiting_since: Option<Instant>,
    /// The planes' last snapshot.
    served: Option<Arc<Snapshot>>,
}

impl RejoinDelay {
    /// Notes the other members that answer.
    pub(super) fn set_alive(&mut self, alive: BTreeSet<NodeId>, now: Instant) {
        if !alive.is_subset(&self.alive) {
            self.last_return = Some(now);
        }
        self.alive = alive;
    }

    /// Starts, continues or ends a wait, and returns true while it lasts. `may_lag` tells whether a member has other
    /// restrictions.
    pub(super) fn wait(&mut self, now: Instant, may_lag: impl FnOnce() -> bool) -> bool {
        if !self.may_wait(now) || !may_lag() {
            if self.waiting_since.take().is_some_and(|since| now >= since + MAX_WAIT) {
                tracing::warn!(
                    "serving new ports although a member's allow lists or bans still differ from this node's"
                );
                // One wait is enough for restrictions that keep differing.
                self.last_return = None;
            }
            return false;
        }
        self.waiting_since.get_or_insert(now);
        true
    }

    pub(super) const fn is_waiting(&self) -> bool {
        self.waiting_since.is_some()
    }

    /// Returns the snapshot for the planes. During a wait, it lacks the ports that they do not serve yet.
    pub(super) fn filter(
        &mut self,
        snapshot: &Arc<Snapshot>,
        now: Instant,
        may_lag: impl FnOnce() -> bool,
    ) -> Arc<Snapshot> {
        let mut next = Arc::clone(snapshot);
        // Before its first complete snapshot, an agent does not know which ports the last one has served.
        if let Some(served) = self.served.take().filter(|served| served.synced) {
            let services = snapshot.services.values().filter(|_| self.may_wait(now));
            let reduced: Vec<_> =
                services.filter_map(|view| without_new_ports(view, &served)).collect();
            if self.wait(now, || !reduced.is_empty() && may_lag()) {
                let reduced = reduced.into_iter().map(|view| (view.service.id.clone(), view));
                Arc::make_mut(&mut next).services.extend(reduced);
            }
        }
        self.served = Some(Arc::clone(&next));
        next
    }

    fn may_wait(&self, now: Instant) -> bool {
        match self.waiting_since {
            Some(since) => now < since + MAX_WAIT,
            None => self.last_return.is_some_and(|at| now < at + ARRIVAL_PERIOD),
        }
    }
}

/// Returns a service with only the ports that it has in an earlier snapshot, or `None` if those are all.
fn without_new_ports(view: &ServiceView, earlier: &Snapshot) -> Option<ServiceView> {
    let numbers = |port: &PublishedPort| {
        port.pairs().map(|(number, _)| (port.protocol, number)).collect::<BTreeSet<_>>()
    };
    let known = earlier.services.get(&view.service.id).map_or(&[][..], |known| &known.ports);
    if known == &view.ports[..] {
        return None;
    }

    let known: BTreeSet<_> = known.iter().flat_map(numbers).collect();
    let kept = view.ports.iter().filter(|port| !numbers(port).is_disjoint(&known));
    let reduced = ServiceView { ports: kept.copied().collect(), ..view.clone() };
    (reduced.ports.len() < view.ports.len()).then_some(reduced)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_ports_wait_and_only_just_after_a_member_has_returned() {
        let with_ports =
            Arc::new(Snapshot { synced: true, ..(*portolan_fixtures::context().snapshot).clone() });
        let has_ports = |snapshot: Arc<Snapshot>| {
            assert_eq!(snapshot.tasks, with_ports.tasks, "nothing else waits");
            snapshot.services.values().any(|view| !view.ports.is_empty())
        };
        let start = Instant::now();
        for bits in 0..16 {
            let [is_new, is_recent, lags, was_synced] = [1, 2, 4, 8].map(|bit| bits & bit != 0);
            let before =
                if is_new { Snapshot::empty(with_ports.me) } else { (*with_ports).clone() };
            let mut delay = RejoinDelay::default();
            delay.filter(&Arc::new(Snapshot { synced: was_synced, ..before }), start, || true);
            delay.set_alive([NodeId::of_name("n2")].into(), start);

            let now = if is_recent { start } else { start + ARRIVAL_PERIOD };
            let waits = is_new && is_recent && lags && was_synced;
            for _ in 0..2 {
                assert_eq!(
                    has_ports(delay.filter(&with_ports, now, || lags)),
                    !waits,
                    "{bits:04b}"
                );
                assert_eq!(delay.is_waiting(), waits);
            }
            assert!(
                has_ports(delay.filter(&with_ports, now + MAX_WAIT, || true))
                    && !delay.is_waiting()
            );
        }
    }
}
