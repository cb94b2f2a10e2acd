//! The part of the ledger that a restricted worker may change: its own bans of single clients.
//!
//! Ids can be predicted, and a tombstone beats a ban that comes later. So the series of a worker begin with a mark of that worker,
//! and other series with a zero bit.

use std::{cmp::Reverse, collections::BTreeMap};

use ipnetwork::IpNetwork;
use portolan_api::Ban;
use portolan_model::{NodeId, Roles};

use super::{
    BanEntry, Delta, Ledger, Series,
    tombstones::{NUMBER_BITS, Tombstones, scramble, split},
};
use crate::form::{check_form, check_text};

/// The most bans of one worker at a time.
pub(crate) const MAX_WORKER_BANS: usize = 1000;
/// The most spans in one worker's tombstones, so that they do not push out those of others.
const MAX_WORKER_SPANS: usize = 10_000;
/// The most by which a worker's stamp may be ahead. Otherwise it could stop the logical clock.
const MAX_LEAD: u64 = 1 << 32;
/// The bits of a worker's series that it draws at its start. The 22 before them are its mark.
const DRAWN_BITS: u32 = 18;

/// Returns true for one address, or a /64, which one client of IPv6 usually has.
pub(crate) fn is_single_client(range: IpNetwork) -> bool {
    range.prefix() >= if range.is_ipv4() { 32 } else { 64 }
}

fn mark(worker: NodeId) -> u64 {
    let [a, b, c, ..] = *worker.as_bytes();
    (1 << 21) | (u64::from(u32::from_be_bytes([0, a, b, c])) >> 3)
}

fn is_series_of(series: u64, worker: NodeId) -> bool {
    series >> DRAWN_BITS == mark(worker)
}

impl Ledger {
    /// Returns an id for a ban of this node, while that is a worker.
    pub(super) fn new_worker_id(&mut self, me: NodeId) -> u64 {
        let last = self.next_worker_id.unwrap_or_else(|| {
            let drawn = self.next_id >> NUMBER_BITS;
            let all = (0..1 << DRAWN_BITS)
                .map(|step| (mark(me) << DRAWN_BITS) | ((drawn + step) % (1 << DRAWN_BITS)));
            let is_used = |series: &u64| {
                self.ended.iter().any(|it| it.id == *series)
                    || self.bans.keys().any(|id| split(*id).0 == *series)
            };
            all.into_iter().find(|it| !is_used(it)).unwrap_or_default() << NUMBER_BITS
        });
        scramble(*self.next_worker_id.insert(last.wrapping_add(1)))
    }

    /// Merges what a node has sent, as far as its role allows. `None` is a sender that has not shown its key.
    pub(crate) fn merge_from(
        &mut self,
        sender: Option<NodeId>,
        roles: &Roles,
        delta: Delta,
        now: u64,
    ) {
        match sender {
            Some(sender) if !roles.trusts(sender) => self.merge(self.permitted(sender, delta), now),
            None if roles.is_restricted() => {}
            _ => self.merge(delta, now),
        }
        self.limit_workers(roles, now);
    }

    fn permitted(&self, worker: NodeId, Delta { mut entries, mut ended, .. }: Delta) -> Delta {
        let is_own = |ban: &Ban| NodeId::of_name(&ban.node) == worker;
        let is_timely = |stamp: u64| stamp <= self.clock.saturating_add(MAX_LEAD);
        let is_permitted = |BanEntry { id, ban, .. }: &BanEntry| {
            let is_marked = is_series_of(split(*id).0, worker);
            let Some(ban) = ban else {
                // Its bans from the time of 0.4 have no mark.
                return is_marked || self.bans.get(id).is_some_and(|held| is_own(&held.ban));
            };
            let mut texts = ban.jail.iter().chain([&ban.reason]);
            is_marked
                && is_own(ban)
                && is_single_client(ban.range)
                && check_form(ban.range).is_ok()
                && texts.all(|text| check_text(text).is_ok())
        };
        entries.retain(|it| is_timely(it.stamp) && is_permitted(it));
        entries.truncate(2 * MAX_WORKER_BANS);
        ended.retain(|it| is_timely(it.stamp) && is_series_of(it.id, worker));
        let spans = |all: &Tombstones| -> usize {
            all.iter().filter(|it| is_series_of(it.id, worker)).map(Series::len).sum()
        };
        let mut merged = self.ended.clone();
        merged.merge(ended.clone());
        if spans(&merged) > MAX_WORKER_SPANS {
            return Delta::default();
        }
        Delta { entries, ended, settings: Vec::new() }
    }

    /// Ends the bans of removed workers, and the oldest of a worker that has too many. It may have sent each node other ones.
    pub(crate) fn limit_workers(&mut self, roles: &Roles, now: u64) {
        if !roles.is_restricted() {
            return;
        }
        let mut by_author: BTreeMap<&str, Vec<(u64, u64)>> = BTreeMap::new();
        for (id, held) in &self.bans {
            by_author.entry(&held.ban.node).or_default().push((held.stamp, *id));
        }
        let mut ended = Vec::new();
        for (name, mut bans) in by_author {
            let author = NodeId::of_name(name);
            let kept = match author {
                _ if roles.removed.contains(&author) => 0,
                _ if roles.is_signer(author) => continue,
                _ => MAX_WORKER_BANS,
            };
            bans.retain(|(_, id)| is_series_of(split(*id).0, author));
            bans.sort_unstable_by_key(|it| Reverse(*it));
            ended.extend(
                bans.into_iter().skip(kept).map(|(stamp, id)| Series::of(id, stamp, false)),
            );
        }
        if !ended.is_empty() {
            self.merge(Delta { ended, ..Delta::default() }, now);
        }
    }
}
