//! The network namespaces of this node's containers and tasks. Rules and the map work on them, and the runner publishes their names.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::UdpSocket,
    sync::Arc,
};

use ipnetwork::IpNetwork;
use portolan_docker::{EngineView, NamedContainer, NetnsLocation};
use portolan_model::{Container, NetworkContext, Rules, Scope, Snapshot, Subnet, TaskId, Workload};
use portolan_overlay::{ContainerNetns, NetnsRef};
use tokio::{sync::watch, task::block_in_place};

/// The attached tasks that no engine runs.
pub(crate) type OtherTasks = BTreeMap<TaskId, NetnsRef>;

/// The places of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Inventory {
    pub all: Arc<Vec<Sandbox>>,
    /// False until the engine has listed its containers.
    pub is_complete: bool,
}

/// A container or a task, or several containers that share a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sandbox {
    pub id: TaskId,
    /// `None` for a task that no engine runs.
    pub record: Option<Container>,
    /// The namespace, or the reason why it is of no use.
    pub netns: Result<Netns, String>,
    pub network: NetworkContext,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Netns {
    pub at: NetnsRef,
    number: u64,
    /// The number by which eBPF programs know it. Linux tells it from 5.14 on.
    pub cookie: Option<u64>,
    /// The namespace's addresses when it was found.
    addresses: Vec<IpNetwork>,
}

impl Netns {
    fn read(at: NetnsRef) -> Result<Self, String> {
        let failed = |error| format!("its network namespace {at} cannot be entered ({error})");
        let inside = ContainerNetns::open(&at).map_err(failed)?.ok_or(OF_THE_NODE)?;
        let (number, addresses) =
            (inside.number().map_err(failed)?, inside.addresses().map_err(failed)?);
        Ok(Self { cookie: inside.run(portolan_ebpf::netns_cookie).ok(), number, addresses, at })
    }

    #[cfg(test)]
    pub(crate) const fn with_cookie(cookie: u64) -> Self {
        Self { at: NetnsRef::Pid(0), number: cookie, cookie: Some(cookie), addresses: Vec::new() }
    }

    /// Returns `None` if it has ended.
    pub(crate) fn open(&self) -> Option<ContainerNetns> {
        ContainerNetns::open(&self.at)
            .ok()?
            .filter(|it| it.number().is_ok_and(|it| it == self.number))
    }
}

pub(crate) const OF_THE_NODE: &str = "it uses the node's own network";

impl Sandbox {
    pub(crate) fn workload(&self, snapshot: &Snapshot) -> Workload {
        Workload::of(snapshot, (self.id.clone(), snapshot.me), self.record.as_ref())
    }

    /// Adds a container that shares the namespace. What one of them allows is allowed.
    fn share_with(&mut self, other: Self) {
        self.network.subnets.extend(other.network.subnets);
        self.network.published.extend(other.network.published);
        let Some((own, other)) = self.record.as_mut().zip(other.record) else { return };
        own.names.extend(other.names);
        own.addresses.extend(other.addresses);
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

/// Follows the engine and the other tasks. While the engine is away, its last containers stay.
pub(crate) async fn follow(
    mut docker: Option<watch::Receiver<EngineView>>,
    mut others: watch::Receiver<OtherTasks>,
    places: watch::Sender<Inventory>,
) {
    let mut found = BTreeMap::new();
    loop {
        let known = docker.as_mut().and_then(|it| it.borrow_and_update().known.clone());
        let known = known.filter(|it| !it.observed.awaits_containers);
        let tasks = others.borrow_and_update().clone();
        let containers = known.as_ref().map_or(&[][..], |it| &it.wanted.containers);
        let all = Arc::new(block_in_place(|| read(containers, tasks, &mut found)));
        let now = Inventory { all, is_complete: docker.is_none() || known.is_some() };
        places.send_if_modified(|before| std::mem::replace(before, now) != *before);
        let engine = async {
            match &mut docker {
                Some(docker) => docker.changed().await,
                None => std::future::pending().await,
            }
        };
        let changed = tokio::select! { it = engine => it, it = others.changed() => it };
        if changed.is_err() {
            return;
        }
    }
}

/// `found` has the namespaces by the ids and the starts of their containers.
fn read(
    containers: &[NamedContainer],
    tasks: OtherTasks,
    found: &mut BTreeMap<(TaskId, u64), Netns>,
) -> Vec<Sandbox> {
    let mut before = std::mem::take(found);
    let mut enter = |key: (TaskId, u64), at: NetnsRef| {
        let known = before.remove(&key).filter(|it| it.at == at);
        let netns = known.map_or_else(|| Netns::read(at), Ok)?;
        Ok(found.entry(key).or_insert(netns).clone())
    };
    let mut containers: Vec<&NamedContainer> = containers.iter().collect();
    containers
        .sort_by_key(|it| (it.record.service.is_none(), it.is_placeholder, it.record.started_ms));
    let mut all = Vec::new();
    for NamedContainer { record, place, network, .. } in containers {
        let key = (record.id.clone(), record.started_ms);
        let netns = match place {
            NetnsLocation::Netns(path) => enter(key, NetnsRef::Path(path.clone())),
            NetnsLocation::Pid(pid) => enter(key, NetnsRef::Pid(*pid)),
            NetnsLocation::Node => Err(OF_THE_NODE.to_owned()),
        };
        all.push(Sandbox {
            id: record.id.clone(),
            record: Some(record.clone()),
            netns,
            network: network.clone(),
        });
    }
    for (id, at) in tasks {
        let netns = enter((id.clone(), 0), at);
        all.push(Sandbox { id, record: None, netns, network: NetworkContext::default() });
    }
    let (mut shared, mut alone) = (BTreeMap::<u64, Sandbox>::new(), Vec::new());
    for place in all {
        match place.netns.as_ref().map(|netns| shared.entry(netns.number)) {
            Ok(Entry::Vacant(entry)) => drop(entry.insert(place)),
            Ok(Entry::Occupied(mut first)) => first.get_mut().share_with(place),
            Err(_) => alone.push(place),
        }
    }
    shared.values_mut().for_each(Sandbox::find_addresses);
    shared.into_values().chain(alone).collect()
}
