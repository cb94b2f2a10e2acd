//! Finds the parts in which two ledgers differ.

use imbl::ordmap::DiffItem;

use super::{BUCKETS, Delta, Ledger, bucket, tombstones::scramble};

/// The number of entries and spans from which a message takes no further bucket, so that it passes a slow link in time.
const MAX_BATCH: usize = 1000;

/// The hash of a whole ledger. It is 0 for an empty one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Digest(u64);

impl Digest {
    /// Returns the value of the node's record, or `None` if the node needs no record.
    ///
    /// The record's first word is unused. Agents of 0.8 expect the hash in the second one.
    pub fn encode(self) -> Option<Vec<u8>> {
        (!self.is_empty()).then(|| [0, self.0].map(u64::to_be_bytes).concat())
    }

    /// Reads a node's record.
    pub(crate) fn decode(record: &[u8]) -> Self {
        let second = record.as_chunks().0.get(1);
        Self(second.copied().map_or(0, u64::from_be_bytes))
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl Ledger {
    /// Returns a hash for each bucket. Agents of different versions compare them, so they must never change.
    pub(crate) fn hashes(&self) -> Vec<u64> {
        // An estimate differs from an exact time, so a node that has booted gets that from another one.
        let bans = self.bans.iter().map(|(id, it)| (*id, scramble(id ^ u64::from(it.is_estimate))));
        let settings = self.settings.keys().map(|id| (*id, scramble(*id)));
        let ended = self.ended.iter().map(|series| (series.id, series.hash()));
        let mut hashes = vec![0; BUCKETS];
        for (id, hash) in bans.chain(settings).chain(ended) {
            if let Some(all) = hashes.get_mut(bucket(id)) {
                *all ^= hash;
            }
        }
        hashes
    }

    pub(crate) fn digest(&self) -> Digest {
        Digest(self.hashes().into_iter().fold(0, |all, hash| all ^ hash))
    }

    /// Returns the contents of some buckets from `first` on whose hashes differ from another node's. Also returns the bucket
    /// at which the next call has to go on, if any.
    pub(crate) fn differing(
        &self,
        theirs: &[u64],
        first: usize,
        now: u64,
    ) -> (Delta, Option<usize>) {
        let own = self.hashes();
        let mut sizes = vec![0; BUCKETS];
        let entries = self.bans.keys().chain(self.settings.keys()).map(|id| (*id, 1));
        for (id, size) in entries.chain(self.ended.iter().map(|it| (it.id, it.len()))) {
            if let Some(all) = sizes.get_mut(bucket(id)) {
                *all += size;
            }
        }
        let differs = |at: usize| at >= first && own.get(at) != theirs.get(at);
        let mut total = 0;
        let mut buckets = sizes.into_iter().enumerate().filter(|(at, _)| differs(*at));
        let next = buckets.find_map(|(at, size)| {
            let is_full = total >= MAX_BATCH;
            total += size;
            is_full.then_some(at)
        });
        let is_taken = |id: u64| differs(bucket(id)) && next.is_none_or(|next| bucket(id) < next);
        (self.select(is_taken, now), next)
    }

    /// Returns the bans, settings and series with some ids.
    pub(crate) fn select(&self, is_taken: impl Fn(u64) -> bool, now: u64) -> Delta {
        let bans = self.bans.iter().filter(|(id, _)| is_taken(**id));
        Delta {
            entries: bans.map(|(id, held)| held.entry(*id, now)).collect(),
            settings: self.settings().filter(|it| is_taken(it.id)).cloned().collect(),
            ended: self.ended.iter().filter(|it| is_taken(it.id)).cloned().collect(),
        }
    }

    /// Returns the changes that lead from an earlier state of this ledger to the present one.
    pub(crate) fn since(&self, earlier: &Self, now: u64) -> Delta {
        let bans = earlier.bans.diff(&self.bans).filter_map(|change| match change {
            DiffItem::Add(id, new) | DiffItem::Update { new: (id, new), .. } => {
                Some(new.entry(*id, now))
            }
            DiffItem::Remove(..) => None,
        });
        let settings = self.settings().filter(|it| !earlier.settings.contains_key(&it.id));
        Delta {
            entries: bans.collect(),
            settings: settings.cloned().collect(),
            ended: self.ended.since(&earlier.ended),
        }
    }
}
