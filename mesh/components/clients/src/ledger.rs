//! The bans, exemptions and block lists that all nodes merge. This has no clock and no I/O.
//!
//! An entry has a unique id and never changes. When it is lifted or its time is over, it leaves a tombstone, which wins every
//! merge. Nodes exchange the time that is left, so their clocks need not agree. A *stamp* is a logical time, as in Lamport's
//! clocks.

mod compare;
mod tombstones;
mod workers;

use std::{collections::BTreeMap, sync::Arc};

use imbl::OrdMap;
use ipnetwork::IpNetwork;
use portolan_api::{Ban, BanRow};
use portolan_model::NodeId;
use serde::{Deserialize, Serialize};

use tombstones::{NUMBER_BITS, Tombstones, scramble};

pub use compare::Digest;
#[cfg(test)]
pub(crate) use tombstones::MAX_SPANS;
pub(crate) use tombstones::Series;
pub(crate) use workers::{MAX_WORKER_BANS, is_single_client};

/// The most bans that a command accepts. Commands on several nodes may exceed it together.
pub(crate) const MAX_BANS: usize = 10_000;
/// The end of a ban that lasts forever.
pub(crate) const NEVER: u64 = u64::MAX;
/// The number of parts that nodes compare one by one.
const BUCKETS: usize = 256;

/// A part of a ledger, as nodes exchange and store it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Delta {
    /// The bans and the single tombstones.
    pub entries: Vec<BanEntry>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<BanSetting>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<Series>,
}

/// A ban or its tombstone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BanEntry {
    pub id: u64,
    /// The time until the ban's end, negative after it. `None` is forever.
    pub left_ms: Option<i64>,
    /// `None` in a tombstone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ban: Option<Ban>,
    /// True if the time rests on a wall clock, which has bridged a reboot. Its end cannot end the ban on a node that knows the
    /// exact time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_estimate: bool,
    /// 0 for an entry that 0.4 has stored.
    #[serde(default)]
    pub stamp: u64,
}

/// An entry that lasts until a command ends it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BanSetting {
    pub id: u64,
    pub stamp: u64,
    pub kind: SettingKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SettingKind {
    Exemption(Ban),
    List(ListVersion),
}

/// One version of a block list. Nodes fetch its entries by the hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListVersion {
    pub name: String,
    pub hash: String,
    pub entries: usize,
    /// True if the list also applies to the networks of the nodes.
    pub is_forced: bool,
    /// The node on which the command ran, and its time there in Unix milliseconds.
    pub node: String,
    pub created_ms: u64,
    pub reason: String,
}

/// The cluster's own addresses and networks. They are stored, because a new agent needs a moment to learn them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OwnRanges {
    pub exempt: Vec<IpNetwork>,
    pub networks: Vec<IpNetwork>,
}

/// The entries and tombstones. Times are milliseconds of this machine's monotonic clock. A clone is cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ledger {
    bans: OrdMap<u64, Held>,
    settings: OrdMap<u64, Arc<BanSetting>>,
    ended: Tombstones,
    /// The greatest stamp so far.
    clock: u64,
    /// The series and the number of this agent's next entry.
    next_id: u64,
    /// The same for its bans as a worker, from the first one on.
    next_worker_id: Option<u64>,
    /// A number that rises with each change.
    pub revision: u64,
    pub own: Arc<OwnRanges>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Held {
    ban: Arc<Ban>,
    /// The ban's end, which may be before the machine's boot. `None` is never.
    end: Option<i64>,
    is_estimate: bool,
    stamp: u64,
}

impl Ledger {
    /// Creates an empty ledger. `random` names the series of its entries, and must differ at each start: an agent whose disk
    /// was restored would otherwise use ids that have ended.
    pub(crate) fn new(random: u64) -> Self {
        Self { next_id: (random << NUMBER_BITS) & (u64::MAX >> 1), ..Self::default() }
    }

    /// Adds the entries and tombstones that are new here.
    pub(crate) fn merge(&mut self, delta: Delta, now: u64) {
        self.absorb(delta, now);
        self.expire(now);
    }

    /// Does the same, but leaves it to a later [`Self::expire`] to remove what has ended.
    pub(crate) fn absorb(&mut self, Delta { entries, settings, mut ended }: Delta, now: u64) {
        let stamps = entries.iter().map(|it| it.stamp).chain(settings.iter().map(|it| it.stamp));
        self.clock = stamps.chain(ended.iter().map(|it| it.stamp)).fold(self.clock, u64::max);
        let mut has_changed = false;
        for BanEntry { id, left_ms, ban, is_estimate, stamp } in entries {
            let end = left_ms.map(|left| left.saturating_add_unsigned(now));
            let is_estimate = is_estimate && end.is_some();
            let Some(ban) = ban else {
                ended.push(Series::of(id, stamp, false));
                continue;
            };
            if !self.ended.contains(id, is_estimate)
                && self.bans.get(&id).is_none_or(|known| known.is_estimate && !is_estimate)
            {
                self.bans.insert(id, Held { ban: Arc::new(ban), end, is_estimate, stamp });
                has_changed = true;
            }
        }
        for setting in settings {
            if !self.ended.contains(setting.id, false) && !self.settings.contains_key(&setting.id) {
                self.settings.insert(setting.id, Arc::new(setting));
                has_changed = true;
            }
        }
        has_changed |= self.ended.merge(ended);
        self.revision += u64::from(has_changed);
    }

    /// Removes the entries that have a tombstone, or whose time is over.
    pub(crate) fn expire(&mut self, now: u64) {
        let is_over = |end: Option<i64>| left_at(end, now).is_some_and(|left| left <= 0);
        let before = self.len();
        let mut over = Vec::new();
        for (id, held) in &self.bans.clone() {
            if self.ended.contains(*id, held.is_estimate) {
                self.bans.remove(id);
            } else if is_over(held.end) {
                // The ban's own stamp is the same on all nodes, so they need no exchange about its end.
                over.push(Series::of(*id, held.stamp, held.is_estimate));
                self.bans.remove(id);
            }
        }
        for id in self.settings.clone().keys().filter(|id| self.ended.contains(**id, false)) {
            self.settings.remove(id);
        }
        self.ended.merge(over);
        self.ended.trim();
        self.revision += u64::from(self.len() != before);
    }

    /// Returns the next time at which [`Self::expire`] changes the bans.
    pub(crate) fn next_end(&self) -> u64 {
        let ends = self.bans.values().filter_map(|held| held.end);
        ends.min().map_or(NEVER, |end| end.max(0).cast_unsigned())
    }

    /// Returns the bans in force, each with its end.
    pub(crate) fn bans(&self) -> impl ExactSizeIterator<Item = (&Ban, u64)> {
        self.bans.values().map(|held| (&*held.ban, held.end.map_or(NEVER, i64::cast_unsigned)))
    }

    pub(crate) fn exemptions(&self) -> impl Iterator<Item = &Ban> {
        self.settings().filter_map(|setting| match &setting.kind {
            SettingKind::Exemption(exemption) => Some(exemption),
            SettingKind::List(_) => None,
        })
    }

    /// Returns the block lists by name. Of two versions that were made at the same time, all nodes choose the same.
    pub(crate) fn lists(&self) -> BTreeMap<&str, &ListVersion> {
        let mut oldest_first: Vec<&BanSetting> = self.settings().collect();
        oldest_first.sort_by_key(|it| (it.stamp, it.id));
        let lists = oldest_first.into_iter().filter_map(|setting| match &setting.kind {
            SettingKind::List(list) => Some((list.name.as_str(), list)),
            SettingKind::Exemption(_) => None,
        });
        let mut newest = BTreeMap::new();
        newest.extend(lists);
        newest
    }

    /// Returns some of the bans in force, sorted by their ranges.
    pub(crate) fn rows(&self, now: u64, is_wanted: impl Fn(&Ban) -> bool) -> Vec<BanRow> {
        let rows = self.bans().filter(|(ban, _)| is_wanted(ban)).map(|(ban, end)| BanRow {
            ban: ban.clone(),
            left_s: (end != NEVER).then(|| end.saturating_sub(now).div_ceil(1000)),
            list: None,
        });
        let mut rows: Vec<_> = rows.collect();
        rows.sort();
        rows
    }

    /// Returns the entry of a new ban. Like the next three methods, this leaves the merge to the caller.
    pub(crate) fn new_ban(
        &mut self,
        ban: Ban,
        left_ms: Option<i64>,
        is_of_worker: bool,
    ) -> BanEntry {
        let stamp = self.next_stamp();
        let id = if is_of_worker {
            self.new_worker_id(NodeId::of_name(&ban.node))
        } else {
            self.new_id()
        };
        BanEntry { id, left_ms, ban: Some(ban), is_estimate: false, stamp }
    }

    pub(crate) fn new_setting(&mut self, kind: SettingKind) -> BanSetting {
        BanSetting { id: self.new_id(), stamp: self.next_stamp(), kind }
    }

    /// Returns the tombstones that lift some bans.
    pub(crate) fn lift_bans(&self, now: u64, is_lifted: impl Fn(&Ban) -> bool) -> Vec<BanEntry> {
        let lifted = self.bans.iter().filter(|(_, held)| is_lifted(&held.ban));
        let tombstones = lifted.map(|(id, held)| BanEntry {
            id: *id,
            left_ms: left_at(held.end, now),
            stamp: self.next_stamp(),
            ..BanEntry::default()
        });
        tombstones.collect()
    }

    /// Returns the tombstones that end some settings.
    pub(crate) fn lift_settings(&self, is_lifted: impl Fn(&SettingKind) -> bool) -> Vec<Series> {
        let lifted = self.settings().filter(|it| is_lifted(&it.kind));
        lifted.map(|it| Series::of(it.id, self.next_stamp(), false)).collect()
    }

    fn settings(&self) -> impl Iterator<Item = &BanSetting> {
        self.settings.values().map(|it| &**it)
    }

    fn len(&self) -> usize {
        self.bans.len() + self.settings.len()
    }

    const fn next_stamp(&self) -> u64 {
        self.clock.saturating_add(1)
    }

    const fn new_id(&mut self) -> u64 {
        self.next_id = self.next_id.wrapping_add(1);
        scramble(self.next_id)
    }
}

impl Delta {
    pub(crate) const fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.settings.is_empty() && self.ended.is_empty()
    }
}

impl From<Vec<BanEntry>> for Delta {
    fn from(entries: Vec<BanEntry>) -> Self {
        Self { entries, ..Self::default() }
    }
}

impl Held {
    fn entry(&self, id: u64, now: u64) -> BanEntry {
        BanEntry {
            id,
            left_ms: left_at(self.end, now),
            ban: Some(Ban::clone(&self.ban)),
            is_estimate: self.is_estimate,
            stamp: self.stamp,
        }
    }
}

/// Returns the time from `now` to an end.
fn left_at(end: Option<i64>, now: u64) -> Option<i64> {
    end.map(|end| end.saturating_sub_unsigned(now))
}

const fn bucket(id: u64) -> usize {
    id as usize % BUCKETS
}
