//! The set of bans that all nodes merge. It has no clock and no I/O.
//!
//! A ban has a random id and never changes. Lifting it leaves a tombstone, which wins every merge. Nodes exchange the time that is
//! left, so their clocks need not agree.

use std::sync::Arc;

use imbl::OrdMap;
use ipnetwork::IpNetwork;
use portolan_api::{Ban, BanRow};
use serde::{Deserialize, Serialize};

/// The most bans that a command accepts. Commands on several nodes may exceed it together.
pub(crate) const MAX_BANS: usize = 10_000;
/// The most tombstones. Those whose bans end first are dropped first.
const MAX_TOMBSTONES: usize = 30_000;
/// The time for which a tombstone outlasts its ban, for a node that has booted with a late clock.
const TOMBSTONE_GRACE_MS: u64 = 24 * 3_600_000;
/// The end of a ban that lasts forever.
pub(crate) const NEVER: u64 = u64::MAX;
/// The number of parts that nodes compare one by one.
const BUCKETS: usize = 256;

/// A ban or its tombstone, as nodes exchange and store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BanEntry {
    pub id: u64,
    /// The time until the ban's end, negative after it. `None` is forever.
    pub left_ms: Option<i64>,
    /// `None` in a tombstone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ban: Option<Ban>,
    /// True if the time rests on a wall clock, which has bridged a reboot. Such a ban leaves no tombstone at its end, so a wrong
    /// clock cannot end it on other nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_estimate: bool,
}

/// The bans and tombstones by id. Times are milliseconds of this machine's monotonic clock.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ledger {
    entries: OrdMap<u64, Held>,
    /// A number that rises with each change.
    pub revision: u64,
    /// The cluster's own addresses inside banned ranges. They are stored, because a new agent needs a moment to learn them.
    pub exempt: Vec<IpNetwork>,
}

#[derive(Debug, Clone)]
struct Held {
    /// The ban's end, which may be before the machine's boot. `None` is never.
    end: Option<i64>,
    state: State,
}

#[derive(Debug, Clone)]
enum State {
    InForce {
        ban: Arc<Ban>,
        is_estimate: bool,
    },
    /// The ban was lifted, and its end has not come yet.
    Lifted,
    Over,
}

impl Ledger {
    /// Adds the bans and tombstones that are new here.
    pub(crate) fn merge(&mut self, entries: impl IntoIterator<Item = BanEntry>, now: u64) {
        for BanEntry { id, left_ms, ban, is_estimate } in entries {
            let is_news = self
                .entries
                .get(&id)
                .is_none_or(|known| matches!(known.state, State::InForce { .. }) && ban.is_none());
            if is_news {
                let state = ban.map_or(State::Lifted, |ban| State::InForce {
                    ban: Arc::new(ban),
                    is_estimate,
                });
                self.entries.insert(
                    id,
                    Held { end: left_ms.map(|left| left.saturating_add_unsigned(now)), state },
                );
                self.revision += 1;
            }
        }
        self.expire(now);
    }

    /// Ends the bans whose time is over, and drops old tombstones.
    pub(crate) fn expire(&mut self, now: u64) {
        let mut tombstones = Vec::new();
        for (id, held) in &self.entries.clone() {
            let overdue = held.left(now).and_then(|left| u64::try_from(left.saturating_neg()).ok());
            match (&held.state, overdue) {
                (State::InForce { .. }, None) => continue,
                (State::InForce { is_estimate: true, .. }, Some(_))
                | (_, Some(TOMBSTONE_GRACE_MS..)) => self.entries.remove(id),
                (State::InForce { .. } | State::Lifted, Some(_)) => {
                    self.entries.insert(*id, Held { end: held.end, state: State::Over })
                }
                (State::Lifted | State::Over, _) => {
                    tombstones.push((held.end.unwrap_or(i64::MAX), *id));
                    continue;
                }
            };
            self.revision += 1;
        }
        if let Some(excess @ 1..) = tombstones.len().checked_sub(MAX_TOMBSTONES) {
            for (_, id) in tombstones.select_nth_unstable(excess).0 {
                self.entries.remove(id);
            }
            self.revision += 1;
        }
    }

    /// Returns the next time at which [`Self::expire`] changes the bans or the digest.
    pub(crate) fn next_end(&self) -> u64 {
        let pending = self.entries.values().filter(|held| !matches!(held.state, State::Over));
        pending.filter_map(|held| held.end).min().map_or(NEVER, |end| end.max(0).cast_unsigned())
    }

    /// Returns the bans in force, each with its id and its end.
    pub(crate) fn bans(&self) -> impl Iterator<Item = (u64, &Ban, u64)> {
        self.entries.iter().filter_map(|(id, held)| match &held.state {
            State::InForce { ban, .. } => {
                Some((*id, &**ban, held.end.map_or(NEVER, i64::cast_unsigned)))
            }
            State::Lifted | State::Over => None,
        })
    }

    /// Returns some of the bans in force, sorted by their ranges.
    pub(crate) fn rows(&self, now: u64, is_wanted: impl Fn(&Ban) -> bool) -> Vec<BanRow> {
        let rows = self.bans().filter(|(_, ban, _)| is_wanted(ban)).map(|(_, ban, end)| BanRow {
            ban: ban.clone(),
            left_s: (end != NEVER).then(|| end.saturating_sub(now).div_ceil(1000)),
        });
        let mut rows: Vec<_> = rows.collect();
        rows.sort();
        rows
    }

    /// Returns the tombstones that lift some bans.
    pub(crate) fn tombstones_for(
        &self,
        now: u64,
        is_lifted: impl Fn(&Ban) -> bool,
    ) -> Vec<BanEntry> {
        let lifted = self.bans().filter(|(_, ban, _)| is_lifted(ban));
        lifted
            .filter_map(|(id, ..)| {
                Some(BanEntry { ban: None, ..self.entries.get(&id)?.entry(id, now) })
            })
            .collect()
    }

    /// Returns the entries in the buckets whose hashes differ from another node's, or all entries without hashes.
    /// They are sorted by bucket.
    pub(crate) fn differing(&self, theirs: &[u64], now: u64) -> Vec<BanEntry> {
        let own = self.hashes();
        let all =
            self.entries.iter().filter(|(id, _)| own.get(bucket(**id)) != theirs.get(bucket(**id)));
        let mut all: Vec<_> = all.map(|(id, held)| held.entry(*id, now)).collect();
        all.sort_by_key(|entry| bucket(entry.id));
        all
    }

    /// Returns a hash for each bucket. Agents of different versions compare them, so they must never change.
    pub(crate) fn hashes(&self) -> Vec<u64> {
        let mut hashes = vec![0; BUCKETS];
        for (id, held) in &self.entries {
            if let Some(hash) = hashes.get_mut(bucket(*id)) {
                *hash ^= match held.state {
                    State::InForce { .. } => *id,
                    State::Lifted => id.rotate_left(17),
                    State::Over => 0,
                };
            }
        }
        hashes
    }

    /// Returns the hash of all buckets, which is 0 without bans.
    pub(crate) fn digest(&self) -> u64 {
        self.hashes().into_iter().fold(0, |all, hash| all ^ hash)
    }
}

impl Held {
    fn left(&self, now: u64) -> Option<i64> {
        self.end.map(|end| end.saturating_sub_unsigned(now))
    }

    fn entry(&self, id: u64, now: u64) -> BanEntry {
        let (ban, is_estimate) = match &self.state {
            State::InForce { ban, is_estimate } => (Some(Ban::clone(ban)), *is_estimate),
            State::Lifted | State::Over => (None, false),
        };
        BanEntry { id, left_ms: self.left(now), ban, is_estimate }
    }
}

const fn bucket(id: u64) -> usize {
    id as usize % BUCKETS
}
