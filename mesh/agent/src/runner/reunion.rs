//! Keeps a node that meets members again from opening their new ports with its old lists and bans.
//!
//! Gossip brings services at once, and restrictions follow by separate exchanges. Meanwhile the planes keep their last
//! snapshot. A member that returns rarely brings new ports, so the other nodes do not wait.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use portolan_model::{NodeId, ServiceView, Snapshot};
use tokio::time::Instant;

/// How long after its return a member's records may still be arriving.
const ARRIVAL_PERIOD: Duration = Duration::from_secs(10);
/// The longest wait for the restrictions. The components report members whose restrictions keep differing.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// The interval at which a waiting snapshot is offered again.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Decides when the planes get a snapshot.
#[derive(Default)]
pub(super) struct Reunion {
    alive: BTreeSet<NodeId>,
    /// When a member last became alive.
    met: Option<Instant>,
    /// The planes' last snapshot.
    passed: Option<Arc<Snapshot>>,
    waiting_since: Option<Instant>,
}

impl Reunion {
    /// Notes the other members that answer.
    pub(super) fn set_alive(&mut self, alive: BTreeSet<NodeId>, now: Instant) {
        if !alive.is_subset(&self.alive) {
            self.met = Some(now);
        }
        self.alive = alive;
    }

    /// Returns true if the planes have to get a snapshot now. `may_lag` tells whether a member has other restrictions.
    pub(super) fn passes(
        &mut self,
        snapshot: &Arc<Snapshot>,
        now: Instant,
        may_lag: impl FnOnce() -> bool,
    ) -> bool {
        if self.passed.as_ref().is_some_and(|passed| Arc::ptr_eq(passed, snapshot)) {
            return false;
        }

        let may_wait = match self.waiting_since {
            Some(since) => now < since + MAX_WAIT,
            None => self.met.is_some_and(|met| now < met + ARRIVAL_PERIOD),
        };
        if may_wait && snapshot.services.values().any(|view| self.opens_port(view)) && may_lag() {
            self.waiting_since.get_or_insert(now);
            return false;
        }
        // One wait is enough for restrictions that keep differing.
        if self.waiting_since.take().is_some_and(|since| now >= since + MAX_WAIT) {
            self.met = None;
        }
        self.passed = Some(Arc::clone(snapshot));
        true
    }

    pub(super) const fn is_waiting(&self) -> bool {
        self.waiting_since.is_some()
    }

    /// Returns true if the planes do not know a service's ports, or the lists that now apply to them.
    fn opens_port(&self, view: &ServiceView) -> bool {
        let known = self.passed.as_ref().and_then(|passed| passed.services.get(&view.service.id));
        !view.ports.is_empty()
            && known.is_none_or(|known| {
                known.ports != view.ports || known.service.allow_lists != view.service.allow_lists
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_ports_wait_and_only_just_after_a_member_has_returned() {
        let with_port = portolan_fixtures::context().snapshot;
        let empty = Arc::new(Snapshot::empty(with_port.me));
        let start = Instant::now();
        for bits in 0..8 {
            let [is_new, is_recent, lags] = [1, 2, 4].map(|bit| bits & bit != 0);
            let mut reunion = Reunion::default();
            let before = if is_new { Arc::clone(&empty) } else { Arc::new((*with_port).clone()) };
            assert!(reunion.passes(&before, start, || true));
            reunion.set_alive([NodeId::of_name("n2")].into(), start);

            let now = if is_recent { start } else { start + ARRIVAL_PERIOD };
            let waits = is_new && is_recent && lags;
            assert_eq!(reunion.passes(&with_port, now, || lags), !waits, "{bits:03b}");
            assert_eq!(reunion.is_waiting(), waits);
            assert_eq!(reunion.passes(&with_port, now + MAX_WAIT, || true), waits, "{bits:03b}");
            assert!(!reunion.is_waiting());
        }
    }
}
