//! The ledger as agents of 0.4 see it. They know only bans, and have one tombstone for each lifted ban.

use super::{BUCKETS, BanEntry, Ledger, bucket, left_at};

/// The most single tombstones. Agents of 0.4 have no more than half as many.
const MAX_TOMBSTONES: usize = 60_000;

impl Ledger {
    /// Starts or stops keeping single tombstones. They are not stored, because the agents that need them have them too.
    pub(crate) fn serve_previous(&mut self, is_needed: bool) {
        if self.lifted.is_some() != is_needed {
            self.lifted = is_needed.then(Default::default);
            self.revision += 1;
        }
    }

    /// Keeps a single tombstone until its ban would have ended. Returns true if it is new.
    pub(super) fn keep_for_previous(&mut self, id: u64, end: Option<i64>, now: u64) -> bool {
        let is_pending = left_at(end, now).is_none_or(|left| left > 0);
        let lifted = self.lifted.as_mut().filter(|it| is_pending && it.len() < MAX_TOMBSTONES);
        lifted.is_some_and(|it| it.insert(id, end).is_none())
    }

    /// Returns the bans and tombstones in the buckets whose hashes differ from those of an agent of 0.4, sorted by bucket.
    pub(crate) fn differing_for_previous(&self, theirs: &[u64], now: u64) -> Vec<BanEntry> {
        let own = self.hashes_for_previous();
        let tombstones = self.lifted.iter().flatten().map(|(id, end)| BanEntry {
            id: *id,
            left_ms: left_at(*end, now),
            ..BanEntry::default()
        });
        let differs = |id: u64| own.get(bucket(id)) != theirs.get(bucket(id));
        let bans = self.bans.iter().filter(|(id, _)| differs(**id));
        let bans = bans.map(|(id, held)| held.entry(*id, now));
        let mut all: Vec<BanEntry> = bans.chain(tombstones.filter(|it| differs(it.id))).collect();
        all.sort_by_key(|entry| bucket(entry.id));
        all
    }

    /// Returns the hash of each bucket as 0.4 computes it.
    pub(crate) fn hashes_for_previous(&self) -> Vec<u64> {
        let mut hashes = vec![0; BUCKETS];
        let tombstones = self.lifted.iter().flatten().map(|(id, _)| (*id, id.rotate_left(17)));
        for (id, hash) in self.bans.keys().map(|id| (*id, *id)).chain(tombstones) {
            if let Some(all) = hashes.get_mut(bucket(id)) {
                *all ^= hash;
            }
        }
        hashes
    }
}
