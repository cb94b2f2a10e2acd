//! Keeps the bans of all members equal. Each node publishes a digest, and exchanges the differences with a member whose digest
//! stays different. Both sides learn from an exchange, so it is enough if one can dial the other.

use std::{collections::BTreeMap, time::Duration};

use base::publish;
use peers::{Request, fan_out};
use portolan_gossip::{Member, View};
use portolan_model::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{Clients, ledger::BanEntry, monotonic_ms};

/// The key of the record with a node's digest. The catalog ignores it.
pub const DIGEST_KEY: &[u8] = b"~bans";

/// The interval between two comparisons of the digests, and between two changes of this node's record.
const COMPARE_INTERVAL: Duration = Duration::from_millis(300);
/// The first and the longest wait for an exchange. Most differences end sooner, because the member's record only lags.
const RETRY: (Duration, Duration) = (Duration::from_millis(800), Duration::from_secs(30));
/// The number of exchanges at a time.
const MAX_EXCHANGES: usize = 2;
/// The most entries in a message, so that it passes a slow link in time, and the most messages of an exchange in each direction.
const MAX_BATCH: usize = 1000;
const MAX_ROUNDS: usize = 64;

/// Gives a node bans and tombstones.
#[derive(Debug, Serialize, Deserialize)]
pub struct BansRequest {
    pub(crate) entries: Vec<BanEntry>,
    /// The sender's hashes, if it wants the entries that differ. Otherwise the response waits for the kernel and the disk.
    pub(crate) hashes: Option<Vec<u64>>,
}

/// The response to a [`BansRequest`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BansResponse {
    entries: Vec<BanEntry>,
    hashes: Vec<u64>,
    /// The reason why the node's kernel or disk lacks the bans.
    pub(crate) failure: Option<String>,
}

impl Request for BansRequest {
    const NAME: &'static str = "bans";
    type Response = BansResponse;
}

/// A member whose digest differs.
struct Difference {
    digest: u64,
    due: Instant,
    pause: Duration,
    /// The number of exchanges in a row that have failed.
    failures: u32,
}

impl Clients {
    /// Answers another node.
    pub async fn answer(&self, request: &BansRequest) -> BansResponse {
        self.change(|ledger, now| ledger.merge(request.entries.iter().cloned(), now));
        let Some(theirs) = &request.hashes else {
            return BansResponse { failure: self.confirm().await.err(), ..BansResponse::default() };
        };
        let ledger = self.ledger();
        BansResponse {
            entries: ledger.differing(theirs, monotonic_ms()).into_iter().take(MAX_BATCH).collect(),
            hashes: ledger.hashes(),
            failure: None,
        }
    }

    pub(crate) async fn follow_members(mut self) {
        let mut changes = self.ledger.subscribe();
        let mut differences: BTreeMap<NodeId, Difference> = BTreeMap::new();
        loop {
            let own = changes.borrow_and_update().digest();
            publish(&self.digest, own);
            let (view, now) = (self.inputs.members.borrow_and_update().clone(), Instant::now());
            let digests = self.digests(&view);
            let is_in_step = digests.iter().any(|(_, digest)| *digest == own);
            let differing = digests.into_iter().filter(|(_, digest)| *digest != own);
            differences = differing
                .map(|(id, digest)| {
                    let new =
                        Difference { digest, due: now + RETRY.0, pause: RETRY.0, failures: 0 };
                    (
                        id,
                        match differences.remove(&id) {
                            Some(known) if known.digest == digest => known,
                            Some(known) => Difference {
                                due: known.due.min(new.due),
                                failures: known.failures,
                                ..new
                            },
                            None => new,
                        },
                    )
                })
                .collect();
            let mut due: Vec<_> = differences.iter_mut().filter(|(_, it)| it.due <= now).collect();
            due.sort_by_key(|(_, it)| it.due);
            let mut exchanges = Vec::new();
            for (id, it) in due.into_iter().take(MAX_EXCHANGES) {
                exchanges.extend(view.members.get(id).map(|member| self.attempt(member, it)));
            }
            fan_out(exchanges).await;
            let unreached = differences.iter().filter(|(_, it)| it.failures >= 3);
            let unreached =
                unreached.filter_map(|(id, _)| Some(view.members.get(id)?.name.clone())).collect();
            self.status.send_modify(|it| {
                it.unreached = unreached;
                it.lost.take_if(|_| is_in_step && own != 0);
            });
            sleep(COMPARE_INTERVAL).await;
            if differences.is_empty() {
                tokio::select! {
                    _ = changes.changed() => {}
                    Ok(()) = self.inputs.members.changed() => {}
                    Ok(()) = self.inputs.snapshots.changed() => {}
                }
            }
        }
    }

    /// Returns the digests of the other living members that know bans.
    fn digests(&self, view: &View) -> Vec<(NodeId, u64)> {
        let snapshot = self.inputs.snapshot();
        let others =
            snapshot.nodes.iter().filter(|(id, node)| **id != view.me && node.is_supported());
        let digests = others.filter_map(|(id, _)| {
            view.members.get(id).filter(|member| member.state.is_active())?;
            let record = view.owners.get(id)?.records.get(DIGEST_KEY);
            Some((
                *id,
                record.and_then(|it| it.first_chunk()).map_or(0, |it| u64::from_be_bytes(*it)),
            ))
        });
        digests.collect()
    }

    async fn attempt(&self, member: &Member, difference: &mut Difference) {
        let exchanged = self
            .exchange(member)
            .await
            .inspect_err(|error| tracing::debug!(error, "cannot exchange bans"));
        difference.failures = if exchanged.is_ok() { 0 } else { difference.failures + 1 };
        difference.pause = RETRY.1.min(difference.pause * 2);
        difference.due = Instant::now() + difference.pause;
    }

    async fn exchange(&self, member: &Member) -> Result<(), String> {
        for _ in 0..MAX_ROUNDS {
            let request = BansRequest { entries: Vec::new(), hashes: Some(self.ledger().hashes()) };
            let theirs = self.peers.ask(member, &request).await?;
            let received = theirs.entries.len();
            self.change(|ledger, now| ledger.merge(theirs.entries, now));
            let mut entries = self.ledger().differing(&theirs.hashes, monotonic_ms());
            let is_last = received.max(entries.len()) < MAX_BATCH;
            entries.truncate(MAX_BATCH);
            if !entries.is_empty() {
                self.peers.ask(member, &BansRequest { entries, hashes: None }).await?;
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }
}
