//! Updates the catalog with the records of other nodes from gossip. Only changed records are passed
//! on, because a node may have thousands of tasks and change one.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use imbl::{OrdMap, ordmap::DiffItem};
use portolan_gossip::{Owner, View};
use portolan_model::{Catalog, NodeId, Record, RecordKey};

/// The last records that were passed to the catalog, by node.
#[derive(Debug, Default)]
pub(crate) struct GossipRecords(BTreeMap<NodeId, Arc<Owner>>);

impl GossipRecords {
    /// Passes all changes to the catalog. Nothing else may write the records of other nodes.
    pub(crate) fn apply_to(&mut self, view: &View, catalog: &mut Catalog) {
        let others = || view.owners.iter().filter(|(id, _)| **id != view.me);
        let nothing = OrdMap::new();
        for (id, owner) in others() {
            let known = self.0.get(id);
            if known.is_some_and(|known| Arc::ptr_eq(known, owner)) {
                continue;
            }
            let before = known.map_or(&nothing, |known| &known.records);
            let changes = changes(*id, before, &owner.records);
            catalog.change_owner(*id, owner.visible, changes);
        }
        for id in self.0.keys().filter(|id| !view.owners.contains_key(id)) {
            catalog.remove_owner(id);
        }
        self.0 = others().map(|(id, owner)| (*id, Arc::clone(owner))).collect();
    }
}

impl GossipRecords {
    /// Returns the bytes of another node's record with the same content.
    pub(crate) fn original_bytes(&self, record: &Record) -> Option<Vec<u8>> {
        let key = record.key();
        let encoded = key.encode();
        let all = self.0.values();
        let mut all = all.filter_map(|owner| owner.records.get(encoded.as_slice()));
        let same = |bytes: &&Bytes| Record::decode(&key, bytes).is_ok_and(|it| it == *record);
        all.find(same).map(|bytes| bytes.to_vec())
    }
}

/// Returns the records that have changed. Skips records that cannot be parsed.
fn changes<'a>(
    owner: NodeId,
    before: &'a OrdMap<Bytes, Bytes>,
    after: &'a OrdMap<Bytes, Bytes>,
) -> impl Iterator<Item = (RecordKey, Option<Record>)> + 'a {
    before.diff(after).filter_map(move |item| match item {
        DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => {
            let key = parsed(owner, RecordKey::decode(key)).flatten()?;
            let record = parsed(owner, Record::decode(&key, value));
            Some((key, record))
        }
        // If the key cannot be parsed, that was logged when the record came.
        DiffItem::Remove(key, _) => Some((RecordKey::decode(key).ok().flatten()?, None)),
    })
}

fn parsed<T>(owner: NodeId, result: Result<T, portolan_model::DecodeError>) -> Option<T> {
    let passed_over = |error| {
        tracing::warn!(%owner, error = crate::agent::with_causes(&error), "ignoring a record that cannot be parsed");
    };
    result.map_err(passed_over).ok()
}

#[cfg(test)]
mod tests {
    use portolan_model::{Task, TaskState};

    use super::*;

    fn task(id: &str, state: TaskState) -> (Bytes, Bytes) {
        let record = Record::Task(Task {
            id: id.parse().unwrap(),
            service: None,
            slot: 0,
            endpoints: Vec::new(),
            state,
            weight: 1,
            docker: Vec::new(),
        });
        let value = record.encode().unwrap();
        (record.key().encode().into(), value.into())
    }

    fn view(owners: impl IntoIterator<Item = (&'static str, OrdMap<Bytes, Bytes>)>) -> View {
        let owners = owners.into_iter().map(|(name, records)| {
            let owner = Owner { boot: 1, visible: true, records };
            (NodeId::of_name(name), Arc::new(owner))
        });
        View {
            me: NodeId::of_name("me"),
            members: BTreeMap::new(),
            namesakes: BTreeMap::new(),
            owners: owners.collect(),
            synced: true,
            table_hash: 0,
            membership_hash: 0,
        }
    }

    fn tasks(catalog: &mut Catalog) -> Vec<(String, TaskState)> {
        let snapshot = catalog.snapshot(true);
        let tasks = snapshot.tasks.iter();
        tasks.map(|(id, view)| (id.to_string(), view.state)).collect()
    }

    #[test]
    fn the_catalog_has_what_the_last_view_shows_of_others() {
        let (mut records, mut catalog) =
            (GossipRecords::default(), Catalog::new(NodeId::of_name("me")));
        let t1 = task("t1", TaskState::Healthy);
        let all = OrdMap::from_iter([t1.clone(), task("t2", TaskState::Healthy)]);
        let own = OrdMap::from_iter([task("mine", TaskState::Healthy)]);
        records.apply_to(&view([("n1", all.clone()), ("me", own)]), &mut catalog);
        let healthy = |id: &str| (id.to_owned(), TaskState::Healthy);
        assert_eq!(tasks(&mut catalog), [healthy("t1"), healthy("t2")]);

        let (key, value) = task("t2", TaskState::Draining);
        let changed = all.update(key, value);
        records.apply_to(&view([("n1", changed.clone())]), &mut catalog);
        let draining = ("t2".to_owned(), TaskState::Draining);
        assert_eq!(tasks(&mut catalog), [healthy("t1"), draining.clone()]);

        records.apply_to(&view([("n1", changed.without(&t1.0))]), &mut catalog);
        assert_eq!(tasks(&mut catalog), [draining]);
        records.apply_to(&view([]), &mut catalog);
        assert_eq!(tasks(&mut catalog), []);
        assert_eq!(catalog.owners().count(), 0);
    }

    #[test]
    fn a_record_that_does_not_parse_any_more_is_gone() {
        let (mut records, mut catalog) =
            (GossipRecords::default(), Catalog::new(NodeId::of_name("me")));
        let (key, value) = task("t1", TaskState::Healthy);
        let all = OrdMap::from_iter([(key.clone(), value), task("t2", TaskState::Healthy)]);
        records.apply_to(&view([("n1", all.clone())]), &mut catalog);
        let junk = Bytes::from_static(b"\xff");
        let spoilt = all.update(key, junk.clone()).update(junk.clone(), junk);
        records.apply_to(&view([("n1", spoilt)]), &mut catalog);
        assert_eq!(tasks(&mut catalog), [("t2".to_owned(), TaskState::Healthy)]);
    }

    #[test]
    fn only_what_changed_is_read() {
        let all = (0..2_000).map(|id| task(&format!("t{id}"), TaskState::Healthy));
        let before: OrdMap<Bytes, Bytes> = all.collect();
        let (key, value) = task("t77", TaskState::Draining);
        let after = before.update(key, value);
        let changes = changes(NodeId::of_name("n1"), &before, &after);
        assert_eq!(changes.count(), 1);
    }
}
