//! The networks of Portolan's driver, and Docker's own overlay networks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use portolan_model::{DockerAddress, INGRESS_NETWORK, NetworkName};

use super::{DesiredDriverNetwork, DesiredState, Finding, Origin, version};
use crate::observed::{DockerNetwork, Observed};

/// The name of the plugin, without registry and tag.
const DRIVER: &str = "portolan";
/// The option in which the driver stores the VNI that it chose.
const VNI_OPTION: &str = "portolan.vni";
const ENCRYPTED_OPTION: &str = "encrypted";

/// Docker's own driver for networks that connect nodes.
const OVERLAY: &str = "overlay";

/// The relevant networks, by their ids in Docker.
pub(super) struct Networks {
    /// The networks of Portolan's driver.
    ours: BTreeMap<String, NetworkName>,
    /// The networks of Docker's overlay driver on which services have virtual addresses.
    overlays: BTreeSet<String>,
    /// The network of Swarm's own mesh.
    ingress: Option<String>,
}

impl Networks {
    /// Finds the relevant networks, and adds those that this engine declares to `wanted`.
    pub(super) fn new(observed: &Observed, wanted: &mut DesiredState) -> Self {
        let mut ours = BTreeMap::new();
        let mut declared: BTreeMap<NetworkName, DesiredDriverNetwork> = BTreeMap::new();
        for network in observed.networks.iter().filter(|n| is_ours(&n.driver)) {
            let Some(name) = name(network, &mut wanted.diagnostics) else {
                continue;
            };
            ours.insert(network.id.clone(), name.clone());
            // A worker only knows the Swarm networks on which it has tasks, and does not know their
            // real creation times.
            if network.swarm && !wanted.knows_swarm {
                continue;
            }
            let network = read(network, name, &mut wanted.diagnostics);
            // An engine without a Swarm allows two networks with the same name. The later one
            // counts.
            let age = |network: &DesiredDriverNetwork| (network.created_ms, network.id.clone());
            let older = declared.get(&network.name).map(age);
            if older.is_none_or(|older| older < age(&network)) {
                declared.insert(network.name.clone(), network);
            }
        }
        wanted.networks = declared.into_values().collect();
        let overlays = observed.networks.iter();
        let overlays = overlays.filter(|n| n.driver == OVERLAY && n.swarm && !n.ingress);
        let ingress = observed.networks.iter().find(|network| network.ingress);
        Self {
            ours,
            overlays: overlays.map(|network| network.id.clone()).collect(),
            ingress: ingress.map(|network| network.id.clone()),
        }
    }

    /// Returns true for the network of Swarm's own mesh.
    pub(super) fn is_ingress(&self, id: &str) -> bool {
        self.ingress.as_deref() == Some(id)
    }

    /// Returns the name of a network if it belongs to Portolan's driver.
    pub(super) fn name(&self, id: &str) -> Option<&NetworkName> {
        self.ours.get(id)
    }

    /// Returns true if Docker has a network of Portolan's driver with this name.
    pub(super) fn contains(&self, name: &NetworkName) -> bool {
        self.ours.values().any(|ours| ours == name)
    }

    /// Returns the addresses that are on Docker's own overlay networks. Each address comes with the
    /// id of its network.
    pub(super) fn on_overlays<'a>(
        &self,
        addresses: impl IntoIterator<Item = (&'a String, Ipv4Addr)>,
    ) -> Vec<DockerAddress> {
        let addresses = addresses.into_iter();
        let mut found: Vec<DockerAddress> = addresses
            .filter(|(network, _)| self.overlays.contains(*network))
            .map(|(network, ip)| DockerAddress { network: network.clone(), ip })
            .collect();
        found.sort();
        found
    }
}

/// Returns true if a driver is Portolan's: `portolan`, `portolan:latest`,
/// `registry.example/net/portolan:1.2`.
pub(crate) fn is_ours(driver: &str) -> bool {
    let name = driver.rsplit('/').next().unwrap_or(driver);
    name.split([':', '@']).next() == Some(DRIVER)
}

fn name(network: &DockerNetwork, findings: &mut Vec<Finding>) -> Option<NetworkName> {
    let source = format!("network {}", network.name);
    match network.name.parse::<NetworkName>() {
        Ok(name) if name.as_str() != INGRESS_NETWORK => Some(name),
        Ok(_) => {
            let message = "the ingress network is built in";
            let remedy = "create it under another name";
            findings.push(Finding::new(None, &source, "", message, remedy));
            None
        }
        Err(error) => {
            let message = format!("its name is invalid: {error}");
            let remedy = "create it under another name";
            findings.push(Finding::new(None, &source, "", &message, remedy));
            None
        }
    }
}

fn read(
    network: &DockerNetwork,
    name: NetworkName,
    findings: &mut Vec<Finding>,
) -> DesiredDriverNetwork {
    let source = format!("network {name}");
    let vni = network.options.get(VNI_OPTION).and_then(|text| {
        let vni = text.parse().ok().filter(|vni| (1..1 << 24).contains(vni));
        if vni.is_none() {
            let message = format!("'{text}' is not a VNI");
            let remedy = "give a number from 1 to 16777215, or leave the option out";
            findings.push(Finding::new(None, &source, VNI_OPTION, &message, remedy));
        }
        vni
    });
    if network.subnet.is_none() {
        let message = "it has no IPv4 subnet";
        let remedy = "create it with --subnet, such as 10.10.3.0/24";
        findings.push(Finding::new(None, &source, "", message, remedy));
    }
    DesiredDriverNetwork {
        name,
        id: network.id.clone(),
        subnet: network.subnet,
        vni,
        internal: network.internal,
        encrypted: network.options.get(ENCRYPTED_OPTION).is_some_and(|text| text != "false"),
        created_ms: network.created_ms,
        spec_version: version::of_time(network.created_ms),
        origin: if network.swarm { Origin::Swarm } else { Origin::Engine },
    }
}
