//! The subnets of networks: the ingress network's first one, and changes of those in use.

use ipnetwork::Ipv4Network;
use portolan_model::{Network, NetworkName, Record, claims};

use super::{
    Node,
    declare::{DeclareError, next_version},
};

/// An addition to the times of a declaration and of claims that makes them lose against all others, in milliseconds.
const YIELDS: u64 = 1 << 52;

impl Node {
    /// Declares the ingress network if no node has. If several nodes do so at once, the oldest
    /// declaration counts.
    pub(crate) fn declare_ingress(&mut self, now_ms: u64) {
        let name = NetworkName::ingress();
        let view = self.snapshot.networks.get(&name);
        if view.is_some_and(|view| !view.declared_by.is_empty()) {
            return;
        }
        let built_in = claims::ingress_network();
        let claims = self.snapshot.claimed.get(&name).into_iter().flatten();
        let since = claims.map(|(_, slice)| slice.claimed_ms).min();
        let (subnet, created_ms) = if let Some(since) = since {
            // Earlier versions used this subnet without a declaration. A declaration that is still
            // on its way is older and wins.
            (built_in.subnet, since + 1)
        } else {
            let given = self.settings.ingress_subnet;
            let chosen = given.or_else(|| claims::subnet(&self.snapshot, &name).ok());
            (chosen.unwrap_or(built_in.subnet), now_ms)
        };
        let ingress = Network { subnet, created_ms, spec_version: 1, ..built_in };
        self.state.networks.insert(name, ingress);
        self.rebuild(now_ms);
    }

    /// Lowers the rank of the ingress network and its slices while this node is alone and has no tasks. Otherwise their age
    /// would renumber the cluster that the node joins later.
    pub(crate) fn yield_ingress_while_alone(&mut self) {
        if !self.is_alone_and_empty() {
            return;
        }
        let name = NetworkName::ingress();
        if let Some(network) = self.state.networks.get_mut(&name) {
            (network.spec_version, network.created_ms) = (1, network.created_ms | YIELDS);
        }
        for slice in self.state.slices.get_mut(&name).into_iter().flat_map(|held| &mut held.slices)
        {
            slice.claimed_ms |= YIELDS;
        }
    }

    /// Gives those that have survived their normal rank, once the node has company or tasks.
    pub(crate) fn hold_ingress(&mut self, now_ms: u64) {
        if self.is_alone_and_empty() {
            return self.yield_ingress_while_alone();
        }
        let name = NetworkName::ingress();
        let slices = self.state.slices.get_mut(&name).into_iter().flat_map(|held| &mut held.slices);
        let declared = self.state.networks.get_mut(&name).map(|network| &mut network.created_ms);
        for since in slices
            .map(|slice| &mut slice.claimed_ms)
            .chain(declared)
            .filter(|since| **since >= YIELDS)
        {
            *since = now_ms;
        }
    }

    fn is_alone_and_empty(&self) -> bool {
        let state = &self.state;
        state.tasks.is_empty()
            && state.missing.is_empty()
            && state.nodes.iter().all(|name| *name == self.identity.name)
            && self.catalog.owners().all(|node| *node == self.identity.id)
    }

    /// Gives a network another subnet. Chooses one if none is given. All nodes claim new slices in
    /// it, and all tasks get new addresses. Returns the subnet.
    pub fn move_network(
        &mut self,
        name: &str,
        subnet: Option<Ipv4Network>,
        now_ms: u64,
    ) -> Result<Ipv4Network, DeclareError> {
        self.needs_signer("moving a network")?;
        let mut networks = self.snapshot.networks.values();
        let view = networks.find(|view| view.network.name.as_str() == name);
        let view = view.ok_or_else(|| DeclareError::NoNetwork(name.to_owned()))?;
        let mut network = Network::clone(&view.network);
        let subnet = match subnet {
            Some(subnet) => subnet,
            None => claims::subnet(&self.snapshot, &network.name)?,
        };
        if subnet == network.subnet {
            return Ok(subnet);
        }
        self.check_move(&network, subnet)?;
        network.subnet = subnet;
        network.spec_version = next_version(network.spec_version, now_ms);
        Record::Network(network.clone()).encode()?;
        self.state.networks.insert(network.name.clone(), network);
        Ok(subnet)
    }

    /// Returns an error if a network cannot change to a subnet.
    pub(crate) fn check_move(
        &self,
        present: &Network,
        subnet: Ipv4Network,
    ) -> Result<(), DeclareError> {
        if present.own_range.is_some() {
            return Err(DeclareError::SubnetOfDocker {
                name: present.name.to_string(),
                present: present.subnet.to_string(),
            });
        }
        self.check_subnet(&present.name, subnet, true)
    }
}
