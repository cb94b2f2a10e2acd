//! The timers of a core.

use std::{collections::BTreeMap, time::Duration};

/// Timers, ordered by time, then by rank, then by the order in which they were set.
#[derive(Debug)]
pub(super) struct Timers<T> {
    due: BTreeMap<(Duration, u8, u64), T>,
    count: u64,
}

impl<T> Default for Timers<T> {
    fn default() -> Self {
        Self { due: BTreeMap::new(), count: 0 }
    }
}

impl<T> Timers<T> {
    pub(super) fn set(&mut self, at: Duration, rank: u8, timer: T) {
        self.count += 1;
        self.due.insert((at, rank, self.count), timer);
    }

    /// Returns the time by which a timer has to fire. `slack` returns how late each one may be.
    pub(super) fn deadline(&self, slack: impl Fn(&T) -> Duration) -> Option<Duration> {
        let mut deadline = None;
        for ((at, ..), timer) in &self.due {
            if deadline.is_some_and(|deadline| deadline <= *at) {
                break;
            }
            deadline = deadline.into_iter().chain([*at + slack(timer)]).min();
        }
        deadline
    }

    /// Removes and returns the next timer that is due.
    pub(super) fn pop(&mut self, now: Duration) -> Option<T> {
        let entry = self.due.first_entry()?;
        (entry.key().0 <= now).then(|| entry.remove())
    }

    /// Postpones all timers.
    pub(super) fn shift(&mut self, by: Duration) {
        self.due = std::mem::take(&mut self.due)
            .into_iter()
            .map(|((at, rank, count), timer)| ((at + by, rank, count), timer))
            .collect();
    }
}
