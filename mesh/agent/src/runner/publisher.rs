//! Gives gossip this node's records, and the digests by which components compare their own state with other nodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use portolan_gossip::Gossip;
use portolan_model::{Record, RecordKey, with_causes};
use portolan_node::Node;

use super::Runner;

/// The node's records as gossip has them. Each is encoded once, when it changes.
pub(super) struct Publisher {
    gossip: Gossip,
    encoded: BTreeMap<Bytes, Bytes>,
    /// The reasons why some records cannot be encoded.
    failures: BTreeMap<RecordKey, String>,
    digests: BTreeMap<Bytes, Bytes>,
    /// True if gossip lacks some of the above.
    is_due: bool,
    problems: Vec<String>,
}

impl Publisher {
    pub(super) const fn new(gossip: Gossip) -> Self {
        Self {
            gossip,
            encoded: BTreeMap::new(),
            failures: BTreeMap::new(),
            digests: BTreeMap::new(),
            is_due: true,
            problems: Vec::new(),
        }
    }

    /// Returns the reasons why some records are not published.
    pub(super) fn problems(&self) -> &[String] {
        &self.problems
    }

    fn set(&mut self, node: &Node, key: RecordKey, record: Option<&Record>) {
        let encoded_key = Bytes::from(key.encode());
        let value = record.map(|record| match node.original_bytes(record) {
            Some(bytes) => Ok(bytes.to_vec()),
            None => record.encode(),
        });

        self.is_due |= self.failures.remove(&key).is_some();
        match value {
            Some(Ok(value)) => {
                let value = Bytes::from(value);
                self.is_due |= self.encoded.insert(encoded_key, value.clone()) != Some(value);
            }
            Some(Err(error)) => {
                self.encoded.remove(&encoded_key);
                self.failures.insert(key, with_causes(&error));
                self.is_due = true;
            }
            None => self.is_due |= self.encoded.remove(&encoded_key).is_some(),
        }
    }

    fn send(&mut self, digests: BTreeMap<Bytes, Bytes>) {
        if !std::mem::take(&mut self.is_due) && self.digests == digests {
            return;
        }
        let mut all = self.encoded.clone();
        all.extend(digests.clone());
        self.digests = digests;

        let mut problems: Vec<String> = self.failures.values().cloned().collect();
        problems.extend(self.gossip.set_records(all).err().map(|error| with_causes(&error)));
        if problems != self.problems {
            if problems.is_empty() {
                tracing::info!("all of this node's records are published again");
            } else {
                tracing::error!(?problems, "cannot publish some of this node's records");
            }
        }
        self.problems = problems;
    }
}

impl Runner {
    /// Publishes the changed records of a step.
    pub(super) fn publish(&mut self, mut records: BTreeMap<RecordKey, Option<Record>>) {
        self.first_contact.hold_back(&mut records);
        for (key, record) in records {
            self.publisher.set(&self.node, key, record.as_ref());
        }

        // Before gossip's first exchange, the node must not replace what the others still have of it.
        if self.node.is_synced() {
            self.prepare_first_contact();
            self.publisher.send(self.wires.observers.digests());
        }
    }
}
