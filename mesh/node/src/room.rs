//! The limit of this node's records. The member that can hold the fewest sets it, because it would miss the others.

use super::{
    Node,
    declare::DeclareError,
    state::{network_key, service_key},
};

impl Node {
    /// Returns the number of this node's records, without the notes of removals.
    pub fn needed_records(&self) -> usize {
        let services = self.state.services.values().filter(|service| !service.removed).count();
        self.count_records(services, self.container_records().count())
    }

    /// Returns true if all records certainly fit, including the notes of removals. This visits none of them.
    fn has_ample_room(&self) -> bool {
        let state = &self.state;
        let containers = state.containers.len() + state.tasks.len();
        self.count_records(state.services.len(), containers) + state.removals.len() <= self.room().0
    }

    fn count_records(&self, services: usize, containers: usize) -> usize {
        let state = &self.state;
        let networks = state.networks.values().filter(|network| !network.removed).count();
        let tasks = state.tasks.len() + state.driver.endpoints.len() + containers;
        let others = 1
            + self.address_records().count()
            + state.placements.len()
            + state.unserved.len()
            + state.overruled.len();
        others + state.slices.len() + services + networks + state.repeated.len() + tasks
    }

    /// Returns an error if a member cannot hold this node's records. Accepts a change that does not raise their number.
    pub fn check_room(&self, before: usize) -> Result<(), DeclareError> {
        if self.has_ample_room() {
            return Ok(());
        }
        let (wanted, (most, node)) = (self.needed_records(), self.room());
        if wanted <= most.max(before) {
            return Ok(());
        }
        let remedy = if most < self.settings.record_limit() as usize {
            "upgrade that node first"
        } else {
            "apply some of the services on another node"
        };
        Err(DeclareError::TooManyRecords { wanted, most, node: node.to_owned(), remedy })
    }

    /// Returns a problem if a member cannot hold this node's records.
    pub fn lacks_room(&self) -> Option<String> {
        self.check_room(0).err().map(|error| error.to_string())
    }

    /// Drops the oldest notes of removals until all records fit. Notes against which a node still publishes a declaration
    /// go last.
    pub(crate) fn make_room(&mut self) {
        if self.has_ample_room() {
            return;
        }
        let free = self.room().0.saturating_sub(self.needed_records());
        let (me, catalog, state) = (self.identity.id, &self.catalog, &mut self.state);
        let Some(excess) = state.removals.len().checked_sub(free).filter(|excess| *excess > 0)
        else {
            return;
        };
        let services = state.services.values().filter(|service| service.removed);
        let services =
            services.map(|it| (catalog.repeats_older_service(me, it), service_key(&it.id)));
        let networks = state.networks.values().filter(|network| network.removed).map(|it| {
            (catalog.repeats_older_network(me, &it.name, it.spec_version), network_key(&it.name))
        });
        let mut notes: Vec<(bool, String)> = services.chain(networks).collect();
        notes.sort_by_key(|(is_contested, key)| (*is_contested, state.removals.get(key)));
        for (_, key) in notes.iter().take(excess) {
            state.removals.remove(key);
        }
        let removals = &state.removals;
        for (id, service) in &state.services.clone() {
            if service.removed && !removals.contains_key(&service_key(id)) {
                state.services.remove(id);
            }
        }
        state.networks.retain(|name, it| !it.removed || removals.contains_key(&network_key(name)));
    }

    /// Returns the limit, and the name of the node that sets it.
    fn room(&self) -> (usize, &str) {
        let nodes = self.snapshot.nodes.values().chain(self.snapshot.away.values());
        let limits = nodes.filter_map(|node| Some((node.max_records?, node.name.as_str())));
        let (most, node) =
            limits.min().unwrap_or((self.settings.record_limit(), &self.identity.name));
        (most as usize, node)
    }
}
