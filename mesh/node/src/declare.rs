//! Declarations of services and networks: applying a stack file, and removing what it declared.

use std::{collections::BTreeSet, sync::Arc};

use ipnetwork::Ipv4Network;
use portolan_api::{Applied, Removed};
use portolan_model::{
    EncodeError, Network, NetworkName, PublishedPort, Record, Remedy, Service, ServiceId,
    ServiceNetwork, Snapshot, Standing,
    claims::{self, Taken},
};
use portolan_provider::{Stack, StackNetwork};

use super::{
    Node,
    state::{network_key, service_key},
};

/// The number of published ports that a node can serve.
#[derive(Debug, Clone, Copy)]
pub struct PortLimit {
    /// The number of ports. Each port of a range counts.
    pub ports: usize,
    /// The limit of open files from which the number follows.
    pub open_files: u64,
}

/// A reason to refuse a declaration. After an error nothing has changed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DeclareError {
    #[error("{0}")]
    NeedsManager(String),
    #[error("port {published}/{protocol} is already published by service {holder}; publish another one for {service}, or remove {holder} first", published = port.published, protocol = port.protocol)]
    PortTaken { service: String, port: PublishedPort, holder: String },
    #[error(
        "service {service} has the same name as service {holder} on network {network}, as DNS ignores case; rename one of the two"
    )]
    NameTaken { service: String, holder: String, network: String },
    #[error(
        "the cluster would publish {wanted} ports, but this node can serve only {most}, because its open file limit is {open_files}; publish fewer ports, or {remedy}", remedy = Remedy::RaiseFileLimitEverywhere, most = limit.ports, open_files = limit.open_files
    )]
    TooManyPorts { wanted: usize, limit: PortLimit },
    #[error(
        "this node needs {wanted} records for its services, networks and tasks, but node {node} can store only {most} per node; {remedy}"
    )]
    TooManyRecords { wanted: usize, most: usize, node: String, remedy: &'static str },
    #[error(
        "network {name}: {}", self.without_subject()
    )]
    SubnetTaken { name: String, subnet: String, other: String, other_subnet: String },
    #[error(
        "network {name}: {}", self.without_subject()
    )]
    SubnetOfNodes { name: String, subnet: String, node: String, range: String },
    #[error(
        "Docker chose subnet {present} for network {name}; remove the network from Docker, and create it with another --subnet"
    )]
    SubnetOfDocker { name: String, present: String },
    #[error("there is no network '{0}'; `portolan networks` lists them")]
    NoNetwork(String),
    #[error("network {0} is external and not declared yet; apply the stack that declares it first")]
    NoExternal(String),
    #[error("network {network} is still used by {user}; remove {user} first")]
    NetworkUsed { network: String, user: String },
    #[error("network {0} is built in and cannot be removed")]
    BuiltIn(String),
    #[error(
        "there is no stack, service or network '{0}'; `portolan services` and `portolan networks` list them"
    )]
    Unknown(String),
    #[error(transparent)]
    Exhausted(#[from] claims::Exhausted),
    #[error(transparent)]
    Encode(#[from] EncodeError),
}

impl DeclareError {
    /// Returns the object with which the message begins, if there is one.
    pub(crate) fn subject(&self) -> Option<String> {
        match self {
            Self::SubnetTaken { name, .. } | Self::SubnetOfNodes { name, .. } => {
                Some(format!("network {name}"))
            }
            _ => None,
        }
    }

    /// Returns the rest of the message.
    pub(crate) fn without_subject(&self) -> String {
        match self {
            Self::SubnetTaken { subnet, other, other_subnet, .. } => format!(
                "subnet {subnet} overlaps {other_subnet} of network {other}; choose another subnet"
            ),
            Self::SubnetOfNodes { subnet, node, range, .. } => format!(
                "subnet {subnet} is within {range}, to which node {node} has a route; choose another subnet"
            ),
            other => portolan_model::with_causes(other),
        }
    }
}

impl Node {
    /// Declares the networks and services of a stack. An unchanged declaration keeps its version,
    /// its VIPs and the ports that were chosen for it. After an error nothing has changed.
    pub fn apply(
        &mut self,
        stack: &Stack,
        prune: bool,
        now_ms: u64,
    ) -> Result<Applied, Vec<DeclareError>> {
        let before = self.state.clone();
        let published = published_ports(&self.snapshot);
        let (ignored, warnings) = (stack.ignored.clone(), stack.warnings.clone());
        let mut applied = Applied { ignored, warnings, ..Applied::default() };
        let mut errors = Vec::new();
        for network in &stack.networks {
            if let Err(error) =
                self.apply_network(network, stack.name.as_deref(), now_ms, &mut applied)
            {
                errors.push(error);
            }
            self.rebuild(now_ms);
        }
        let mut taken = Taken::new(&self.snapshot);
        for service in &stack.services {
            self.apply_service(service, &mut taken, now_ms, &mut applied, &mut errors);
        }
        self.rebuild(now_ms);
        if prune && errors.is_empty() {
            self.prune(stack, now_ms, &mut applied);
            self.rebuild(now_ms);
        }
        errors.extend(self.check_port_limit(published));
        let mut changed = applied.created.iter().chain(&applied.updated).chain(&applied.removed);
        if let Some(Err(refusal)) =
            changed.next_back().map(|it| self.needs_signer(&format!("changing {it}")))
        {
            errors = vec![refusal];
        }
        if errors.is_empty() {
            Ok(applied)
        } else {
            self.state = before;
            self.refresh(now_ms);
            Err(errors)
        }
    }

    /// Removes a stack with all its services and networks, a single service, or an unused network.
    pub fn remove(&mut self, name: &str, now_ms: u64) -> Result<Removed, DeclareError> {
        if self.snapshot.is_restricted_worker()
            && let Some(removed) = self.forget_void(name)
        {
            return Ok(removed);
        }
        self.needs_signer("removing a service or a network")?;
        let snapshot = Arc::clone(&self.snapshot);
        let of_stack = |stack: &Option<String>| stack.as_deref() == Some(name);
        let mut services: Vec<Arc<Service>> = snapshot
            .services
            .values()
            .map(|view| Arc::clone(&view.service))
            .filter(|service| of_stack(&service.stack))
            .collect();
        let mut networks: Vec<Arc<Network>> = snapshot
            .networks
            .values()
            .map(|view| Arc::clone(&view.network))
            .filter(|network| of_stack(&network.stack))
            .collect();
        if services.is_empty() && networks.is_empty() {
            // Do not accept the start of an ID. After a removal it could match another service.
            let named = |s: &Service| s.name == name || s.id.as_str() == name;
            let mut all = snapshot.services.values().map(|view| &view.service);
            if let Some(service) = all.find(|service| named(service)) {
                services.push(Arc::clone(service));
            } else if let Some(view) =
                snapshot.networks.values().find(|v| v.network.name.as_str() == name)
            {
                if view.network.name == NetworkName::ingress() {
                    return Err(DeclareError::BuiltIn(name.to_owned()));
                }
                networks.push(Arc::clone(&view.network));
            } else {
                return Err(DeclareError::Unknown(name.to_owned()));
            }
        }
        let going = services.iter().map(|service| &service.id).collect();
        for network in &networks {
            if let Some(user) = user_of(&snapshot, network, &going) {
                return Err(DeclareError::NetworkUsed { network: network.name.to_string(), user });
            }
        }
        let removed = Removed {
            services: services.iter().map(|s| s.name.clone()).collect(),
            networks: networks.iter().map(|n| n.name.to_string()).collect(),
        };
        for service in services {
            self.remove_service(&service, now_ms);
        }
        self.drop_tasks_of_removed();
        for network in networks {
            self.remove_network(&network, now_ms);
        }
        Ok(removed)
    }

    /// Stores a declaration. If it is unchanged, the state keeps sharing the old one with its clones and with the
    /// catalog.
    pub(crate) fn store_service(&mut self, service: Service) {
        if self.state.services.get(&service.id).is_none_or(|known| **known != service) {
            self.state.services.insert(service.id.clone(), Arc::new(service));
        }
    }

    /// Notes the removal of a service. Call [`Self::drop_tasks_of_removed`] afterwards.
    pub(crate) fn remove_service(&mut self, service: &Service, now_ms: u64) {
        let gone = Service {
            removed: true,
            spec_version: next_version(service.spec_version, now_ms),
            ..service.clone()
        };
        let key = service_key(&gone.id);
        self.declare_here(&key);
        self.state.removals.insert(key, now_ms);
        self.state.services.insert(gone.id.clone(), Arc::new(gone));
    }

    pub(crate) fn remove_network(&mut self, network: &Network, now_ms: u64) {
        let gone = Network {
            removed: true,
            spec_version: next_version(network.spec_version, now_ms),
            ..network.clone()
        };
        let key = network_key(&gone.name);
        self.declare_here(&key);
        self.state.removals.insert(key, now_ms);
        self.state.networks.insert(gone.name.clone(), gone);
    }

    /// Returns an error if more ports are published than this node can serve. Accepts a change that
    /// does not raise their number.
    fn check_port_limit(&self, before: usize) -> Option<DeclareError> {
        let limit = self.settings.port_limit?;
        let wanted = published_ports(&self.snapshot);
        (wanted > limit.ports && wanted > before)
            .then_some(DeclareError::TooManyPorts { wanted, limit })
    }

    fn prune(&mut self, stack: &Stack, now_ms: u64, applied: &mut Applied) {
        let Some(name) = stack.name.as_deref() else {
            return;
        };
        let snapshot = Arc::clone(&self.snapshot);
        let kept: BTreeSet<&ServiceId> = stack.services.iter().map(|service| &service.id).collect();
        let mut gone = BTreeSet::new();
        for view in snapshot.services.values() {
            let service = &view.service;
            if service.stack.as_deref() == Some(name) && !kept.contains(&service.id) {
                applied.removed.push(format!("service {}", service.name));
                gone.insert(&service.id);
                self.remove_service(service, now_ms);
            }
        }
        self.drop_tasks_of_removed();
        for view in snapshot.networks.values() {
            let network = &view.network;
            let kept = stack.networks.iter().any(|n| n.name == network.name);
            if network.stack.as_deref() == Some(name)
                && !kept
                && user_of(&snapshot, network, &gone).is_none()
            {
                applied.removed.push(format!("network {}", network.name));
                self.remove_network(network, now_ms);
            }
        }
    }

    fn apply_network(
        &mut self,
        wanted: &StackNetwork,
        stack: Option<&str>,
        now_ms: u64,
        applied: &mut Applied,
    ) -> Result<(), DeclareError> {
        let snapshot = Arc::clone(&self.snapshot);
        let present = snapshot.networks.get(&wanted.name);
        if wanted.external {
            return match present {
                Some(_) => Ok(()),
                None => Err(DeclareError::NoExternal(wanted.name.to_string())),
            };
        }
        let subnet = match (wanted.subnet, present) {
            (Some(subnet), _) => subnet,
            (None, Some(view)) => view.network.subnet,
            (None, None) => claims::subnet(&snapshot, &wanted.name)?,
        };
        match present {
            Some(view) if view.network.subnet != subnet => {
                self.check_move(&view.network, subnet)?;
            }
            _ => self.check_subnet(&wanted.name, subnet, present.is_none())?,
        }
        let removed = snapshot.removed_networks.get(&wanted.name);
        let base = present.map(|view| &view.network).or(removed);
        let mut network = Network {
            name: wanted.name.clone(),
            vni: present.map_or_else(|| claims::vni(&snapshot, &wanted.name), |v| v.network.vni),
            subnet,
            internal: wanted.internal,
            encrypted: wanted.encrypted,
            spec_version: base.map_or(0, |n| n.spec_version),
            created_ms: present.map_or(now_ms, |v| v.network.created_ms),
            removed: false,
            // The built-in network does not belong to a stack.
            stack: stack.filter(|_| wanted.name != NetworkName::ingress()).map(str::to_owned),
            own_range: present.and_then(|v| v.network.own_range),
        };
        let name = format!("network {}", network.name);
        match present {
            Some(view) if *view.network == network => applied.unchanged.push(name),
            _ => {
                network.spec_version = next_version(network.spec_version, now_ms);
                Record::Network(network.clone()).encode()?;
                let list =
                    if present.is_some() { &mut applied.updated } else { &mut applied.created };
                list.push(name);
            }
        }
        self.declare_here(&network_key(&network.name));
        self.state.docker.networks.remove(&network.name);
        self.state.networks.insert(network.name.clone(), network);
        Ok(())
    }

    /// Returns an error if a network cannot have this subnet. `new` is true if the network does not
    /// have it yet.
    pub(crate) fn check_subnet(
        &self,
        name: &NetworkName,
        subnet: Ipv4Network,
        new: bool,
    ) -> Result<(), DeclareError> {
        let others = self.snapshot.networks.values();
        let others = others.filter(|view| view.is_declared());
        let mut others = others.map(|view| &view.network);
        if let Some(other) =
            others.find(|n| n.name != *name && n.ranges().any(|taken| taken.overlaps(subnet)))
        {
            return Err(DeclareError::SubnetTaken {
                name: name.to_string(),
                subnet: subnet.to_string(),
                other: other.name.to_string(),
                other_subnet: other.subnet.to_string(),
            });
        }
        // Only a range that covers the whole subnet is a conflict: if a node uses a part, the rest
        // is usable. A very wide route is no conflict either, because most of its addresses are
        // usable.
        let mut users = claims::users(&self.snapshot, subnet).filter(|_| new);
        let whole = |range: &Ipv4Network| {
            range.prefix() <= subnet.prefix() && range.prefix() >= claims::WIDE
        };
        if let Some((node, range)) = users.find(|(_, range)| whole(range)) {
            return Err(DeclareError::SubnetOfNodes {
                name: name.to_string(),
                subnet: subnet.to_string(),
                node: node.name.clone(),
                range: range.to_string(),
            });
        }
        Ok(())
    }

    fn apply_service(
        &mut self,
        wanted: &Service,
        taken: &mut Taken,
        now_ms: u64,
        applied: &mut Applied,
        errors: &mut Vec<DeclareError>,
    ) {
        let snapshot = Arc::clone(&self.snapshot);
        let present = snapshot.services.get(&wanted.id).map(|view| Arc::clone(&view.service));
        let removed = snapshot.removed_services.get(&wanted.id).cloned();
        let base = present.clone().or(removed);
        let mut service = Service {
            spec_version: base.as_ref().map_or(0, |s| s.spec_version),
            // From now on the stack file counts, and labels do not.
            turn: portolan_model::ServiceOrigin::Operator.next_turn(base.map_or(0, |s| s.turn)),
            created_ms: present.as_ref().map_or(now_ms, |s| s.created_ms),
            ..wanted.clone()
        };
        for place in &mut service.networks {
            match vip(&snapshot, taken, present.as_deref(), wanted, place) {
                Ok(vip) => place.vip = vip,
                Err(error) => errors.push(error.into()),
            }
        }
        match ports(taken, present.as_deref(), wanted) {
            Ok(ports) => service.ports = ports,
            Err(error) => errors.push(error.into()),
        }
        for port in &service.ports {
            if let Some(holder) = taken.port_holder(&wanted.id, *port) {
                let (service, holder) = (wanted.name.clone(), holder.to_owned());
                errors.push(DeclareError::PortTaken { service, port: *port, holder });
            }
        }
        errors.extend(taken.namesake(&service).map(|(holder, network)| DeclareError::NameTaken {
            service: service.name.clone(),
            holder: holder.to_owned(),
            network: network.to_string(),
        }));
        let name = format!("service {}", service.name);
        let chosen =
            wanted.ports.iter().zip(&service.ports).filter(|(wanted, _)| wanted.published == 0);
        applied.chosen_ports.extend(chosen.map(|(_, port)| format!("{}: {port}", service.name)));
        if present.as_ref().is_some_and(|s| is_by_labels(s)) {
            applied.over_labels.push(name.clone());
        }
        if present.as_deref() == Some(&service) {
            applied.unchanged.push(name);
        } else {
            service.spec_version = next_version(service.spec_version, now_ms);
            if let Err(error) = Record::Service(service.clone()).encode() {
                errors.push(error.into());
            }
            let list = if present.is_some() { &mut applied.updated } else { &mut applied.created };
            list.push(name);
        }
        taken.replace(snapshot.services.get(&service.id), &service);
        self.declare_here(&service_key(&service.id));
        self.store_service(service);
    }
}

/// Returns true if a service is declared by labels of containers.
fn is_by_labels(service: &Service) -> bool {
    service.is_of_labels()
}

/// Returns the number of ports that all services publish.
fn published_ports(snapshot: &Snapshot) -> usize {
    let ports = snapshot.services.values().flat_map(|view| &view.ports);
    ports.map(|port| usize::from(port.count.max(1))).sum()
}

/// Returns the version of a changed declaration. It is higher than the replaced version. It is also
/// higher than all earlier versions and removals, because a missing node may bring those back.
pub(crate) fn next_version(present: u64, now_ms: u64) -> u64 {
    now_ms.max(present + 1)
}

/// Returns the VIP of a service on a network. Chooses a new one if the service has none.
pub(crate) fn vip(
    snapshot: &Snapshot,
    taken: &Taken,
    present: Option<&Service>,
    wanted: &Service,
    place: &ServiceNetwork,
) -> Result<Option<std::net::Ipv4Addr>, claims::Exhausted> {
    if wanted.endpoint_mode == portolan_model::EndpointMode::Dnsrr {
        return Ok(None);
    }
    let before = present.into_iter().flat_map(|s| &s.networks);
    match before.into_iter().find(|n| n.name == place.name).and_then(|n| n.vip) {
        Some(vip) => Ok(Some(vip)),
        None => claims::vip(snapshot, taken, &wanted.id, &place.name).map(Some),
    }
}

/// Returns the ports of a service, with a published port chosen where none is given. A port that is
/// otherwise unchanged keeps its published port.
pub(crate) fn ports(
    taken: &Taken,
    present: Option<&Service>,
    wanted: &Service,
) -> Result<Vec<PublishedPort>, claims::Exhausted> {
    let given = wanted.ports.iter().filter(|port| port.published != 0);
    let mut own: Vec<PublishedPort> = given.copied().collect();
    let mut before: Vec<PublishedPort> = present.map(|s| s.ports.clone()).unwrap_or_default();
    wanted
        .ports
        .iter()
        .map(|port| {
            if port.published != 0 {
                return Ok(*port);
            }
            let same = |old: &PublishedPort| {
                PublishedPort { published: 0, ..*old } == *port
                    && claims::PORT_RANGE.contains(&old.published)
            };
            let published = match before.iter().position(same) {
                Some(at) => before.swap_remove(at).published,
                None => claims::published_port(taken, &wanted.id, port, &own)?,
            };
            let chosen = PublishedPort { published, ..*port };
            own.push(chosen);
            Ok(chosen)
        })
        .collect()
}

/// Returns a service or an attached task that uses a network. Ignores the services in `going`,
/// which are removed with it.
fn user_of(snapshot: &Snapshot, network: &Network, going: &BTreeSet<&ServiceId>) -> Option<String> {
    let going = |id: &ServiceId| going.contains(id);
    let services = snapshot.services.values().map(|view| &view.service);
    let service = services
        .into_iter()
        .find(|s| !going(&s.id) && s.networks.iter().any(|n| n.name == network.name));
    service.map(|s| format!("service {}", s.name)).or_else(|| {
        let tasks = snapshot.tasks.values().filter(|view| view.standing != Standing::Lost);
        let tasks = tasks.map(|view| &view.task);
        let task = tasks.into_iter().find(|task| {
            task.service.as_ref().is_none_or(|id| !going(id))
                && task.endpoint(network.name.as_str()).is_some()
        })?;
        Some(format!("task {}", snapshot.task_name(task)))
    })
}
