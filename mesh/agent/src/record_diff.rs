//! Compares the records of two nodes.

use std::collections::BTreeMap;

use portolan_gossip::View;
use portolan_model::RecordKey;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The records of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    pub hash: u64,
    /// The hash of each record. It is empty if the question contained the same overall hash.
    pub records: BTreeMap<String, String>,
}

/// Returns the records of this node, without their hashes if the other node has the same.
pub(crate) fn table(view: &View, other: u64) -> Table {
    let hash = view.table_hash;
    Table { hash, records: if hash == other { BTreeMap::new() } else { records(view) } }
}

/// Returns the names of the records that differ.
pub(crate) fn differing(view: &View, theirs: &BTreeMap<String, String>) -> Vec<String> {
    let ours = records(view);
    let names = ours.keys().chain(theirs.keys().filter(|name| !ours.contains_key(*name)));
    names.filter(|name| ours.get(*name) != theirs.get(*name)).cloned().collect()
}

/// Returns the hash of each visible record.
fn records(view: &View) -> BTreeMap<String, String> {
    let owners = view.owners.iter().filter(|(_, owner)| owner.visible);
    let records = owners.flat_map(|(id, owner)| {
        let member = view.members.get(id);
        let node = member.map_or_else(|| id.to_string(), |member| member.name.clone());
        owner.records.iter().map(move |(key, value)| {
            let hash = Sha256::digest(value);
            let hash: String = hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
            (format!("{} of {node}", name(key)), hash)
        })
    });
    records.collect()
}

fn name(key: &[u8]) -> String {
    match RecordKey::decode(key) {
        Ok(Some(key)) => key_name(&key),
        Ok(None) | Err(_) => format!("record {}", key.escape_ascii()),
    }
}

fn key_name(key: &RecordKey) -> String {
    match key {
        RecordKey::Node => "state".to_owned(),
        RecordKey::Network(name) => format!("network {name}"),
        RecordKey::NodeSlices(name) => format!("slices of network {name}"),
        RecordKey::Service(id) => format!("service {id}"),
        RecordKey::Task(id) => format!("task {id}"),
        RecordKey::Container(id) => format!("container {id}"),
        RecordKey::Ended(id) => format!("end of task {id}"),
        RecordKey::Floating(ip) => format!("address {ip}"),
        RecordKey::Unserved(id) => format!("unserved service {id}"),
        RecordKey::Placement(node) => format!("zone of node {node}"),
        RecordKey::Overruled(_, range) => format!("lost claim of {range}"),
        RecordKey::Repeat(key) => format!("repeated {}", key_name(key)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use portolan_gossip::Owner;
    use portolan_model::NodeId;

    use super::*;

    fn view(hash: u64, records: &[(&'static str, &'static str)]) -> View {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        let records = records.iter().map(|(key, value)| (bytes(key), bytes(value))).collect();
        let owner = Owner { boot: 1, visible: true, complete: true, position: 1, records };
        View {
            departed: [].into(),
            me: NodeId::of_name("n1"),
            members: BTreeMap::new(),
            namesakes: BTreeMap::new(),
            owners: [(NodeId::of_name("n2"), Arc::new(owner))].into(),
            admitted: portolan_gossip::Admitted::default(),
            synced: true,
            table_hash: hash,
            membership_hash: 0,
        }
    }

    #[test]
    fn only_records_that_differ_are_named() {
        let here = view(1, &[("sweb", "a"), ("tt1", "a"), ("n", "a")]);
        let there = view(2, &[("sweb", "b"), ("tt2", "a"), ("n", "a")]);
        assert!(table(&there, 2).records.is_empty());
        let differing = differing(&here, &table(&there, 1).records);
        let names: Vec<_> = differing.iter().filter_map(|name| name.split_once(" of ")).collect();
        let names: Vec<_> = names.into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["service web", "task t1", "task t2"]);
    }
}
