//! Tells which container or task has an address, and which ones a rule means.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{Peer, Rule, Rules, Side, Target, fits};
use crate::{
    Container, INGRESS_NETWORK, NodeId, Scope, Service, ServiceId, Snapshot, TaskId, TaskView,
    claims,
};

/// A container or a task. A service's virtual addresses are a workload too, without a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Workload {
    /// The id of the container or task, and its node.
    pub place: Option<(TaskId, NodeId)>,
    /// The names by which rules may call it. The map shows the first.
    pub names: Vec<String>,
    /// The workload's stack, or its project in Compose.
    pub project: Option<String>,
    /// The workload's service, if that is declared.
    pub service: Option<ServiceId>,
    /// The workload's addresses.
    pub addresses: Vec<(Scope, IpAddr)>,
    /// The rules that apply to it.
    pub rules: Option<Rules>,
    /// See [`Container::has_own_kernel`].
    pub has_own_kernel: bool,
    /// The container's start in Unix milliseconds, or 0 if it is unknown.
    pub started_ms: u64,
}

impl Workload {
    /// Returns the name that the map shows.
    pub fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    /// Returns its node, or `None` for virtual addresses.
    pub fn node(&self) -> Option<NodeId> {
        self.place.as_ref().map(|(_, node)| *node)
    }

    /// Combines the records of a container and of its task. One of them may be missing.
    pub fn of(snapshot: &Snapshot, place: (TaskId, NodeId), container: Option<&Container>) -> Self {
        let task = snapshot.tasks.get(&place.0).filter(|view| view.node == place.1);
        let service = task.and_then(|view| view.task.service.as_ref());
        let service = service.or_else(|| container?.service.as_ref());
        let service = service.and_then(|id| snapshot.declaration(id));
        let mut workload = service.map_or_else(Self::default, |view| Self::named(&view.service));
        workload.addresses.extend(task.into_iter().flat_map(addresses_of));
        if let Some(container) = container {
            workload.names.extend(container.names.iter().cloned());
            workload.names.dedup();
            workload.project = workload.project.or_else(|| container.project.clone());
            workload.addresses.extend(container.addresses.iter().cloned());
            workload.addresses.sort();
            workload.addresses.dedup();
            workload.rules = container.rules.clone().or(workload.rules);
            (workload.started_ms, workload.has_own_kernel) =
                (container.started_ms, container.has_own_kernel);
        }
        // A call to the primary may reach a canary's task, which then calls what the primary calls.
        if let Some(primary) = service.and_then(|view| view.links.primary.as_ref()) {
            let primary = Self::named(primary);
            workload.names.extend(primary.names);
            workload.project = primary.project.or(workload.project);
        }
        if workload.names.is_empty() {
            workload.names.push(place.0.to_string());
        }
        workload.rules.take_if(|rules| !rules.restricts());
        Self { place: Some(place), ..workload }
    }

    fn named(service: &Service) -> Self {
        Self {
            names: vec![service.name.clone()],
            project: service.stack.clone(),
            service: Some(service.id.clone()),
            rules: service.rules.clone(),
            ..Self::default()
        }
    }

    /// Returns the workload of a service's virtual addresses.
    pub fn of_service(service: &Service) -> Self {
        let own = service.networks.iter();
        let own = own.filter_map(|it| Some((Scope::Own(it.name.clone()), it.vip?.into())));
        let dockers = service.docker_vips.iter();
        let dockers = dockers.map(|it| (Scope::of_docker(&it.network), it.ip.into()));
        Self { addresses: own.chain(dockers).collect(), ..Self::named(service) }
    }

    /// Returns true if its addresses in a scope have the same meaning for another workload.
    pub fn shares(&self, scope: &Scope, other: &Self) -> bool {
        match scope {
            Scope::Node => self.node() == other.node(),
            Scope::Lan => true,
            _ => other.addresses.iter().any(|(own, _)| own == scope),
        }
    }

    /// Returns the key of one of its addresses, or of another address in the same scope.
    fn key(&self, scope: &Scope, ip: IpAddr) -> Key {
        (ip, scope.clone(), self.node().filter(|_| *scope == Scope::Node))
    }
}

fn addresses_of(view: &TaskView) -> impl Iterator<Item = (Scope, IpAddr)> {
    let own = view.task.endpoints.iter().map(|it| (Scope::Own(it.network.clone()), it.ip));
    own.chain(view.task.docker.iter().map(|it| (Scope::of_docker(&it.network), it.ip.into())))
}

type Key = (IpAddr, Scope, Option<NodeId>);

/// All workloads of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Directory {
    workloads: Vec<Workload>,
    /// The indices of the workloads that have each address. Several processes of a node share its address.
    holders: BTreeMap<Key, Vec<usize>>,
    by_name: BTreeMap<String, Vec<usize>>,
    /// See [`Container::project_services`]. The key is the project.
    project_services: BTreeMap<String, BTreeSet<String>>,
}

impl Directory {
    /// Reads all services, tasks and containers.
    pub fn of(snapshot: &Snapshot) -> Self {
        let containers = snapshot.containers.iter();
        let containers = containers.map(|(at, it)| Workload::of(snapshot, at.clone(), Some(it)));
        let tasks = snapshot.tasks.iter().map(|(id, view)| (id.clone(), view.node));
        let tasks = tasks.filter(|at| !snapshot.containers.contains_key(at));
        let unserved = snapshot
            .unserved_services
            .values()
            .filter(|it| !it.service.removed && !snapshot.services.contains_key(&it.service.id));
        let services = snapshot
            .services
            .values()
            .chain(unserved)
            .map(|view| Workload::of_service(&view.service));
        let tasks = tasks.map(|at| Workload::of(snapshot, at, None));
        let mut all = Self {
            workloads: containers.chain(tasks).chain(services).collect(),
            ..Self::default()
        };
        for container in snapshot.containers.values().filter(|it| !it.project_services.is_empty()) {
            let known = all.project_services.entry(container.project.clone().unwrap_or_default());
            known.or_default().extend(container.project_services.iter().cloned());
        }
        let mut starts: BTreeMap<Key, u64> = BTreeMap::new();
        for (at, workload) in all.workloads.iter().enumerate() {
            for name in &workload.names {
                all.by_name.entry(name.clone()).or_default().push(at);
            }
            for (scope, ip) in &workload.addresses {
                let key = workload.key(scope, *ip);
                // The end of the address's last holder may not be known yet. Without a start, either may be the later one.
                let start = starts.entry(key.clone()).or_default();
                let holders = all.holders.entry(key).or_default();
                if workload.started_ms > *start {
                    holders
                        .retain(|it| all.workloads.get(*it).is_some_and(|it| it.started_ms == 0));
                    *start = workload.started_ms;
                }
                if workload.started_ms == *start || workload.started_ms == 0 {
                    holders.push(at);
                }
            }
        }
        all
    }

    /// Returns all workloads.
    pub fn workloads(&self) -> &[Workload] {
        &self.workloads
    }

    /// Returns the workloads that a name or a pattern means within a project.
    pub fn named<'a>(&'a self, project: Option<&str>, name: &str) -> Vec<&'a Workload> {
        let own = project.map(|project| format!("{project}_{name}"));
        // The project `shop_old` has names that begin like those of `shop`.
        let is_own = |at: &&usize| {
            self.workloads.get(**at).is_some_and(|it| it.project.as_deref() == project)
        };
        let matching = |pattern: &str| -> Vec<&'a usize> {
            let start = pattern.split('*').next().unwrap_or_default();
            let near = self.by_name.range(start.to_owned()..);
            let near = near.take_while(|(it, _)| it.starts_with(start));
            near.filter(|(it, _)| fits(pattern, it)).flat_map(|(_, all)| all).collect()
        };
        let mut found: BTreeSet<&usize> =
            own.iter().flat_map(|own| matching(own)).filter(is_own).collect();
        if found.is_empty() || name.contains('*') {
            let is_reserved = self.is_project_service(project, name);
            found.extend(matching(name).into_iter().filter(|at| !is_reserved || is_own(at)));
        }
        found.into_iter().filter_map(|at| self.workloads.get(*at)).collect()
    }

    /// Returns true if a project of Compose has a service of this name. No container outside it can then take the name.
    pub fn is_project_service(&self, project: Option<&str>, name: &str) -> bool {
        project.and_then(|it| self.project_services.get(it)).is_some_and(|it| it.contains(name))
    }

    /// Returns the workload that has an address, as another one sees it.
    pub fn at(&self, viewer: &Workload, ip: IpAddr) -> Option<&Workload> {
        let scopes = viewer.addresses.iter().map(|(scope, _)| scope);
        let mut scopes = scopes.filter(|it| **it != Scope::Node).chain([&Scope::Node, &Scope::Lan]);
        let holders = scopes.find_map(|scope| self.holders.get(&viewer.key(scope, ip)))?;
        self.workloads.get(*holders.last()?)
    }

    /// Returns the addresses that a workload has for another one.
    pub fn addresses<'a>(
        &'a self,
        of: &'a Workload,
        viewer: &'a Workload,
    ) -> impl Iterator<Item = IpAddr> + 'a {
        let shared = of.addresses.iter().filter(move |(scope, ip)| {
            let is_shared = of.shares(scope, viewer);
            let holders = is_shared.then(|| self.holders.get(&of.key(scope, *ip))).flatten();
            let mut holders =
                holders.into_iter().flatten().filter_map(|at| self.workloads.get(*at));
            holders.any(|holder| holder.place == of.place)
        });
        shared.map(|(_, ip)| *ip)
    }

    /// Returns the addresses of the workloads that one of a workload's rules means.
    pub fn meant(&self, owner: &Workload, peer: &Peer) -> BTreeSet<IpAddr> {
        let of = |workload| self.addresses(workload, owner);
        match peer {
            Peer::Name(name) => {
                self.named(owner.project.as_deref(), name).into_iter().flat_map(of).collect()
            }
            Peer::Range(range) => {
                self.workloads.iter().flat_map(of).filter(|ip| range.contains(*ip)).collect()
            }
            Peer::Internet => BTreeSet::new(),
        }
    }

    /// Judges a call between two workloads by one list of one of them. Returns `None` if `owner` has no such list, and otherwise
    /// the rule that allows the call, if there is one.
    pub fn judge(
        &self,
        (owner, side): (&Workload, Side),
        other: &Workload,
        target: Target,
    ) -> Option<Option<Rule>> {
        let means = |peer: &Peer| match peer {
            Peer::Name(name) => self.named(owner.project.as_deref(), name).contains(&other),
            Peer::Range(range) => self.addresses(other, owner).any(|ip| range.contains(ip)),
            Peer::Internet => false,
        };
        let mut rules = owner.rules.as_ref()?.of(side)?.into_iter();
        Some(rules.find(|rule| rule.ports.allows(target) && means(&rule.peer)))
    }
}

impl Snapshot {
    /// Returns the addresses that a node itself has on one of Portolan's networks.
    pub fn addresses_of_node(&self, network: &str, node: &NodeId) -> Vec<IpAddr> {
        let view = self.networks.values().find(|view| view.network.name.as_str() == network);
        let slice = view.and_then(|view| view.slices.get(node)?.first());
        let sources = slice
            .filter(|_| network == INGRESS_NETWORK)
            .into_iter()
            .flat_map(claims::source_addresses);
        sources.chain(slice.map(|it| it.prefix.ip())).map(IpAddr::from).collect()
    }
}
