//! Keeps the indexes of all members equal. Each node publishes a digest, and exchanges indexes with members whose digests differ.

use std::{collections::BTreeMap, time::Duration};

use peers::fan_out;
use portolan_gossip::Member;
use portolan_model::NodeId;
use tokio::time::{Instant, sleep};

use crate::NamedLists;

/// The key of the record with a node's digest. The catalog ignores it.
pub const DIGEST_KEY: &[u8] = b"~allow";

/// The shortest interval between two comparisons of the digests.
const COMPARE_INTERVAL: Duration = Duration::from_millis(300);
/// The wait after the first exchange with a member. It doubles after each further one, up to the maximum.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The number of exchanges at a time.
const MAX_EXCHANGES: usize = 4;
/// The number of exchanges without effect from which a member is reported. They take at least 15 s.
const REPORTED_ATTEMPTS: u32 = 6;

/// A member whose digest differs.
struct Difference {
    member: Member,
    /// This node's digest and the member's.
    digests: (String, Vec<u8>),
    /// The number of exchanges since one of them last changed.
    attempts: u32,
    due: Instant,
}

impl NamedLists {
    pub(crate) async fn follow_members(mut self) {
        let mut own_digest = self.digest.subscribe();
        let mut differences: BTreeMap<NodeId, Difference> = BTreeMap::new();
        loop {
            self.inputs.members.mark_unchanged();
            self.inputs.snapshots.mark_unchanged();
            let own = own_digest.borrow_and_update().clone();
            let mut known = std::mem::take(&mut differences);
            for (id, member, theirs) in self.differing_members(&own) {
                let digests = (own.clone(), theirs);
                let known = known.remove(&id).filter(|known| known.digests == digests);
                let (attempts, due) =
                    known.map_or((0, Instant::now()), |known| (known.attempts, known.due));
                differences.insert(id, Difference { member, digests, attempts, due });
            }

            let now = Instant::now();
            let mut due: Vec<_> = differences.values_mut().filter(|one| one.due <= now).collect();
            due.sort_by_key(|difference| difference.attempts);
            due.truncate(MAX_EXCHANGES);
            let exchanges: Vec<_> = due.into_iter().map(|one| self.attempt(one)).collect();
            fan_out(exchanges).await;

            let stuck = differences.values().filter(|one| one.attempts >= REPORTED_ATTEMPTS);
            let stuck = stuck.map(|difference| difference.member.name.clone()).collect();
            self.progress.send_modify(|progress| progress.differing = stuck);

            sleep(COMPARE_INTERVAL).await;
            if differences.is_empty() {
                tokio::select! {
                    _ = own_digest.changed() => {}
                    Ok(()) = self.inputs.members.changed() => {}
                    Ok(()) = self.inputs.snapshots.changed() => {}
                }
            }
        }
    }

    /// Returns the living members with another digest than `own`. Restricted workers do not sync with each other.
    pub(crate) fn differing_members(&self, own: &str) -> Vec<(NodeId, Member, Vec<u8>)> {
        let (view, snapshot) = (self.inputs.view(), self.inputs.snapshot());
        let roles = &view.admitted.roles;
        let others = view.members.iter().filter(|(id, member)| {
            **id != view.me
                && member.state.is_active()
                && (roles.trusts(**id) || roles.trusts(view.me))
        });
        let differing = others.filter_map(|(id, member)| {
            let theirs = view.owners.get(id)?.records.get(DIGEST_KEY).map(|digest| digest.to_vec());
            // A member without lists publishes no digest.
            let is_supported = snapshot.nodes.get(id).is_some_and(|node| node.is_supported());
            let theirs = theirs.or_else(|| is_supported.then(Vec::new))?;
            (theirs != own.as_bytes()).then(|| (*id, member.clone(), theirs))
        });
        differing.collect()
    }

    async fn attempt(&self, difference: &mut Difference) {
        if let Err(error) = self.exchange(&difference.member).await {
            tracing::debug!(error, "cannot exchange allow lists");
        }

        let delay = FIRST_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(difference.attempts));
        difference.due = Instant::now() + delay.min(MAX_RETRY_DELAY);
        difference.attempts += 1;
    }
}
