//! Gives the only signer its ledger back after it has lost its state. It believes what most restricted workers send it alike.

use std::collections::{BTreeMap, BTreeSet};

use portolan_model::NodeId;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use crate::ledger::Delta;

/// The most entries that one worker can make this node remember. A full ledger has fewer.
const MAX_ENTRIES: usize = 100_000;

/// The hashes of the entries that each worker has sent.
#[derive(Debug, Default)]
pub(crate) struct Witnesses(BTreeMap<NodeId, BTreeSet<[u8; 32]>>);

impl Witnesses {
    /// Notes what a worker has sent. Returns the entries that more than half of all `workers` have sent by now.
    pub(crate) fn hear(&mut self, worker: NodeId, mut delta: Delta, workers: usize) -> Delta {
        // The time that a ban has left differs with each message.
        delta.entries.retain(|it| {
            2 * self.count(worker, &(it.id, &it.ban, it.stamp, it.left_ms.is_some())) > workers
        });
        delta.settings.retain(|it| 2 * self.count(worker, it) > workers);
        delta.ended.retain(|it| 2 * self.count(worker, it) > workers);
        delta
    }

    fn count(&mut self, worker: NodeId, entry: &impl Serialize) -> usize {
        let hash: [u8; 32] = Sha256::digest(serde_json::to_vec(entry).unwrap_or_default()).into();
        let own = self.0.entry(worker).or_default();
        if own.len() < MAX_ENTRIES {
            own.insert(hash);
        }
        self.0.values().filter(|it| it.contains(&hash)).count()
    }
}
