//! The network namespaces of this node's containers and tasks. Rules and the map work on them, and the runner publishes their names.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::UdpSocket,
    sync::Arc,
    time::Duration,
};

use ipnetwork::IpNetwork;
use portolan_docker::{
    EngineLink, EngineView, NamedContainer, NetnsLocation, observed::FirewallBackend,
};
use portolan_model::{
    Container, NetworkContext, PortBindings, Restrictions, Rules, Scope, Snapshot, Subnet, TaskId,
    Workload,
};
use portolan_overlay::NetnsRef;
use tokio::time::Instant;

use crate::{
    netns::{Netns, NetnsError},
    restarts::Restarts,
};

/// The wait before another attempt to enter a namespace.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The tasks that no engine runs, if they are attached or wait for their rules.
pub type OtherTasks = BTreeMap<TaskId, NetnsRef>;

/// The sandboxes of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The sandboxes, including those that cannot be entered.
    pub all: Arc<Vec<Sandbox>>,
    /// False until the engine has listed its containers.
    pub is_complete: bool,
    /// True if the engine answers all requests. Otherwise a sandbox may lack one of its containers.
    pub is_current: bool,
    /// The engine's firewall back end, or the default while that is unknown.
    pub firewall: FirewallBackend,
}

impl Inventory {
    /// Returns true if a container that is missing here does not exist.
    pub const fn is_definitive(&self) -> bool {
        self.is_complete && self.is_current
    }

    /// Returns the sandbox in which a task or a container runs.
    pub fn sandbox_of(&self, id: &TaskId) -> Option<&Sandbox> {
        self.all.iter().find(|sandbox| sandbox.id == *id || sandbox.sharers.contains(id))
    }

    /// Returns the ids of all tasks and containers, including those that share a sandbox.
    pub fn ids(&self) -> impl Iterator<Item = &TaskId> {
        self.all.iter().flat_map(|sandbox| sandbox.sharers.iter().chain([&sandbox.id]))
    }

    /// Returns the containers that share another one's namespace, each with the record of that sandbox.
    pub fn sharers(&self) -> impl Iterator<Item = (&TaskId, &Container)> {
        self.all.iter().flat_map(|sandbox| {
            sandbox.sharers.iter().filter_map(|id| Some((id, sandbox.record.as_ref()?)))
        })
    }

    /// Returns true if a namespace could not be entered.
    pub fn has_failures(&self) -> bool {
        self.all.iter().any(|it| matches!(it.netns, Err(NetnsError::Failed(_))))
    }
}

/// A container or a task, or several containers that share a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    /// The id of the task, or of the first container.
    pub id: TaskId,
    /// The other containers and tasks in the same namespace.
    pub sharers: Vec<TaskId>,
    /// `None` for a task that no engine runs.
    pub record: Option<Container>,
    /// The namespace, or the reason why it is of no use.
    pub netns: Result<Netns, NetnsError>,
    /// The subnets and the published ports.
    pub network: NetworkContext,
    /// See [`NamedContainer::swarm_rules`].
    pub swarm_rules: Option<Rules>,
    /// The ports that the engine publishes for the sandbox.
    pub bindings: PortBindings,
    /// See [`NamedContainer::restrictions`].
    pub restrictions: Restrictions,
}

impl Sandbox {
    /// Returns the names, addresses and rules of the sandbox.
    pub fn workload(&self, snapshot: &Snapshot) -> Workload {
        Workload::of(snapshot, (self.id.clone(), snapshot.me), Some(&self.record_in(snapshot)))
    }

    /// Returns the sandbox's record with its service. For a drained task it also has the addresses on Portolan's networks.
    pub fn record_in(&self, snapshot: &Snapshot) -> Container {
        let mut record = self.record.clone().unwrap_or_else(|| Container::new(self.id.clone()));
        let task = snapshot.tasks.get(&self.id).filter(|view| view.node == snapshot.me);
        if let Some(service) = task.and_then(|view| view.task.service.clone()) {
            record.service = Some(service);
        } else if let Some(published) = snapshot.containers.get(&(self.id.clone(), snapshot.me)) {
            record.add_task(published.service.as_ref(), published.endpoints());
        }
        record
    }

    /// Adds a container that shares the namespace. What one of them allows is allowed.
    fn share_with(&mut self, other: Self) {
        self.sharers.push(other.id);
        self.network.subnets.extend(other.network.subnets);
        self.network.published.extend(other.network.published);
        self.bindings.extend(other.bindings);
        if self.restrictions.is_none() {
            self.restrictions = other.restrictions;
        }
        let Some((own, other)) = self.record.as_mut().zip(other.record) else { return };
        own.names.extend(other.names);
        if own.project == other.project {
            own.project_services.extend(other.project_services);
        }
        own.addresses.extend(other.addresses);
        // A container that joins another one's namespace has no networks and no ports of its own.
        own.is_internal |= other.is_internal;
        own.private_ports.extend(other.private_ports);
        own.first_check = own
            .first_check
            .into_iter()
            .chain(other.first_check)
            .max_by_key(|check| check.is_pending);
        own.rules = match (own.rules.take(), other.rules) {
            (Some(one), Some(other)) => {
                let both = |lists: [Option<Vec<String>>; 2]| {
                    lists.into_iter().flatten().reduce(|one, other| [one, other].concat())
                };
                let (from, to) = (both([one.from, other.from]), both([one.to, other.to]));
                Some(Rules { from, to, audit: one.audit && other.audit })
            }
            (one, other) => one.or(other),
        };
    }

    /// Takes the addresses from the namespace if the engine knows none, as when CNI has set them for Nomad.
    fn find_addresses(&mut self) {
        let Some(netns) = self.netns.as_ref().ok().filter(|_| self.network.subnets.is_empty())
        else {
            return;
        };
        let is_nodes = |ip| UdpSocket::bind((ip, 0)).is_ok();
        // pasta copies the node's own addresses.
        for address in netns.addresses.iter().filter(|it| !is_nodes(it.ip())) {
            let first = IpNetwork::new(address.network(), address.prefix()).ok();
            self.network.subnets.push(Subnet {
                scope: Scope::Node,
                address: *address,
                gateway: first.and_then(|it| it.iter().nth(1)).filter(|it| is_nodes(*it)),
                is_ingress: false,
            });
            self.record.iter_mut().for_each(|it| it.addresses.push((Scope::Node, address.ip())));
        }
    }
}

/// Builds the inventory. It enters each namespace once, and tries those again that it could not read.
#[derive(Debug, Default)]
pub(crate) struct Scanner {
    found: BTreeMap<(TaskId, u64), Netns>,
    /// The time of the next scan, if a namespace could not be read.
    pub(crate) retry_at: Option<Instant>,
    pub(crate) restarts: Restarts,
}

impl Scanner {
    /// `read_netns` enters a namespace. `engine` is `None` if the agent follows none.
    pub(crate) fn scan(
        &mut self,
        read_netns: impl Fn(NetnsRef) -> Result<Netns, NetnsError>,
        engine: Option<&EngineView>,
        tasks: OtherTasks,
        now: Instant,
    ) -> Inventory {
        let known =
            engine.and_then(|it| it.known.as_ref()).filter(|it| !it.observed.awaits_containers);
        let containers = known.map_or(&[][..], |it| &it.wanted.containers);
        let early = &self.restarts.found;
        let containers =
            containers.iter().filter(|it| !early.contains_key(&it.record.id)).chain(early.values());
        let all = read(read_netns, containers.collect(), tasks, &mut self.found);
        let inventory = Inventory {
            all: Arc::new(all),
            is_complete: engine.is_none() || known.is_some(),
            is_current: engine.is_none_or(|it| it.link == EngineLink::Up) && early.is_empty(),
            firewall: engine.map(EngineView::firewall).unwrap_or_default(),
        };
        self.retry_at = inventory.has_failures().then(|| now + RETRY_DELAY);
        inventory
    }
}

/// `found` has the namespaces by the ids and the starts of their containers.
fn read(
    read_netns: impl Fn(NetnsRef) -> Result<Netns, NetnsError>,
    mut containers: Vec<&NamedContainer>,
    tasks: OtherTasks,
    found: &mut BTreeMap<(TaskId, u64), Netns>,
) -> Vec<Sandbox> {
    let mut before = std::mem::take(found);
    let mut enter = |key: (TaskId, u64), at: NetnsRef| {
        let known = before.remove(&key).filter(|it| it.at == at);
        let netns = known.map_or_else(|| read_netns(at), Ok)?;
        Ok(found.entry(key).or_insert(netns).clone())
    };
    containers
        .sort_by_key(|it| (it.record.service.is_none(), it.is_placeholder, it.record.started_ms));
    let mut all = Vec::new();
    for NamedContainer { record, place, network, swarm_rules, bindings, restrictions, .. } in
        containers
    {
        let key = (record.id.clone(), record.started_ms);
        let netns = match place {
            NetnsLocation::Netns(path) => enter(key, NetnsRef::Path(path.clone())),
            NetnsLocation::Pid(pid) => enter(key, NetnsRef::Pid(*pid)),
            NetnsLocation::Node => Err(NetnsError::HostNetwork),
        };
        all.push(Sandbox {
            id: record.id.clone(),
            sharers: Vec::new(),
            record: Some(record.clone()),
            netns,
            network: network.clone(),
            swarm_rules: swarm_rules.clone(),
            bindings: bindings.clone(),
            restrictions: restrictions.clone(),
        });
    }
    for (id, at) in tasks {
        let netns = enter((id.clone(), 0), at);
        all.push(Sandbox {
            id,
            sharers: Vec::new(),
            record: None,
            netns,
            network: NetworkContext::default(),
            swarm_rules: None,
            bindings: PortBindings::default(),
            restrictions: Restrictions::default(),
        });
    }
    let (mut shared, mut alone) = (BTreeMap::<u64, Sandbox>::new(), Vec::new());
    for sandbox in all {
        match sandbox.netns.as_ref().map(|netns| shared.entry(netns.inode)) {
            Ok(Entry::Vacant(entry)) => drop(entry.insert(sandbox)),
            Ok(Entry::Occupied(mut first)) => first.get_mut().share_with(sandbox),
            Err(_) => alone.push(sandbox),
        }
    }
    shared.values_mut().for_each(Sandbox::find_addresses);
    shared.into_values().chain(alone).collect()
}
