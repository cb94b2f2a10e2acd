//! The replicated records. There is one log for each owner. Hashes over all logs show if two nodes
//! differ.

pub(crate) mod log;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use portolan_model::NodeId;

use crate::{
    codec::{
        records::{Change, Delta, Digest, Part},
        stream::{BUCKETS, Buckets},
    },
    config::Limits,
    view::{Admitted, Owner},
};
use log::{AWAY, Applied, LEFT, Log, NAME, READY, RESERVED};

#[derive(Debug)]
struct Slot {
    log: Log,
    /// The time since when the owner's records are hidden. `None` while they are shown.
    hidden: Option<Duration>,
    /// The time until which the records of a paused owner stay visible.
    away: Option<Duration>,
}

impl Slot {
    /// Updates the visibility after a change of the log. If the owner has left, its records are
    /// hidden now. If it has paused, hidden records are shown again, because the news of the pause
    /// can arrive after the owner was declared down.
    fn update_visibility(&mut self, now: Duration) {
        if self.log.departed() {
            self.hidden.get_or_insert(now);
        } else if let (Some(since), Some(time)) = (self.hidden, self.log.away())
            && since + time > now
        {
            (self.hidden, self.away) = (None, Some(since + time));
        }
    }

    fn is_down(&self) -> bool {
        self.hidden.is_some() && !self.log.departed()
    }

    fn hash(&self, owner: NodeId) -> u64 {
        if self.hidden.is_none() && !self.log.departed() { self.log.hash(owner) } else { 0 }
    }
}

/// The logs of all owners, including this node.
#[derive(Debug)]
pub(crate) struct Table {
    me: NodeId,
    limits: Limits,
    /// The retention time of deletes, and of the logs of owners that are down or left.
    keep: Duration,
    slots: BTreeMap<NodeId, Slot>,
    living: BTreeSet<NodeId>,
    admitted: Admitted,
    buckets: Buckets,
    hash: u64,
    changed: bool,
}

impl Table {
    pub(crate) fn new(me: NodeId, boot: u64, limits: Limits, keep: Duration) -> Self {
        let mut table = Self {
            me,
            limits,
            keep,
            slots: BTreeMap::new(),
            living: BTreeSet::from([me]),
            admitted: Admitted::default(),
            buckets: [0; BUCKETS],
            hash: 0,
            changed: true,
        };
        table.reboot(boot, Duration::ZERO);
        table
    }

    /// Returns a hash that two nodes share if they show the same records of the same living owners.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn buckets(&self) -> &Buckets {
        &self.buckets
    }

    /// Returns a mask with a bit for each bucket that differs from `theirs`.
    pub(crate) fn differing(&self, theirs: &Buckets) -> u64 {
        self.buckets
            .iter()
            .zip(theirs)
            .zip(0..)
            .filter(|((ours, theirs), _)| ours != theirs)
            .fold(0, |mask, (_, index)| mask | 1 << index)
    }

    /// Returns true if the visible records changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    /// Returns the number of owners and records, and the bytes of all keys and values.
    pub(crate) fn size(&self) -> (usize, usize, usize) {
        self.slots.values().fold((0, 0, 0), |sum, slot| {
            let bytes: usize = slot.log.live().map(|(k, v)| k.len() + v.len()).sum();
            (sum.0 + 1, sum.1 + slot.log.len(), sum.2 + bytes)
        })
    }

    /// Returns the owner's latest known boot number, and true if the owner has left.
    pub(crate) fn latest_boot(&self, owner: NodeId) -> Option<(u64, bool)> {
        let slot = self.slots.get(&owner)?;
        Some((slot.log.boot, slot.log.departed()))
    }

    /// Returns the name that the owner published.
    pub(crate) fn name(&self, owner: NodeId) -> Option<&Bytes> {
        self.slots.get(&owner)?.log.value(&NAME)
    }

    /// Returns a visible record.
    #[cfg(feature = "sim")]
    pub(crate) fn visible(&self, owner: NodeId, key: &Bytes) -> Option<&Bytes> {
        let slot = self.slots.get(&owner)?;
        slot.log.value(key).filter(|_| slot.hidden.is_none())
    }

    /// Starts a new log for this node with a higher boot number, and copies the current records.
    pub(crate) fn reboot(&mut self, boot: u64, now: Duration) {
        let mut held: Vec<(Bytes, Bytes)> =
            self.slots.get(&self.me).map_or_else(Vec::new, |slot| {
                let live = slot.log.live();
                live.map(|(k, v)| (k.clone(), v.clone())).collect()
            });
        held.sort_by_key(|(key, _)| *key == READY);
        let gone = now + self.keep;
        self.update(self.me, |slot| {
            slot.hidden = None;
            slot.log = Log::new(boot);
            for (key, value) in held {
                slot.log.write(key, Some(value), gone);
            }
        });
        self.changed = true;
    }

    /// Replaces this node's records. Returns the changed keys in the order of their changes.
    pub(crate) fn set_own(
        &mut self,
        name: &str,
        records: BTreeMap<Bytes, Bytes>,
        now: Duration,
    ) -> Vec<Bytes> {
        let gone = now + self.keep;
        let limit = self.limits.records_per_owner;
        let mut changed = Vec::new();
        self.update(self.me, |slot| {
            let log = &mut slot.log;
            let stale: Vec<Bytes> = log
                .live()
                .map(|(key, _)| key)
                .filter(|key| key.first() != Some(&RESERVED) && !records.contains_key(*key))
                .cloned()
                .collect();
            let name = (NAME, Bytes::copy_from_slice(name.as_bytes()));
            // `NAME` comes first, and `READY` marks the end of the set.
            let wanted = [name].into_iter().chain(records);
            let wanted = wanted.chain([(READY, Bytes::new())]);
            for (key, value) in wanted {
                if log.value(&key) != Some(&value) {
                    changed.push(key.clone());
                    log.write(key, Some(value), gone);
                }
            }
            for key in stale {
                changed.push(key.clone());
                log.write(key, None, gone);
            }
            // Forget old deletes beyond the limit, because the other nodes have no room for them
            // either.
            log.has_room(limit);
        });
        self.changed |= !changed.is_empty();
        changed
    }

    /// Returns the keys of this node's log in the order of their last changes.
    pub(crate) fn own_keys(&self) -> Vec<Bytes> {
        let slot = self.slots.get(&self.me);
        slot.map_or_else(Vec::new, |slot| slot.log.in_order().cloned().collect())
    }

    /// Adds the record that this node has left.
    pub(crate) fn leave(&mut self) {
        self.update(self.me, |slot| {
            slot.log.write(LEFT, Some(Bytes::new()), Duration::MAX);
        });
        self.changed = true;
    }

    /// Adds the record that this node has paused, and that its records remain valid for `time`.
    pub(crate) fn pause(&mut self, time: Duration) {
        let ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        self.update(self.me, |slot| {
            let value = Bytes::copy_from_slice(&ms.to_be_bytes());
            slot.log.write(AWAY, Some(value), Duration::MAX);
        });
        self.changed = true;
    }

    /// Applies a change that a peer sent.
    pub(crate) fn apply(&mut self, delta: Delta, now: Duration) -> Applied {
        let Delta { owner, boot, change } = delta;
        if !self.admit(owner, boot, now) {
            return if self.lacks_room_for(owner) { Applied::Full } else { Applied::Stale };
        }
        let (limit, gone) = (self.limits.records_per_owner, now + self.keep);
        let applied = self.update(owner, |slot| {
            let applied = slot.log.apply(change, limit, gone);
            slot.update_visibility(now);
            applied
        });
        self.changed |= applied == Applied::Fresh;
        applied
    }

    /// Merges a part of a log that a peer sent. `owned` is true if the peer owns the log. Returns
    /// the new keys, and true if a limit kept some records out.
    pub(crate) fn merge(&mut self, part: Part, owned: bool, now: Duration) -> (Vec<Bytes>, bool) {
        let owner = part.owner;
        if !self.admit(owner, part.boot, now) {
            return (Vec::new(), self.lacks_room_for(owner));
        }
        let (limit, gone) = (self.limits.records_per_owner, now + self.keep);
        let hash = self.hash();
        let merged = self.update(owner, |slot| {
            let merged = slot.log.merge(part, owned, limit, gone);
            slot.update_visibility(now);
            merged
        });
        self.changed |= !merged.0.is_empty() || hash != self.hash();
        merged
    }

    /// Returns true if a limit is the reason why [`Self::admit`] has refused an owner.
    fn lacks_room_for(&self, owner: NodeId) -> bool {
        self.admitted.contains(owner) && !self.slots.contains_key(&owner)
    }

    /// Drops the logs of all other owners, and refuses them from now on.
    pub(crate) fn set_admitted(&mut self, admitted: Admitted) {
        let others = self.slots.keys().filter(|id| **id != self.me && !admitted.contains(**id));
        for owner in others.copied().collect::<Vec<_>>() {
            // This takes the log out of the hashes.
            self.update(owner, |slot| slot.hidden = Some(Duration::ZERO));
            self.slots.remove(&owner);
            self.changed = true;
        }
        self.admitted = admitted;
    }

    /// Returns true if changes with this boot number can be applied. Creates the log of a new
    /// owner, and a new log after a restart.
    fn admit(&mut self, owner: NodeId, boot: u64, now: Duration) -> bool {
        if owner == self.me || !self.admitted.contains(owner) {
            return false;
        }
        match self.slots.get(&owner).map(|slot| slot.log.boot) {
            Some(known) if boot < known => false,
            Some(known) if boot == known => true,
            Some(_) => {
                let living = self.living.contains(&owner);
                self.update(owner, |slot| {
                    let counts = living || slot.away.is_some();
                    slot.log = Log::new(boot);
                    slot.hidden = if counts { None } else { slot.hidden.or(Some(now)) };
                });
                true
            }
            None if self.slots.len() >= self.limits.owners => false,
            None => {
                let hidden = (!self.living.contains(&owner)).then_some(now);
                self.update(owner, |slot| {
                    slot.log = Log::new(boot);
                    slot.hidden = hidden;
                });
                true
            }
        }
    }

    /// Shows the records of an owner that is alive with this boot number.
    pub(crate) fn show(&mut self, owner: NodeId, boot: u64) {
        self.living.insert(owner);
        let Some((known, departed)) = self.latest_boot(owner) else {
            return;
        };
        if known == boot && departed {
            return;
        }
        self.update(owner, |slot| {
            if known < boot {
                slot.log = Log::new(boot);
            }
            (slot.hidden, slot.away) = (None, None);
        });
        self.changed = true;
    }

    /// Hides the records of an owner that is down, unless the owner has paused. Hidden records are
    /// kept.
    pub(crate) fn hide(&mut self, owner: NodeId, now: Duration) {
        if owner == self.me {
            return;
        }
        self.living.remove(&owner);
        if self.slots.contains_key(&owner) {
            self.update(owner, |slot| match slot.log.away() {
                Some(time) if slot.hidden.is_none() => {
                    slot.away.get_or_insert(now + time);
                }
                _ => {
                    slot.hidden.get_or_insert(now);
                }
            });
            self.changed = true;
        }
    }

    /// Returns the state of all logs in the buckets of `mask`.
    pub(crate) fn digests(&self, mask: u64) -> Vec<Digest> {
        self.in_buckets(mask).map(|(owner, slot)| slot.log.digest(*owner)).collect()
    }

    /// Returns the changes that a peer lacks in the buckets of `mask`, up to `budget` bytes.
    /// `theirs` describes the peer's logs, and `is_sent` selects the owners.
    pub(crate) fn parts(
        &self,
        theirs: &[Digest],
        (mask, is_sent): (u64, impl Fn(NodeId) -> bool),
        mut budget: usize,
    ) -> Vec<Part> {
        // Only a node that has just started gets the logs of owners that are down. Otherwise nodes would give them to
        // each other again after their retention time.
        let is_new = mask == u64::MAX && theirs.iter().all(|digest| digest.contig == 0);
        let theirs: BTreeMap<NodeId, &Digest> = theirs.iter().map(|d| (d.owner, d)).collect();
        let mut parts = Vec::new();
        for (&owner, slot) in self.in_buckets(mask) {
            if slot.is_down() && !is_new || !is_sent(owner) {
                continue;
            }
            let ours = slot.log.digest(owner);
            let base = match theirs.get(&owner) {
                Some(their) if their.boot > ours.boot || **their == ours => continue,
                Some(their) if their.boot == ours.boot => {
                    // If the peer's log is not shorter but differs, only the owner can repair it,
                    // with a snapshot.
                    let broken = owner == self.me && their.contig >= ours.contig;
                    if broken { 0 } else { their.contig }
                }
                _ => 0,
            };
            let part = slot.log.part(owner, base, &mut budget);
            if !part.changes.is_empty() || part.contig > base {
                parts.push(part);
            }
            if budget == 0 {
                break;
            }
        }
        parts
    }

    /// Returns true if a peer's copy of a log is further than this node's.
    pub(crate) fn is_behind(&self, theirs: &Digest) -> bool {
        let own = self.slots.get(&theirs.owner).map(|slot| slot.log.digest(theirs.owner));
        own.is_none_or(|own| (own.boot, own.contig) < (theirs.boot, theirs.contig))
    }

    /// Returns the latest change of a key, and the boot number of its log.
    pub(crate) fn latest(&self, owner: NodeId, key: &Bytes) -> Option<(u64, Change)> {
        let log = &self.slots.get(&owner)?.log;
        Some((log.boot, log.latest(key)?))
    }

    /// Removes data whose retention time is over.
    pub(crate) fn expire(&mut self, now: Duration) {
        let mut shown = false;
        let late = |slot: &Slot| slot.away.is_some_and(|until| until <= now);
        let late: Vec<NodeId> =
            self.slots.iter().filter(|(_, slot)| late(slot)).map(|(owner, _)| *owner).collect();
        for owner in late {
            self.update(owner, |slot| {
                (slot.hidden, slot.away) = (Some(now), None);
            });
            shown = true;
        }
        for slot in self.slots.values_mut() {
            slot.log.expire(now);
        }
        let keep = self.keep;
        let before = self.slots.len();
        // Hidden logs are not part of any hash, so the hashes stay valid.
        self.slots.retain(|_, slot| slot.hidden.is_none_or(|since| since + keep > now));
        self.changed |= shown || self.slots.len() < before;
    }

    /// Returns the records of all owners.
    pub(crate) fn owners(&mut self) -> BTreeMap<NodeId, Arc<Owner>> {
        self.slots
            .iter_mut()
            .filter(|(_, slot)| !slot.log.departed())
            .map(|(owner, slot)| (*owner, slot.log.owner_view(slot.hidden.is_none())))
            .collect()
    }

    /// Returns the owners that have left, with their last boot numbers.
    pub(crate) fn departed(&self) -> BTreeMap<NodeId, u64> {
        let departed = self.slots.iter().filter(|(_, slot)| slot.log.departed());
        departed.map(|(owner, slot)| (*owner, slot.log.boot)).collect()
    }

    /// Returns true if an owner is down. No hash shows whether a peer knows that it has left.
    pub(crate) fn has_owners_down(&self) -> bool {
        self.slots.values().any(Slot::is_down)
    }

    fn in_buckets(&self, mask: u64) -> impl Iterator<Item = (&NodeId, &Slot)> {
        self.slots.iter().filter(move |(owner, _)| mask & (1 << bucket(**owner)) != 0)
    }

    /// Changes a slot and updates the hashes.
    fn update<T>(&mut self, owner: NodeId, change: impl FnOnce(&mut Slot) -> T) -> T {
        // A new slot starts hidden, so it is not part of any hash yet.
        let slot = self.slots.entry(owner).or_insert_with(|| Slot {
            log: Log::new(0),
            hidden: Some(Duration::ZERO),
            away: None,
        });
        let before = slot.hash(owner);
        let result = change(slot);
        let after = slot.hash(owner);
        if let Some(hash) = self.buckets.get_mut(bucket(owner)) {
            *hash ^= before ^ after;
        }
        self.hash ^= before ^ after;
        result
    }
}

fn bucket(owner: NodeId) -> usize {
    let [first, ..] = *owner.as_bytes();
    usize::from(first) % BUCKETS
}

#[cfg(test)]
mod tests;
