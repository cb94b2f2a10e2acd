//! Repeated declarations: declarations of other nodes that this node publishes too, because its
//! tasks use them.
//!
//! A repeated declaration does not take a port, name or subnet from the declarations of their
//! owners (`mesh/model/src/catalog`). It ends when nothing on this node uses it any more.

use portolan_docker::is_of_swarm;
use portolan_model::{Network, NetworkName, Record, RecordKey, Service, ServiceId};

use super::{
    Node,
    state::{LocalState, Repeated},
};

/// The time for which an unused declaration is still repeated, in milliseconds. A task may be about
/// to be replaced.
pub(crate) const KEEP_UNUSED_MS: u64 = 10 * 60 * 1000;

/// Returns the key of a service in the maps that contain services and networks.
pub(crate) fn service_key(id: &ServiceId) -> String {
    format!("service {id}")
}

/// Returns the key of a network in the same maps.
pub(crate) fn network_key(name: &NetworkName) -> String {
    format!("network {name}")
}

/// Decodes the repeated services from their original bytes. An older version has stored only the
/// fields that it knew. A copy without the others could replace the declaration on every node,
/// because both have the same version.
pub(crate) fn decode_again(state: &mut LocalState) {
    let original = |stored: &Service| {
        let came = &state.repeated.get(&service_key(&stored.id))?.came;
        match Record::decode(&RecordKey::Service(stored.id.clone()), came) {
            Ok(Record::Service(service)) if service.version() == stored.version() => Some(service),
            _ => None,
        }
    };
    let originals: Vec<Service> = state.services.values().filter_map(original).collect();
    for service in originals {
        state.services.insert(service.id.clone(), service);
    }
}

impl Node {
    /// Stores the original bytes of the repeated declarations. `find` returns the bytes of another
    /// node's record with the same content.
    pub fn store_original_bytes(&mut self, find: impl Fn(&Record) -> Option<Vec<u8>>) {
        for record in self.repeated_records() {
            if self.original_bytes(&record).is_none()
                && let Some(repeated) = self.state.repeated.get_mut(&key_of(&record))
            {
                repeated.came = find(&record).unwrap_or_default();
            }
        }
    }

    /// Returns the original bytes of a repeated declaration, or `None` for all other records.
    pub fn original_bytes(&self, record: &Record) -> Option<&[u8]> {
        let came = &self.state.repeated.get(&key_of(record))?.came;
        let same = Record::decode(&record.key(), came).is_ok_and(|came| came == *record);
        same.then_some(came)
    }

    /// Returns the records that mark the repeated declarations.
    pub(crate) fn repeats(&self) -> impl Iterator<Item = Record> + use<> {
        let records = self.repeated_records().into_iter();
        records.map(|record| Record::Repeat(record.key()))
    }

    fn repeated_records(&self) -> Vec<Record> {
        let (state, repeated) = (&self.state, &self.state.repeated);
        let services =
            state.services.values().filter(|it| repeated.contains_key(&service_key(&it.id)));
        let networks =
            state.networks.values().filter(|it| repeated.contains_key(&network_key(&it.name)));
        let services = services.cloned().map(Record::Service);
        services.chain(networks.cloned().map(Record::Network)).collect()
    }

    /// Returns false if a declaration is only repeated and no longer needed.
    pub(crate) fn keeps(&mut self, key: &str, used: bool, now_ms: u64) -> bool {
        let swarm = self.state.repeated.get(key).and_then(|it| it.swarm.as_deref());
        let left = swarm.is_some_and(|swarm| self.has_left(swarm));
        let Some(repeated) = self.state.repeated.get_mut(key) else {
            return true;
        };
        if used {
            repeated.unused_since_ms = None;
            return true;
        }
        let since = *repeated.unused_since_ms.get_or_insert(now_ms);
        let keeps = !left && now_ms < since + KEEP_UNUSED_MS;
        if !keeps {
            self.state.repeated.remove(key);
        }
        keeps
    }

    /// Updates whether this node only repeats the declaration of a service. Docker's services are
    /// declared by the engines that list them. An operator's services are declared by the node that
    /// ran the command.
    pub(crate) fn publish_copy_of_service(&mut self, service: &Service) {
        let key = service_key(&service.id);
        let known = self.state.services.get(&service.id);
        let of_operator =
            known.is_some_and(Service::is_operators) && !self.state.repeated.contains_key(&key);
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
        self.state.removals.remove(key);
        self.state.repeated.remove(key);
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
