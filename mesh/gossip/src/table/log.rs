//! The log of one owner, as one node knows it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use imbl::OrdMap;
use portolan_model::NodeId;

use crate::{
    codec::records::{Change, Digest, Part},
    view::Owner,
};

/// The first byte of the keys of gossip's own records. Readers do not see these records.
pub(crate) const RESERVED: u8 = 0;
/// The owner's name.
pub(crate) const NAME: Bytes = Bytes::from_static(b"\0name");
/// Marks the end of the first complete set of records after a start.
pub(crate) const READY: Bytes = Bytes::from_static(b"\0ready");
/// Marks that the owner has left. None of its records is valid any more.
pub(crate) const LEFT: Bytes = Bytes::from_static(b"\0left");
/// Marks that the owner has paused and will start again. The value is the time in milliseconds for
/// which its records stay valid, as a big-endian `u32`.
pub(crate) const AWAY: Bytes = Bytes::from_static(b"\0away");

#[derive(Debug, Clone)]
struct Entry {
    seq: u64,
    prev: u64,
    value: Option<Bytes>,
}

/// The result of applying a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Applied {
    /// The change is new.
    Fresh,
    /// The change, or a later one, is already known.
    Stale,
    /// The owner has too many records, or there are too many owners.
    Full,
}

/// An owner's records, and how much of its history they cover.
///
/// Only the owner writes, so `seq` orders all changes without a clock. The log is complete up to
/// `contig`: it contains every change up to there that still matters. So a change at or below
/// `contig` is outdated, and cannot bring back a deleted record.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) boot: u64,
    contig: u64,
    /// Deletes up to this sequence number may be missing. A peer whose `contig` is lower needs a
    /// snapshot.
    floor: u64,
    keys: BTreeMap<Bytes, Entry>,
    by_seq: BTreeMap<u64, Bytes>,
    /// Deletes by sequence number, with the time at which they can be forgotten.
    deleted: BTreeMap<u64, Duration>,
    content: u64,
    departed: bool,
    /// The visible part of `keys`.
    records: OrdMap<Bytes, Bytes>,
    shown: Option<Arc<Owner>>,
}

impl Log {
    pub(crate) fn new(boot: u64) -> Self {
        Self {
            boot,
            contig: 0,
            floor: 0,
            keys: BTreeMap::new(),
            by_seq: BTreeMap::new(),
            deleted: BTreeMap::new(),
            content: 0,
            departed: false,
            records: OrdMap::new(),
            shown: None,
        }
    }

    pub(crate) fn departed(&self) -> bool {
        self.departed
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn value(&self, key: &Bytes) -> Option<&Bytes> {
        self.keys.get(key)?.value.as_ref()
    }

    /// Returns all current records, including reserved ones.
    pub(crate) fn live(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.keys.iter().filter_map(|(key, entry)| Some((key, entry.value.as_ref()?)))
    }

    /// Returns all keys, including deleted ones, in the order of their last changes.
    pub(crate) fn in_order(&self) -> impl Iterator<Item = &Bytes> {
        self.by_seq.values()
    }

    pub(crate) fn digest(&self, owner: NodeId) -> Digest {
        Digest { owner, boot: self.boot, contig: self.contig, content: self.content }
    }

    /// Returns a hash that is equal for equal copies of the log.
    pub(crate) fn hash(&self, owner: NodeId) -> u64 {
        if self.contig == 0 && self.keys.is_empty() {
            // An empty log counts like a missing one, because some nodes may not have heard of this
            // boot yet.
            return 0;
        }
        let place = mix(hash_bytes(owner.as_bytes()) ^ mix(self.boot));
        mix(place ^ mix(self.contig) ^ self.content.rotate_left(32))
    }

    /// Returns the time for which a paused owner's records stay valid.
    pub(crate) fn away(&self) -> Option<Duration> {
        let ms: [u8; 4] = self.value(&AWAY)?.as_ref().try_into().ok()?;
        Some(Duration::from_millis(u32::from_be_bytes(ms).into()))
    }

    /// Applies one change.
    pub(crate) fn apply(&mut self, change: Change, limit: usize, keep: Duration) -> Applied {
        if change.seq <= self.contig || self.departed {
            return Applied::Stale;
        }
        if change.key == LEFT {
            self.depart(change);
            return Applied::Fresh;
        }
        let (seq, prev) = (change.seq, change.prev);
        let outcome = match self.keys.get(&change.key).map(|entry| entry.seq) {
            Some(known) if known >= seq => Applied::Stale,
            None if !self.has_room(limit) => return Applied::Full,
            _ => {
                self.put(&change, keep);
                Applied::Fresh
            }
        };
        if prev <= self.contig {
            self.contig = seq;
        }
        self.advance();
        outcome
    }

    /// Merges a part of the log. `owned` is true if the owner sent it. A snapshot from the owner
    /// also replaces entries that differ. Returns the new keys, and true if a limit kept some
    /// records out.
    pub(crate) fn merge(
        &mut self,
        part: Part,
        owned: bool,
        limit: usize,
        keep: Duration,
    ) -> (Vec<Bytes>, bool) {
        let mut fresh = Vec::new();
        let mut full = false;
        if self.departed {
            return (fresh, full);
        }
        let before = (self.contig, self.content);
        let repair = owned && part.base == 0 && part.contig >= self.contig;
        self.drop_missing(&part);
        for change in part.changes {
            if change.key == LEFT {
                self.depart(change);
                return (vec![LEFT], full);
            }
            let known = self.keys.get(&change.key).map(|entry| entry.seq);
            let stale = known.is_some_and(|seq| seq >= change.seq);
            if !repair && (stale || change.seq <= self.contig) {
                continue;
            }
            if known.is_none() && !self.has_room(limit) {
                full = true;
                continue;
            }
            let same = known == Some(change.seq)
                && self.keys.get(&change.key).map(|entry| &entry.value) == Some(&change.value);
            if !same {
                fresh.push(change.key.clone());
                self.put(&change, keep);
            }
        }
        if part.base <= self.contig && part.contig > self.contig {
            self.contig = part.contig;
        }
        self.floor = self.floor.max(part.floor.min(self.contig));
        self.advance();
        if fresh.is_empty() && before != (self.contig, self.content) {
            self.shown = None;
        }
        (fresh, full)
    }

    /// Removes entries in `(base, contig]` that the part does not contain. The part is complete
    /// there, so they are outdated.
    fn drop_missing(&mut self, part: &Part) {
        let named: std::collections::BTreeSet<u64> =
            part.changes.iter().map(|change| change.seq).collect();
        let gone: Vec<u64> = self
            .by_seq
            .range(part.base.saturating_add(1)..=part.contig.max(part.base.saturating_add(1)))
            .map(|(seq, _)| *seq)
            .filter(|seq| *seq <= part.contig && !named.contains(seq))
            .collect();
        for seq in gone {
            if let Some(key) = self.by_seq.get(&seq).cloned() {
                self.take(&key);
            }
        }
    }

    /// Returns the entries after `base`, up to `budget` bytes. Returns a snapshot if deletes after
    /// `base` may be missing.
    pub(crate) fn part(&self, owner: NodeId, base: u64, budget: &mut usize) -> Part {
        let base = if base < self.floor { 0 } else { base };
        let mut changes = Vec::new();
        // If the peer is ahead of this log, `contig` must not go back.
        let mut contig = self.contig.max(base);
        for (seq, key) in self.by_seq.range(base.saturating_add(1)..) {
            let Some(entry) = self.keys.get(key) else {
                continue;
            };
            let size = 32 + key.len() + entry.value.as_ref().map_or(0, Bytes::len);
            if *budget < size {
                contig = contig.min(seq - 1).max(base);
                break;
            }
            *budget -= size;
            changes.push(self.change(key, entry));
        }
        Part { owner, boot: self.boot, base, contig, floor: self.floor, changes }
    }

    /// Returns the latest change of a key.
    pub(crate) fn latest(&self, key: &Bytes) -> Option<Change> {
        let entry = self.keys.get(key)?;
        Some(self.change(key, entry))
    }

    fn change(&self, key: &Bytes, entry: &Entry) -> Change {
        // Up to `contig` the log is complete, so the previous entry is the previous change. Beyond
        // it, only the owner's own `prev` is reliable.
        let prev = if entry.seq <= self.contig {
            let before = self.by_seq.range(..entry.seq).next_back();
            before.map_or(0, |(seq, _)| *seq).max(self.floor)
        } else {
            entry.prev
        };
        Change {
            seq: entry.seq,
            prev: prev.min(entry.seq - 1),
            key: key.clone(),
            value: entry.value.clone(),
        }
    }

    /// Appends a change to this node's own log.
    pub(crate) fn write(&mut self, key: Bytes, value: Option<Bytes>, keep: Duration) {
        let prev = self.contig;
        let change = Change { seq: prev + 1, prev, key, value };
        self.apply(change, usize::MAX, keep);
    }

    /// Removes deletes whose retention time is over.
    pub(crate) fn expire(&mut self, now: Duration) {
        while self.forget_delete(now) {}
    }

    /// Returns true if the log has room for one more key. Forgets deletes to make room, the oldest
    /// first. If an owner's tasks come and go fast, it has more deletes than records.
    pub(crate) fn has_room(&mut self, limit: usize) -> bool {
        while self.keys.len() >= limit {
            if !self.forget_delete(Duration::MAX) {
                return false;
            }
        }
        true
    }

    /// Forgets the oldest delete if its retention time is over at `now`. A peer that missed this
    /// delete then needs a snapshot. Returns false if nothing was forgotten.
    fn forget_delete(&mut self, now: Duration) -> bool {
        let oldest = self.deleted.first_key_value();
        let Some((&seq, _)) = oldest.filter(|(seq, at)| **at <= now && **seq <= self.contig) else {
            return false;
        };
        self.deleted.pop_first();
        self.floor = self.floor.max(seq);
        if let Some(key) = self.by_seq.remove(&seq) {
            self.keys.remove(&key);
        }
        true
    }

    /// Returns the visible state. It is the same `Arc` until something changes.
    pub(crate) fn owner_view(&mut self, visible: bool) -> Arc<Owner> {
        let complete = self.keys.get(&READY).is_some_and(|entry| entry.seq <= self.contig);
        let position = self.contig;
        self.shown.take_if(|shown| (shown.visible, shown.position) != (visible, position));
        let new = || {
            Arc::new(Owner {
                boot: self.boot,
                visible,
                complete,
                position,
                records: self.records.clone(),
            })
        };
        Arc::clone(self.shown.get_or_insert_with(new))
    }

    fn put(&mut self, change: &Change, keep: Duration) {
        self.take(&change.key);
        // Copy the bytes: they are slices of a whole message, which would otherwise stay in memory.
        let key = Bytes::copy_from_slice(&change.key);
        let value = change.value.as_deref().map(Bytes::copy_from_slice);
        match &value {
            Some(value) => {
                self.content ^= hash_record(&key, change.seq, value);
                if key.first() != Some(&RESERVED) {
                    self.records.insert(key.clone(), value.clone());
                }
            }
            None => {
                self.deleted.insert(change.seq, keep);
            }
        }
        self.by_seq.insert(change.seq, key.clone());
        let entry = Entry { seq: change.seq, prev: change.prev, value };
        self.keys.insert(key, entry);
        self.shown = None;
    }

    fn take(&mut self, key: &Bytes) {
        if let Some(old) = self.keys.remove(key) {
            self.by_seq.remove(&old.seq);
            self.deleted.remove(&old.seq);
            if let Some(value) = old.value {
                self.content ^= hash_record(key, old.seq, &value);
                self.records.remove(key);
                self.shown = None;
            }
        }
    }

    /// Moves `contig` forward to the first gap.
    fn advance(&mut self) {
        while let Some((&seq, key)) = self.by_seq.range(self.contig.saturating_add(1)..).next() {
            match self.keys.get(key) {
                Some(entry) if entry.prev <= self.contig => self.contig = seq,
                _ => break,
            }
        }
    }

    fn depart(&mut self, change: Change) {
        let seq = change.seq;
        *self = Self { departed: true, contig: seq, floor: seq, ..Self::new(self.boot) };
        self.by_seq.insert(seq, change.key.clone());
        let entry = Entry { seq, prev: change.prev, value: change.value };
        self.keys.insert(change.key, entry);
    }
}

fn hash_record(key: &Bytes, seq: u64, value: &Bytes) -> u64 {
    mix(hash_bytes(key) ^ mix(seq) ^ hash_bytes(value).rotate_left(17))
}

/// FNV-1a. The hash must be equal on all versions. It needs no protection against collisions,
/// because all peers are trusted.
fn hash_bytes(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// The finalizer of splitmix64. It mixes all bits.
pub(crate) fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Returns the hash of a member's identity.
pub(crate) fn hash_member(node: NodeId, boot: u64, bump: u32) -> u64 {
    mix(hash_bytes(node.as_bytes()) ^ mix(boot ^ mix(u64::from(bump))))
}
