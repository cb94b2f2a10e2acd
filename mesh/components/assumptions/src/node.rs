//! Compares the node's firewall rules, bridges and cgroups with the engine's description of its containers.
//!
//! Only positive evidence counts. A missing rule or bridge is normal after a flush, and with `iptables: false`.

use std::collections::BTreeSet;

use portolan_docker::{
    Observed,
    observed::{Binding, ContainerState, DockerNetwork, FirewallBackend},
};
use portolan_firewall::{Clients, DockerRules};
use portolan_overlay::ForeignBridge;

use crate::disagreement::Disagreement;

/// The network, and the bridge, on which Swarm's mesh and the containers of overlay networks meet the node.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";
const BRIDGE_NAME_OPTION: &str = "com.docker.network.bridge.name";
/// The number of characters of a network's id in its bridge's default name.
const BRIDGE_ID_LENGTH: usize = 12;

/// What the other components find of the engine outside its overlay networks.
#[derive(Debug, Default)]
pub(crate) struct NodeEvidence {
    /// The rules of the back end that the engine names.
    pub(crate) rules: DockerRules,
    pub(crate) bridges: Vec<ForeignBridge>,
    /// For some containers, whether the cgroup has the container's id.
    pub(crate) own_cgroups: Vec<bool>,
}

impl NodeEvidence {
    pub(crate) fn judge(&self, observed: &Observed) -> Vec<Disagreement> {
        let mut found = Vec::new();
        if let FirewallBackend::Other(name) = &observed.engine.firewall {
            found.push(Disagreement::UnknownFirewall { name: name.clone() });
        }
        if let Some(name) = &self.rules.unknown_filter {
            found.push(Disagreement::UnknownFilter { name: name.clone() });
        }
        found.extend(self.unread_translation(observed));
        found.extend(self.unknown_mesh_target(observed));
        found.extend(bridges_in_use(observed).filter_map(|network| self.other_bridge(network)));
        if !self.own_cgroups.is_empty() && !self.own_cgroups.contains(&true) {
            found.push(Disagreement::OtherCgroups);
        }
        found
    }

    fn unread_translation(&self, observed: &Observed) -> Option<Disagreement> {
        if !self.rules.has_unread_translations {
            return None;
        }

        let running = observed.containers.iter().filter(|one| one.state == ContainerState::Running);
        let bound = running.flat_map(|one| &one.bindings).filter_map(|binding| match binding {
            Binding::OnNode { binding, .. } if binding.has_listener => Some(binding.port),
            _ => None,
        });
        let published: BTreeSet<u16> = bound.chain(mesh_ports(observed)).collect();
        let is_read = |port: &u16| self.rules.translations.iter().any(|rule| rule.port.1 == *port);
        let port = published.into_iter().find(|port| !is_read(port))?;
        Some(Disagreement::UnreadTranslation { port })
    }

    /// Finds a port of Swarm's mesh that leads neither to the mesh nor to a container that has taken the port.
    fn unknown_mesh_target(&self, observed: &Observed) -> Option<Disagreement> {
        let ports: BTreeSet<u16> = mesh_ports(observed).collect();
        let subnets = bridge_networks(observed).filter_map(|network| network.subnet);
        let on_bridges: Clients = subnets.map(ipnetwork::IpNetwork::V4).collect();

        let mut rules = self.rules.translations.iter().filter(|rule| ports.contains(&rule.port.1));
        let rule = rules.find(|rule| {
            let target = rule.target().ip();
            target.is_ipv4() && !rule.leads_to_mesh(&on_bridges) && !on_bridges.contains(target)
        })?;
        Some(Disagreement::UnknownMeshTarget { port: rule.port.1 })
    }

    fn other_bridge(&self, network: &DockerNetwork) -> Option<Disagreement> {
        let expected = bridge_name(network);
        if self.bridges.iter().any(|bridge| bridge.name == expected) {
            return None;
        }

        let is_gateway = |address: &ipnetwork::IpNetwork| network.gateways.contains(&address.ip());
        let holder = self.bridges.iter().find(|bridge| bridge.addresses.iter().any(is_gateway))?;
        let network = network.name.clone();
        Some(Disagreement::OtherBridge { network, expected, found: holder.name.clone() })
    }
}

/// Returns the ports of Swarm's mesh. Only a manager knows them.
fn mesh_ports(observed: &Observed) -> impl Iterator<Item = u16> {
    let ports = observed.services.iter().flat_map(|service| &service.assigned);
    ports.filter(|port| !port.host).map(|port| port.published)
}

fn bridge_networks(observed: &Observed) -> impl Iterator<Item = &DockerNetwork> {
    observed.networks.iter().filter(|network| network.driver == "bridge")
}

/// Leaves out idle networks, because Podman's have no bridge, and another program's may have their address.
fn bridges_in_use(observed: &Observed) -> impl Iterator<Item = &DockerNetwork> {
    let attached = observed.containers.iter().flat_map(|container| &container.networks);
    let ids: BTreeSet<&String> = attached.map(|network| &network.id).collect();
    // The engine lists no container on the gateway's network.
    bridge_networks(observed)
        .filter(move |network| network.name == GATEWAY_BRIDGE || ids.contains(&network.id))
}

/// Returns the name by which Portolan's rules know a network's bridge.
fn bridge_name(network: &DockerNetwork) -> String {
    if network.name == GATEWAY_BRIDGE {
        return GATEWAY_BRIDGE.to_owned();
    }
    let default = || format!("br-{}", network.id.get(..BRIDGE_ID_LENGTH).unwrap_or(&network.id));
    network.options.get(BRIDGE_NAME_OPTION).cloned().unwrap_or_else(default)
}
