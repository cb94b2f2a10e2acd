//! The records that the node publishes. The catalog and gossip get only those that have changed.

use std::{collections::BTreeMap, sync::Arc};

use portolan_model::{Capability, NodeSlices, NodeState, Record, RecordKey, Service, Task};

use super::{
    Node,
    changes::Pass,
    state::{network_key, service_key},
};

/// Records by key. `None` marks a withdrawn one.
type Changes = BTreeMap<RecordKey, Option<Record>>;

/// The records that the catalog has from this node, apart from those of services, which have a cursor.
#[derive(Debug, Clone, Default)]
pub(crate) struct OwnRecords {
    /// The result of [`Node::local_records`].
    local: BTreeMap<RecordKey, Record>,
    unserved: Arc<Vec<Service>>,
    /// The changes of all records since the last step.
    unpublished: Changes,
}

impl OwnRecords {
    pub(crate) fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.unpublished)
    }

    /// Makes the next step return a record, although it has not changed.
    pub(crate) fn publish_again(&mut self, record: Record) {
        self.unpublished.insert(record.key(), Some(record));
    }

    /// Returns true if the catalog has this record of a task.
    pub(crate) fn has_task(&self, task: &Task) -> bool {
        let known = self.local.get(&RecordKey::Task(task.id.clone()));
        matches!(known, Some(Record::Task(known)) if known == task)
    }

    fn set_local(&mut self, records: Vec<Record>) -> Changes {
        let records = records.into_iter().map(|record| (record.key(), record));
        let mut before = std::mem::replace(&mut self.local, records.collect());

        let mut changes = Changes::new();
        for (key, record) in &self.local {
            if before.remove(key).as_ref() != Some(record) {
                changes.insert(key.clone(), Some(record.clone()));
            }
        }
        changes.extend(before.into_keys().map(|key| (key, None)));
        changes
    }

    fn set_unserved(&mut self, services: &Arc<Vec<Service>>) -> Changes {
        let before = std::mem::replace(&mut self.unserved, Arc::clone(services));
        if before == *services {
            return Changes::new();
        }

        let key = |service: &Service| RecordKey::Unserved(service.id.clone());
        let mut changes: Changes = before.iter().map(|service| (key(service), None)).collect();
        for service in services.iter() {
            changes.insert(key(service), Some(Record::Unserved(service.clone())));
        }
        changes
    }
}

impl Node {
    /// Gives the catalog the records that have changed, and keeps them for the next step.
    pub(crate) fn update_own_records(&mut self, now_ms: u64) {
        let local = self.local_records(now_ms);
        let mut changes = self.own_records.set_local(local);
        changes.extend(self.own_records.set_unserved(&self.state.unserved));

        let mut services = Vec::new();
        for id in self.take_changes(Pass::Records) {
            let service = self.state.services.get(&id);
            let key = RecordKey::Service(id.clone());
            let mark = service.and_then(|service| self.repetition_mark(service));
            changes.insert(RecordKey::Repeat(Box::new(key.clone())), mark);

            let record = service.map(|service| Record::Service(Service::clone(service)));
            self.own_records.unpublished.insert(key, record);
            services.push((id, service.cloned()));
        }

        self.catalog.change_own_services(services);
        self.catalog.change_owner(self.identity.id, true, changes.clone());
        self.own_records.unpublished.extend(changes);
    }

    /// Returns all records that this node publishes.
    pub(crate) fn records(&self, now_ms: u64) -> Vec<Record> {
        let mut records = self.local_records(now_ms);
        records.extend(self.state.unserved.iter().cloned().map(Record::Unserved));
        for service in self.state.services.values() {
            records.push(Record::Service(Service::clone(service)));
            records.extend(self.repetition_mark(service));
        }
        records
    }

    /// Returns the record that says that this node only repeats a service.
    fn repetition_mark(&self, service: &Service) -> Option<Record> {
        let is_repeated = self.state.repeated.contains_key(&service_key(&service.id));
        is_repeated.then(|| Record::Repeat(RecordKey::Service(service.id.clone())))
    }

    /// Returns the records whose number does not grow with the cluster's services.
    fn local_records(&self, now_ms: u64) -> Vec<Record> {
        let state = &self.state;
        let mut records = vec![self.node_record()];

        for (network, held) in &state.slices {
            let slices = NodeSlices { network: network.clone(), slices: held.slices.clone() };
            records.push(Record::NodeSlices(slices));
        }
        for (name, network) in &state.networks {
            records.push(Record::Network(network.clone()));
            if state.repeated.contains_key(&network_key(name)) {
                records.push(Record::Repeat(RecordKey::Network(name.clone())));
            }
        }

        records.extend(self.address_records());
        records.extend(state.placements.iter().cloned().map(Record::Placement));
        records.extend(self.container_records().map(Record::Container));
        records.extend(self.ended.iter().cloned().map(Record::Ended));
        let overruled = state.overruled.iter();
        records.extend(overruled.map(|(node, range)| Record::Overruled(*node, *range)));

        let tasks: Vec<Task> = (state.tasks.values())
            .filter(|task| !self.drained(task, now_ms) && self.why_barred(task).is_none())
            .map(|task| self.task_record(task))
            .collect();
        let joined = self.driver_records(&tasks);
        records.extend(tasks.into_iter().chain(joined).map(Record::Task));
        records
    }

    fn node_record(&self) -> Record {
        let state = match (self.membership.is_leaving, self.state.draining_since_ms) {
            (true, _) => NodeState::Leaving,
            (false, Some(_)) => NodeState::Draining,
            (false, None) => NodeState::Up,
        };

        // Floating addresses are left out, so that their moves change no node's record.
        let mut addresses = self.observed.addresses.clone();
        addresses.retain(|own| self.snapshot.floating().all(|(ip, ..)| ip != own.ip()));
        addresses.truncate(portolan_model::Node::MAX_ADDRESSES);
        let unserved = self.observed.unserved.iter().take(portolan_model::Node::MAX_UNSERVED);

        Record::of_node(portolan_model::Node {
            name: self.identity.name.clone(),
            underlay: self.identity.underlay,
            state,
            version: self.identity.version.clone(),
            fast_path: self.observed.fast_path,
            ipv6: self.observed.ipv6,
            ranges: self.observed.ranges.clone(),
            peers: self.settings.used_ranges.clone(),
            max_records: Some(self.settings.record_limit()),
            unserved: unserved.copied().collect(),
            local: self.settings.local_address,
            encryption: Some(self.encryption_record()),
            zone: self.settings.zone.clone(),
            capabilities: Some(Capability::own()),
            boot: self.settings.boot,
            addresses,
            is_cordoned: self.state.is_cordoned,
            ingress_calls: self.settings.ingress_calls,
        })
    }
}
