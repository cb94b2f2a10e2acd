//! The networks of a Docker engine as declarations of this node. They follow the engine's latest state.

use std::sync::Arc;

use portolan_docker::{DesiredDriverNetwork, DesiredState, is_of_swarm, is_same_state, next_state};
use portolan_model::{Network, NetworkName, NetworkView, Standing, claims};

use super::{
    Node,
    declare::DeclareError,
    docker::{declarer, is_nameless, is_of_new_swarm, version},
    state::network_key,
};

impl Node {
    /// Declares the engine's networks. `swarm` is the engine's id in its Swarm.
    pub(crate) fn declare_networks(
        &mut self,
        wanted: &DesiredState,
        swarm: Option<&str>,
        now_ms: u64,
    ) {
        for network in &wanted.networks {
            let declared = self.declare_network(network, now_ms);
            self.note(declared, None);
            let by = declarer(network.origin, swarm);
            let marks = &mut self.state.docker.networks;
            marks.insert(network.name.clone(), by);
        }
        for name in &wanted.labelled_networks {
            let declared = self.declare_labelled_network(name, now_ms);
            self.note(declared, None);
        }
    }

    fn declare_network(
        &mut self,
        wanted: &DesiredDriverNetwork,
        now_ms: u64,
    ) -> Result<(), DeclareError> {
        let snapshot = Arc::clone(&self.snapshot);
        let name = &wanted.name;
        let view = snapshot.networks.get(name);
        let present = view.map(|view| &view.network);
        let present = present.filter(|network| network.spec_version > 0);
        let removed = snapshot.removed_networks.get(name);
        let outdated = present.or(removed).filter(|known| {
            let known = (known.spec_version, known.created_ms);
            let others = view.is_some_and(|view| self.others_declare(&view.declared_by));
            !others && is_of_new_swarm(known, (wanted.spec_version, wanted.created_ms))
        });
        let version = version(
            wanted.spec_version,
            present.map(|network| network.spec_version),
            removed.map(|network| network.spec_version),
            wanted.origin,
        );

        // Docker cannot change a network, so this version cannot collide with a later one of
        // Docker's.
        let next = outdated.map(|known| next_state(known.spec_version));
        let Some(version) = next.or(version) else {
            return Ok(());
        };

        let same = present.filter(|present| is_same_state(present.spec_version, version));
        let subnet = match (wanted.subnet, same) {
            (Some(subnet), _) => subnet,
            (None, Some(present)) => present.subnet,
            (None, None) => claims::subnet(&snapshot, name)?,
        };
        self.check_subnet(name, subnet, same.is_none())?;
        let mut network = Network {
            name: name.clone(),
            vni: wanted.vni.unwrap_or_else(|| {
                same.map_or_else(|| claims::vni(&snapshot, name), |present| present.vni)
            }),
            subnet,
            internal: wanted.internal,
            encrypted: wanted.encrypted,
            spec_version: version,
            created_ms: same
                .map_or(wanted.created_ms, |present| present.created_ms.min(wanted.created_ms)),
            removed: false,
            stack: None,
            own_range: Some(match same.and_then(|present| present.own_range) {
                Some(range) => range,
                None => claims::own_range(&snapshot, name, subnet)?,
            }),
        };

        if let Some(present) = present
            && **present != network
            && present.spec_version == version
        {
            if self.another_decides(wanted.origin, view.map(|view| &view.declared_by)) {
                network = (**present).clone();
            } else {
                network.spec_version += 1;
            }
        }

        self.declare_here(&network_key(name));
        self.state.networks.insert(name.clone(), network);
        // The next declaration must avoid this subnet.
        self.rebuild(now_ms);
        Ok(())
    }

    /// Declares a network that only labels name, unless it exists. Its version is low, so that every declaration by an
    /// operator or by Docker replaces it.
    fn declare_labelled_network(
        &mut self,
        name: &NetworkName,
        now_ms: u64,
    ) -> Result<(), DeclareError> {
        let snapshot = Arc::clone(&self.snapshot);
        let view = snapshot.networks.get(name);
        // Another network may have taken its subnet before the nodes heard of each other.
        let collides = view.is_some_and(|view| {
            let mine = self.state.docker.networks.get(name) == Some(&None);
            mine && !view.problems.is_empty() && !self.others_declare(&view.declared_by)
        });
        if view.is_some_and(NetworkView::is_declared) && !collides {
            return Ok(());
        }

        let known = view.map(|view| &view.network);
        let network = match known.filter(|_| !collides) {
            // The node that declared it has left.
            Some(known) => Network::clone(known),
            None => Network {
                name: name.clone(),
                vni: claims::vni(&snapshot, name),
                subnet: claims::subnet(&snapshot, name)?,
                internal: false,
                encrypted: false,
                spec_version: known
                    .or(snapshot.removed_networks.get(name))
                    .map_or(1, |known| known.spec_version + 1),
                created_ms: known.map_or(now_ms, |known| known.created_ms),
                removed: false,
                stack: None,
                own_range: None,
            },
        };

        self.declare_here(&network_key(name));
        self.state.docker.networks.insert(name.clone(), None);
        self.state.networks.insert(name.clone(), network);
        // The next declaration must avoid this subnet, and services get a VIP in it.
        self.rebuild(now_ms);
        Ok(())
    }

    /// Removes the networks that this engine declared and does not declare any more. A network that is in use stays.
    pub(crate) fn withdraw_networks(
        &mut self,
        wanted: &DesiredState,
        swarm: Option<&str>,
        now_ms: u64,
    ) {
        let snapshot = Arc::clone(&self.snapshot);
        for (name, by) in self.state.docker.networks.clone() {
            if wanted.networks.iter().any(|w| w.name == name)
                || wanted.labelled_networks.contains(&name)
            {
                continue;
            }
            let Some(view) = snapshot.networks.get(&name) else {
                self.state.docker.networks.remove(&name);
                continue;
            };

            let used = self.uses_network(&name);
            let over = match &by {
                Some(by) if Some(by.as_str()) == swarm => wanted.knows_swarm,
                Some(_) if is_nameless(swarm) => false,
                Some(_) => {
                    self.state.docker.networks.remove(&name);
                    self.leave_to_others(network_key(&name), by);
                    continue;
                }
                None => true,
            };
            if over && !used {
                self.state.docker.networks.remove(&name);
                // An operator or a Swarm may have declared the network of a label since then.
                let by_engine =
                    view.network.own_range.is_some() && !is_of_swarm(view.network.spec_version);
                if by.is_none() && !by_engine {
                    self.leave_to_others(network_key(&name), None);
                } else {
                    self.remove_network(&view.network, now_ms);
                }
            }
        }
    }

    fn uses_network(&self, name: &NetworkName) -> bool {
        let mut services = self.snapshot.services.values();
        let mut tasks = self.snapshot.tasks.values().filter(|view| view.standing != Standing::Lost);
        services.any(|view| view.service.networks.iter().any(|n| n.name == *name))
            || tasks.any(|view| view.endpoint(name.as_str()).is_some())
    }
}
