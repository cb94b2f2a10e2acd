//! The limit of this node's records. The member that can hold the fewest sets it, because it would miss the others.

use super::{
    Node,
    declare::DeclareError,
    repeat::{network_key, service_key},
};

impl Node {
    /// Sets the number of records of one node that this node can hold.
    #[must_use]
    pub fn with_max_records(self, most: usize) -> Self {
        Self { max_records: u32::try_from(most).unwrap_or(u32::MAX), ..self }
    }

    /// Returns the number of this node's records, without the notes of removals.
    pub fn needed_records(&self) -> usize {
        let state = &self.state;
        let services = state.services.values().filter(|service| !service.removed).count();
        let networks = state.networks.values().filter(|network| !network.removed).count();
        let tasks =
            state.tasks.len() + state.driver.endpoints.len() + self.container_records().count();
        let others = 1
            + self.address_records().count()
            + state.placements.len()
            + state.unserved.len()
            + state.overruled.len();
        others + state.slices.len() + services + networks + state.repeated.len() + tasks
    }

    /// Returns an error if a member cannot hold this node's records. Accepts a change that does not raise their number.
    pub fn check_room(&self, before: usize) -> Result<(), DeclareError> {
        let (wanted, (most, node)) = (self.needed_records(), self.room());
        if wanted <= most.max(before) {
            return Ok(());
        }
        let remedy = if most < self.max_records as usize {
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
        state.services.retain(|id, it| !it.removed || removals.contains_key(&service_key(id)));
        state.networks.retain(|name, it| !it.removed || removals.contains_key(&network_key(name)));
    }

    /// Returns the limit, and the name of the node that sets it.
    fn room(&self) -> (usize, &str) {
        let nodes = self.snapshot.nodes.values().chain(self.snapshot.away.values());
        let limits = nodes.filter_map(|node| Some((node.max_records?, node.name.as_str())));
        let (most, node) = limits.min().unwrap_or((self.max_records, &self.identity.name));
        (most as usize, node)
    }
}
