//! Repeated declarations: declarations of other nodes that this node publishes too, because its
//! tasks use them.
//!
//! A repeated declaration does not take a port, name or subnet from the declarations of their
//! owners (`mesh/model/src/catalog`). It ends when nothing on this node uses it any more.

use std::sync::Arc;

use portolan_docker::is_of_swarm;
use portolan_model::{Network, NetworkName, Record, RecordKey, Service};

use super::{
    Node,
    changes::Pass,
    state::{LocalState, Repeated, network_key, service_key},
};

/// The time for which an unused declaration is still repeated, in milliseconds. A task may be about
/// to be replaced.
pub(crate) const KEEP_UNUSED_MS: u64 = 10 * 60 * 1000;

/// Decodes the repeated services from their original bytes. An older version has stored only the
/// fields that it knew. A copy without the others could replace the declaration on every node,
/// because both have the same version.
pub(crate) fn decode_again(state: &mut LocalState) {
    let original = |stored: &Arc<Service>| {
        let came = &state.repeated.get(&service_key(&stored.id))?.came;
        match Record::decode(&RecordKey::Service(stored.id.clone()), came) {
            Ok(Record::Service(service)) if service.version() == stored.version() => Some(service),
            _ => None,
        }
    };
    let originals: Vec<Service> = state.services.values().filter_map(original).collect();
    for service in originals {
        state.services.insert(service.id.clone(), Arc::new(service));
    }
}

impl Node {
    /// Stores the original bytes of the repeated declarations. `find` returns the bytes of another
    /// node's record with the same content.
    pub(crate) fn store_original_bytes(&mut self, find: impl Fn(&Record) -> Option<Vec<u8>>) {
        let changed = self.take_changes(Pass::OriginalBytes);
        let state = &self.state;
        let services = (changed.iter())
            .filter(|id| state.repeated.contains_key(&service_key(id)))
            .filter_map(|id| Some(Record::Service(Service::clone(state.services.get(id)?))));
        let networks = (state.networks.values())
            .filter(|network| state.repeated.contains_key(&network_key(&network.name)))
            .map(|network| Record::Network(network.clone()));
        let lacking: Vec<Record> = services
            .chain(networks)
            .filter(|record| self.original_bytes(record).is_none())
            .collect();

        for record in lacking {
            let found = find(&record);
            if let Some(repeated) = self.state.repeated.get_mut(&key_of(&record)) {
                repeated.came = found.clone().unwrap_or_default();
            }
            match (found, record) {
                (Some(_), record) => self.own_records.publish_again(record),
                (None, Record::Service(service)) => self.revisit(Pass::OriginalBytes, service.id),
                (None, _) => {}
            }
        }
    }

    /// Returns the original bytes of a repeated declaration, or `None` for all other records.
    pub fn original_bytes(&self, record: &Record) -> Option<&[u8]> {
        let came = &self.state.repeated.get(&key_of(record))?.came;
        let same = Record::decode(&record.key(), came).is_ok_and(|came| came == *record);
        same.then_some(came)
    }

    /// Returns false if a declaration is only repeated and no longer needed.
    pub(crate) fn keeps(&mut self, key: &str, used: bool, now_ms: u64) -> bool {
        let Some(repeated) = self.state.repeated.get(key) else {
            return true;
        };
        let has_left = repeated.swarm.as_deref().is_some_and(|swarm| self.has_left(swarm));
        let unused_since_ms = (!used).then(|| repeated.unused_since_ms.unwrap_or(now_ms));
        let keeps =
            unused_since_ms.is_none_or(|since| !has_left && now_ms < since + KEEP_UNUSED_MS);

        if !keeps {
            self.state.repeated.remove(key);
        } else if repeated.unused_since_ms != unused_since_ms {
            let repeated = Repeated { unused_since_ms, ..repeated.clone() };
            self.state.repeated.insert(key.to_owned(), repeated);
        }
        keeps
    }

    /// Updates whether this node only repeats the declaration of a service. Docker's services are
    /// declared by the engines that list them. An operator's services are declared by the node that
    /// ran the command.
    pub(crate) fn publish_copy_of_service(&mut self, service: &Service) {
        let key = service_key(&service.id);
        let known = self.state.services.get(&service.id);
        let of_operator = known.is_some_and(|known| known.is_operators())
            && !self.state.repeated.contains_key(&key);
        let own = self.state.docker.services.contains_key(&service.id) || of_operator;
        let own = own && !self.snapshot.is_restricted_worker();
        self.publish_copy(key, own || service.removed, service.spec_version);
    }

    /// Does the same for a network. Every node declares the built-in network.
    pub(crate) fn publish_copy_of_network(&mut self, network: &Network) {
        let key = network_key(&network.name);
        let known = self.state.networks.get(&network.name);
        let of_operator = known.is_some_and(|known| !is_of_swarm(known.spec_version))
            && !self.state.repeated.contains_key(&key);
        let own = self.state.docker.networks.contains_key(&network.name) || of_operator;
        let own =
            own && !self.snapshot.is_restricted_worker() || network.name == NetworkName::ingress();
        self.publish_copy(key, own || network.removed, network.spec_version);
    }

    fn publish_copy(&mut self, key: String, own: bool, version: u64) {
        if own {
            self.state.repeated.remove(&key);
        } else if !self.state.repeated.contains_key(&key) {
            let swarm = self.swarm().filter(|_| is_of_swarm(version));
            let repeated = Repeated { swarm: swarm.map(str::to_owned), ..Repeated::default() };
            self.state.repeated.insert(key, repeated);
        }
    }

    /// Notes that this node itself declares or removes an object from now on.
    pub(crate) fn declare_here(&mut self, key: &str) {
        // Even the removal of a missing key would end the sharing with the state's clones.
        if self.state.removals.contains_key(key) || self.state.repeated.contains_key(key) {
            self.state.removals.remove(key);
            self.state.repeated.remove(key);
        }
    }

    /// Leaves the declaration of an object to other nodes, because this node has left the Swarm for
    /// which it declared it.
    pub(crate) fn leave_to_others(&mut self, key: String, swarm: Option<String>) {
        let repeated = Repeated { swarm, ..Repeated::default() };
        self.state.repeated.insert(key, repeated);
    }

    /// Returns the identity of this node's engine in its Swarm, or `None` if it is not known to be
    /// in one.
    fn swarm(&self) -> Option<&str> {
        let engine = &self.docker.as_ref()?.observed.engine;
        Some(engine.swarm.as_ref()?.node_id.as_str())
    }

    /// Returns true if this node's engine no longer has the given identity in a Swarm. A locked
    /// engine does not report its identity, so this is false for it.
    fn has_left(&self, swarm: &str) -> bool {
        self.docker.is_some() && self.swarm().is_none_or(|now| !now.is_empty() && now != swarm)
    }
}

fn key_of(record: &Record) -> String {
    match record.key() {
        RecordKey::Service(id) => service_key(&id),
        RecordKey::Network(name) => network_key(&name),
        _ => String::new(),
    }
}
