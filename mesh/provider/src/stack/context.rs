//! The parts of the file that were already read. Later parts refer to them.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use ipnetwork::Ipv4Network;
use portolan_model::{INGRESS_NETWORK, NetworkName, PortHolders, Protocol, ServiceId};

use super::{StackNetwork, StaticTask, TaskLocator};
use crate::{
    cursor::{At, nearest},
    diagnostic::{Fault, quoted},
};

/// The key of the network for services that list no networks.
pub(super) const DEFAULT_NETWORK: &str = "default";
/// The number of declared names with which an unknown one is compared.
const MAX_COMPARED: usize = 256;
/// The number of unknown names that are compared with declared ones. A large file may have
/// thousands of both.
const MAX_SUGGESTIONS: usize = 32;

/// The state while a file is read.
#[derive(Default)]
pub(super) struct Context {
    pub(super) stack: Option<String>,
    /// The networks by their keys in the file. The value is `None` for networks that are local to
    /// each Docker engine, and for invalid names, which were already reported.
    pub(super) networks: BTreeMap<String, Option<NetworkName>>,
    pub(super) subnets: Vec<(Ipv4Network, NetworkName)>,
    /// The published ports and the keys of their services, without ports that are still to be
    /// chosen.
    pub(super) ports: PortHolders<Rc<str>>,
    pub(super) port_count: usize,
    /// The number of entries in `ports` for each port.
    pub(super) port_uses: BTreeMap<(Protocol, u16), usize>,
    /// The services by their keys in the file. The value is `None` for invalid names, which were
    /// already reported.
    pub(super) services: BTreeMap<String, Option<ServiceId>>,
    /// The services on each network by their lowercase names, because DNS ignores case.
    pub(super) names: BTreeMap<(NetworkName, String), String>,
    pub(super) tasks: Vec<StaticTask>,
    pub(super) slots: BTreeSet<(ServiceId, u32)>,
    pub(super) places: BTreeSet<(ServiceId, String, TaskLocator)>,
    default_is_used: bool,
    /// The number of undeclared names so far.
    undeclared_count: Cell<usize>,
}

impl Context {
    pub(super) fn new(stack: Option<String>) -> Self {
        Self { stack, ..Self::default() }
    }

    /// Returns the full name for a key of the file.
    pub(super) fn full_name(&self, key: &str) -> String {
        match &self.stack {
            Some(stack) => format!("{stack}_{key}"),
            None => key.to_owned(),
        }
    }

    /// Returns the network that a service refers to as `key`. Returns `None` if the network's name
    /// is invalid, or if services cannot join it through Portolan.
    ///
    /// # Errors
    /// The network is not declared, or is the ingress network.
    pub(super) fn network(&mut self, key: &str) -> Result<Option<NetworkName>, Fault> {
        let declared = self.networks.get(key);
        let ingress =
            declared.map_or(key == INGRESS_NETWORK, |name| *name == Some(NetworkName::ingress()));
        if let Some(name) = declared.filter(|_| !ingress) {
            return Ok(name.clone());
        }
        if ingress {
            return Err(Fault::new(
                "the ingress network is built in",
                "remove it: every service with published ports is on it",
            ));
        }
        if key != DEFAULT_NETWORK {
            return Err(self.undeclared(
                "network",
                key,
                self.networks.keys(),
                "the top-level `networks`",
            ));
        }
        self.default_is_used = true;
        Ok(self.full_name(key).parse().ok())
    }

    /// Creates the fault for a name that is not declared.
    pub(super) fn undeclared<'a>(
        &self,
        what: &str,
        name: &str,
        known: impl Iterator<Item = &'a String>,
        where_to: &str,
    ) -> Fault {
        let earlier = self.undeclared_count.replace(self.undeclared_count.get() + 1);
        let compared = if earlier < MAX_SUGGESTIONS { MAX_COMPARED } else { 0 };
        let known: Vec<&str> = known.take(compared).map(String::as_str).collect();
        let remedy = nearest(name, &known).map_or_else(
            || format!("declare it under {where_to}"),
            |near| format!("did you mean {near}? Otherwise declare it under {where_to}"),
        );
        Fault::new(format!("{what} {} is not declared", quoted(name)), remedy)
    }

    /// Returns the default network if services use it and the file does not declare it.
    pub(super) fn default_network(&self, root: &At<'_>) -> Option<StackNetwork> {
        if !self.default_is_used {
            return None;
        }
        let name: NetworkName = self
            .full_name(DEFAULT_NETWORK)
            .parse()
            .map_err(|error| root.fault(Fault::of(&error)))
            .ok()?;
        if self.networks.values().flatten().any(|other| *other == name) {
            root.error(
                format!(
                    "network {name} is declared under another key, but it is also the default network"
                ),
                "set `networks` for every service, or rename the key to `default`",
            );
            return None;
        }
        Some(StackNetwork {
            name,
            subnet: None,
            internal: false,
            encrypted: false,
            external: false,
        })
    }
}
