//! The ids of a ledger's entries, and the record of those that have ended.
//!
//! An agent numbers its entries consecutively, in a series that it draws at its start. So the ended ids of a series form a few
//! spans, however many there are. An id is the series and the number in a scrambled form. The random ids that 0.4 has
//! stored are each a series of their own.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use imbl::{OrdMap, ordmap::DiffItem};
use serde::{Deserialize, Serialize};

/// The most spans. Beyond that, the series that have not changed for the longest time are forgotten.
pub(crate) const MAX_SPANS: usize = 50_000;
/// The bits of an entry's number in its series.
pub(super) const NUMBER_BITS: u32 = 24;
/// An odd multiplier, and its inverse modulo 2^64. Ids are stored, so these must never change.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
const INVERSE: u64 = 0xf1de_83e1_9937_733d;

/// The ended ids of one series, as nodes exchange and store them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Series {
    pub id: u64,
    /// The logical time of the latest change.
    pub stamp: u64,
    #[serde(default, skip_serializing_if = "Spans::is_empty")]
    ended: Spans,
    /// The bans whose estimated end has passed. A node that knows the exact end overrules that.
    #[serde(default, skip_serializing_if = "Spans::is_empty")]
    lapsed: Spans,
}

/// Inclusive ranges of numbers. In [`Tombstones`] they are sorted, and neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Spans(Vec<[u32; 2]>);

/// All ended ids. Merging two such records in any order gives the same result.
#[derive(Debug, Clone, Default)]
pub(super) struct Tombstones(OrdMap<u64, Arc<Series>>);

impl Series {
    /// Returns the tombstone of one entry. `is_estimate` is true if only a wall clock says that it has ended.
    pub(super) fn of(id: u64, stamp: u64, is_estimate: bool) -> Self {
        let (series, number) = split(id);
        let mut own = Self { id: series, stamp, ..Self::default() };
        let spans = if is_estimate { &mut own.lapsed } else { &mut own.ended };
        spans.0.push([number; 2]);
        own
    }

    /// Returns the number of spans.
    pub(crate) const fn len(&self) -> usize {
        self.ended.0.len() + self.lapsed.0.len()
    }

    /// Returns a hash of the contents. Agents of different versions compare it.
    pub(super) fn hash(&self) -> u64 {
        let spans = self.ended.0.iter().chain(&[[1, 0]]).chain(&self.lapsed.0);
        let words = spans.map(|[first, last]| u64::from(*first) << 32 | u64::from(*last));
        words.fold(scramble(scramble(self.id) ^ self.stamp), |all, word| scramble(all ^ word))
    }
}

impl Tombstones {
    /// Returns true if an entry has ended.
    pub(super) fn contains(&self, id: u64, is_estimate: bool) -> bool {
        let (series, number) = split(id);
        let series = self.0.get(&series);
        series.is_some_and(|it| {
            it.ended.contains(number) || is_estimate && it.lapsed.contains(number)
        })
    }

    /// Adds tombstones. Returns true if some were new.
    pub(super) fn merge(&mut self, parts: Vec<Series>) -> bool {
        let mut touched: BTreeMap<u64, Series> = BTreeMap::new();
        for part in parts {
            let series = touched.entry(part.id).or_insert_with(|| {
                let known = self.0.get(&part.id).map(|it| Series::clone(it));
                known.unwrap_or_else(|| Series { id: part.id, ..Series::default() })
            });
            series.stamp = series.stamp.max(part.stamp);
            series.ended.0.extend(part.ended.0);
            series.lapsed.0.extend(part.lapsed.0);
        }
        let mut has_changed = false;
        for (id, mut series) in touched {
            series.ended.normalise();
            series.lapsed.normalise();
            // Other nodes take no such note from a restricted worker, so it must not last.
            series.lapsed.remove(&series.ended);
            if series.len() > 0 && self.0.get(&id).is_none_or(|known| **known != series) {
                self.0.insert(id, Arc::new(series));
                has_changed = true;
            }
        }
        has_changed
    }

    /// Forgets the oldest series beyond [`MAX_SPANS`]. The choice depends on no clock, so all nodes make the same.
    pub(super) fn trim(&mut self) {
        if self.iter().map(Series::len).sum::<usize>() <= MAX_SPANS {
            return;
        }
        let mut newest_first: Vec<Arc<Series>> = self.0.values().cloned().collect();
        newest_first.sort_by_key(|it| Reverse((it.stamp, it.id)));
        let mut spans = 0;
        for series in newest_first {
            if spans > MAX_SPANS {
                self.0.remove(&series.id);
            }
            spans += series.len();
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Series> {
        self.0.values().map(|it| &**it)
    }

    /// Returns the spans that an earlier state lacks.
    pub(super) fn since(&self, earlier: &Self) -> Vec<Series> {
        let changes = earlier.0.diff(&self.0).filter_map(|change| match change {
            DiffItem::Add(_, new) => Some(Series::clone(new)),
            DiffItem::Update { old: (_, old), new: (_, new) } => Some(Series {
                id: new.id,
                stamp: new.stamp,
                ended: new.ended.since(&old.ended),
                lapsed: new.lapsed.since(&old.lapsed),
            }),
            DiffItem::Remove(..) => None,
        });
        changes.collect()
    }
}

impl Spans {
    const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn contains(&self, number: u32) -> bool {
        let at = self.0.partition_point(|[_, last]| *last < number);
        self.0.get(at).is_some_and(|[first, _]| *first <= number)
    }

    fn normalise(&mut self) {
        self.0.retain(|[first, last]| first <= last);
        self.0.sort_unstable();
        self.0.dedup_by(|[first, last], [_, end]| {
            let touches = *first <= end.saturating_add(1);
            if touches {
                *end = (*end).max(*last);
            }
            touches
        });
        self.0.shrink_to_fit();
    }

    /// Removes the numbers that other spans have. Both must be normalised.
    fn remove(&mut self, other: &Self) {
        for [mut first, last] in std::mem::take(&mut self.0) {
            let from = other.0.partition_point(|[_, end]| *end < first);
            let mut is_left = true;
            for [start, end] in other.0.iter().skip(from).take_while(|[start, _]| *start <= last) {
                self.0.extend((*start > first).then(|| [first, start - 1]));
                (is_left, first) = (*end < last, end.saturating_add(1));
            }
            self.0.extend(is_left.then_some([first, last]));
        }
    }

    fn since(&self, earlier: &Self) -> Self {
        Self(self.0.iter().filter(|it| earlier.0.binary_search(it).is_err()).copied().collect())
    }
}

/// Mixes the bits of a number. [`split`] undoes it.
pub(super) const fn scramble(word: u64) -> u64 {
    fold(fold(word.wrapping_mul(MULTIPLIER)).wrapping_mul(MULTIPLIER))
}

/// Returns the series of an id, and its number there.
pub(super) const fn split(id: u64) -> (u64, u32) {
    let word = fold(fold(id).wrapping_mul(INVERSE)).wrapping_mul(INVERSE);
    (word >> NUMBER_BITS, (word % (1 << NUMBER_BITS)) as u32)
}

/// Mixes the upper half of a word into the lower one. This is its own inverse.
const fn fold(word: u64) -> u64 {
    word ^ word >> 32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_has_its_series_and_its_number() {
        assert_eq!(MULTIPLIER.wrapping_mul(INVERSE), 1);
        assert_eq!(split(scramble(0xab_cdef_0123 << NUMBER_BITS | 0x4d)), (0xab_cdef_0123, 0x4d));
    }
}
