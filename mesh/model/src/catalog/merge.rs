//! Merges all records into one snapshot.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use imbl::OrdMap;

use super::{Held, Owner, Owners, floating};
use crate::{
    CanaryLinks, Network, NetworkName, NetworkView, NodeId, NodeState, PortHolders, Problem, Reach,
    RecordKey, Roles, Service, ServiceId, ServiceView, Slice, Snapshot, Standing, Task, TaskState,
    TaskView, canary, claims,
};

/// A task with its node.
type Owned<'a> = (NodeId, &'a Owner, &'a Arc<Task>);

/// Merges everything. The result shares unchanged objects with the last snapshot.
pub(super) fn merge(owners: &Owners<'_>, roles: &Arc<Roles>, last: &Snapshot) -> Snapshot {
    let mut snapshot = Snapshot { roles: Arc::clone(roles), ..Snapshot::empty(last.me) };
    let mut services: BTreeMap<ServiceId, Declared<Service>> = BTreeMap::new();
    let mut networks: BTreeMap<NetworkName, Declared<Network>> = BTreeMap::new();
    let mut tasks: Vec<Owned<'_>> = Vec::new();
    let (mut containers, mut unserved) = (BTreeMap::new(), BTreeMap::new());
    let (mut addresses, mut placements, mut ended) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (&node, owner) in owners {
        let has_left = owner.has_left();
        // The copies of restricted workers prove nothing, so the declarations of a signer outlast it, as copies.
        let is_gone =
            roles.is_restricted() && roles.is_signer(node) && (has_left || owner.node().is_none());
        let declarer = |key| (!is_gone && owner.declares(key)).then_some(node);
        if !has_left && !is_gone && matches!(owner.reach, Reach::Silent { .. }) {
            snapshot.silent.insert(node);
        }
        for (key, record) in &owner.records {
            match record {
                Held::NodeSlices(attach) => snapshot
                    .claimed
                    .entry(attach.network.clone())
                    .or_default()
                    .extend(attach.slices.iter().map(|slice| (node, *slice))),
                Held::Key => {
                    if let RecordKey::Ended(task) = key {
                        ended.insert(task);
                    }
                }
                Held::Network(it) if is_gone || !has_left => {
                    Declared::add(&mut networks, it.name.clone(), declarer(key), it);
                }
                Held::Service(it) if is_gone || !has_left => {
                    Declared::add(&mut services, it.id.clone(), declarer(key), it);
                }
                _ if has_left => {}
                Held::Network(_) | Held::Service(_) => {}
                Held::Node(record) => {
                    let nodes =
                        if owner.visible { &mut snapshot.nodes } else { &mut snapshot.away };
                    nodes.insert(node, Arc::clone(record));
                }
                Held::Unserved(it) => Declared::add(&mut unserved, it.id.clone(), Some(node), it),
                Held::Task(task) => tasks.push((node, owner, task)),
                Held::Container(it) => {
                    containers.insert((it.id.clone(), node), Arc::clone(it));
                }
                Held::Floating(record) => addresses.push((node, &**record)),
                Held::Placement(placement) => placements.push((owner.visible, placement)),
            }
        }
    }
    tasks.retain(|(.., task)| !ended.contains(&task.id));
    // If two nodes have a task with the same id, that of a node which is not away counts, then that
    // of the smaller node id.
    tasks.sort_by_key(|(_, owner, task)| (&task.id, !owner.visible));
    tasks.dedup_by(|(.., later), (.., first)| later.id == first.id);
    merge_networks(owners, networks, &mut snapshot);
    let (services, removed) = merge_services(services, tasks_by_service(&tasks), &snapshot);
    snapshot.services = renewed(&last.services, services);
    snapshot.removed_services = renewed(&last.removed_services, removed);
    let unserved =
        unserved.into_iter().map(|(id, it)| (id, ServiceView::unserved(it.winner, it.by)));
    snapshot.unserved_services = renewed(&last.unserved_services, unserved);
    let views = tasks.iter().map(|(node, owner, task)| {
        (task.id.clone(), task_view(*node, owner.reach, task, &snapshot))
    });
    snapshot.tasks = renewed(&last.tasks, views);
    containers.retain(|(id, _), _| !ended.contains(id));
    snapshot.containers = renewed(&last.containers, containers);
    snapshot.addresses = floating::merge(&addresses, &snapshot);
    // A manager whose agent is away has missed the changes since.
    let is_current = placements.iter().any(|(is_visible, _)| *is_visible);
    placements.retain(|(is_visible, _)| *is_visible == is_current);
    let placements =
        placements.into_iter().map(|(_, it)| (NodeId::of_name(&it.node), Arc::clone(it)));
    snapshot.placements = placements.collect();
    snapshot
}

/// Merges the records of one service into a snapshot that has all else. Call this only if workers are not restricted.
///
/// Returns false and changes nothing if the result depends on other services, or affects them.
pub(super) fn merge_one_service(
    owners: &BTreeMap<NodeId, Owner>,
    id: &ServiceId,
    snapshot: &mut Snapshot,
) -> bool {
    let key = RecordKey::Service(id.clone());
    let mut declared = BTreeMap::new();
    for (node, owner) in owners.iter().filter(|(_, owner)| !owner.has_left()) {
        if let Some(Held::Service(service)) = owner.records.get(&key) {
            let declarer = owner.declares(&key).then_some(*node);
            Declared::add(&mut declared, id.clone(), declarer, service);
        }
    }

    let known = snapshot.services.get(id);
    let old = known.map(|view| &view.service);
    let new = declared.get(id).map(|declared| &declared.winner).filter(|winner| !winner.removed);
    if old.into_iter().chain(new).any(|service| concerns_others(service, snapshot)) {
        return false;
    }

    let tasks: Vec<&Task> = if known.is_some() {
        snapshot.tasks_of(id).map(|view| &*view.task).collect()
    } else {
        let all = snapshot.tasks.values().map(|view| &*view.task);
        all.filter(|task| task.service.as_ref() == Some(id)).collect()
    };
    let (mut services, mut removed) = merge_services(declared, [(id, tasks)].into(), snapshot);
    set(&mut snapshot.services, id, services.remove(id));
    set(&mut snapshot.removed_services, id, removed.remove(id));
    true
}

/// Returns true if a service has floating addresses, may be linked with a canary, or competes for a port or a name.
fn concerns_others(service: &Service, snapshot: &Snapshot) -> bool {
    let is_rival = |other: &Service| {
        let is_contested = |port| other.ports.iter().any(|theirs| theirs.conflicts(port));
        other.name.eq_ignore_ascii_case(&service.name)
            || other.canary.as_ref().is_some_and(|canary| service.name.ends_with(&canary.of))
            || service.ports.iter().any(is_contested)
    };
    let mut all = snapshot.services.values().map(|view| &view.service);

    service.floating.is_some()
        || service.canary.is_some()
        || all.any(|other| is_rival(other) && other.id != service.id)
}

fn set<V: Clone>(map: &mut OrdMap<ServiceId, V>, id: &ServiceId, value: Option<V>) {
    match value {
        Some(value) => map.insert(id.clone(), value),
        None => map.remove(id),
    };
}

/// Returns a task with the state and the standing that follow from its node. The snapshot must
/// have the nodes and the services.
pub(super) fn task_view(
    node: NodeId,
    reach: Reach,
    task: &Arc<Task>,
    snapshot: &Snapshot,
) -> TaskView {
    let node_state = snapshot.node(&node).map_or(NodeState::Up, |node| node.state);
    let standing = match (reach, node_state) {
        (Reach::Silent { .. }, _) => {
            let service = task.service.as_ref().and_then(|id| snapshot.services.get(id));
            let is_lost = is_lost(reach, service.map(|view| &*view.service));
            if is_lost { Standing::Lost } else { Standing::Silent }
        }
        (_, NodeState::Leaving) => Standing::Leaving,
        (Reach::Unattended, NodeState::Up) => Standing::Unattended,
        _ => Standing::Normal,
    };
    let drains =
        task.service.is_some() && (node_state, standing) != (NodeState::Up, Standing::Normal);
    let state = match task.state {
        TaskState::Healthy | TaskState::Draining if standing >= Standing::Silent => {
            TaskState::Unhealthy
        }
        TaskState::Healthy if drains => TaskState::Draining,
        state => state,
    };
    TaskView { task: Arc::clone(task), node, state, standing }
}

/// Returns true if a node has been silent for longer than the connections of a service wait.
pub(super) fn is_lost(reach: Reach, service: Option<&Service>) -> bool {
    let timeout = service.and_then(|service| service.node_timeout_ms);
    let timeout = timeout.unwrap_or(Service::DEFAULT_NODE_TIMEOUT_MS);
    matches!(reach, Reach::Silent { counted_ms: Some(ms) } if ms >= timeout)
}

/// Builds a map from sorted entries. It starts from the last map, so that both share unchanged
/// entries.
fn renewed<K: Ord + Clone, V: PartialEq + Clone>(
    last: &OrdMap<K, V>,
    entries: impl IntoIterator<Item = (K, V)>,
) -> OrdMap<K, V> {
    let mut map = last.clone();
    let mut before = last.iter().peekable();
    for (key, value) in entries {
        while let Some((gone, _)) = before.next_if(|(old, _)| **old < key) {
            map.remove(gone);
        }
        let known = before.next_if(|(old, _)| **old == key);
        if known.is_none_or(|(_, old)| *old != value) {
            map.insert(key, value);
        }
    }
    for (gone, _) in before {
        map.remove(gone);
    }
    map
}

/// Returns the tasks of each service in the given order.
fn tasks_by_service<'a>(tasks: &[Owned<'a>]) -> HashMap<&'a ServiceId, Vec<&'a Task>> {
    let mut all: HashMap<&ServiceId, Vec<&Task>> = HashMap::new();
    for (.., task) in tasks {
        if let Some(service) = &task.service {
            all.entry(service).or_default().push(task);
        }
    }
    all
}

fn merge_networks(
    owners: &Owners<'_>,
    declared: BTreeMap<NetworkName, Declared<Network>>,
    snapshot: &mut Snapshot,
) {
    let mut declared = declared;
    let ingress = claims::ingress_network();
    declared
        .entry(ingress.name.clone())
        .or_insert_with(|| Declared { winner: Arc::new(ingress), by: BTreeSet::new() });
    let mut kept: Vec<Arc<Network>> = Vec::new();
    let mut by_age: Vec<_> = declared.into_iter().collect();
    // Every node is on the ingress network, so no other network may take its VNI or subnet.
    let built_in = NetworkName::ingress();
    by_age.sort_by_key(|(name, d)| (*name != built_in, d.age(d.winner.created_ms), name.clone()));
    for (name, declared) in by_age {
        let network = declared.winner;
        if network.removed {
            snapshot.removed_networks.insert(name, network);
            continue;
        }
        let mut problems = Vec::new();
        for older in &kept {
            if older.vni == network.vni {
                problems.push(Problem(format!(
                    "vni {} is already used by network {}",
                    network.vni, older.name
                )));
            }
            if older.overlaps(&network) {
                problems.push(Problem(format!(
                    "subnet {} overlaps {} of network {}",
                    network.subnet, older.subnet, older.name
                )));
            }
        }
        let claims = snapshot.claimed.get(&name).map_or(&[][..], Vec::as_slice);
        let slices = uncontested(claims)
            .filter(|(node, _)| owners.get(node).is_some_and(|owner| !owner.has_left()))
            .fold(BTreeMap::<NodeId, Vec<Slice>>::new(), |mut all, (node, slice)| {
                all.entry(node).or_default().push(slice);
                all
            });
        if problems.is_empty() {
            kept.push(Arc::clone(&network));
        }
        snapshot
            .networks
            .insert(name, NetworkView { network, declared_by: declared.by, slices, problems });
    }
}

/// Returns the valid slices. If two slices overlap, the older claim wins, then the smaller node id.
fn uncontested(claims: &[(NodeId, Slice)]) -> impl Iterator<Item = (NodeId, Slice)> {
    // In this order, the prefixes that overlap with one and come after it follow it directly.
    let mut by_address: Vec<&(NodeId, Slice)> = claims.iter().collect();
    by_address.sort_by_key(|(_, slice)| (slice.prefix.network(), slice.prefix.prefix()));
    let mut lost = BTreeSet::new();
    let mut rest = by_address.as_slice();
    while let [first, later @ ..] = rest {
        let overlapping =
            later.iter().take_while(|(_, slice)| first.1.prefix.overlaps(slice.prefix));
        for other in overlapping.filter(|(node, _)| *node != first.0) {
            let age = |(node, slice): &(NodeId, Slice)| (slice.claimed_ms, *node);
            lost.insert(if age(first) < age(other) { **other } else { **first });
        }
        rest = later;
    }
    claims.iter().copied().filter(move |claim| !lost.contains(claim))
}

/// Returns the services, and the removed services whose declarations nodes still publish.
fn merge_services(
    declared: BTreeMap<ServiceId, Declared<Service>>,
    mut tasks: HashMap<&ServiceId, Vec<&Task>>,
    snapshot: &Snapshot,
) -> (BTreeMap<ServiceId, ServiceView>, BTreeMap<ServiceId, Arc<Service>>) {
    let (mut services, mut removed) = (BTreeMap::new(), BTreeMap::new());
    let mut by_age: Vec<_> = declared.into_iter().collect();
    by_age.sort_by_key(|(id, d)| (d.age(d.winner.created_ms), id.clone()));
    let mut taken = PortHolders::<String>::default();
    let mut spellings: HashMap<(String, NetworkName), String> = HashMap::new();
    for (id, declared) in by_age {
        let service = declared.winner;
        if service.removed {
            removed.insert(id, service);
            continue;
        }
        let mut problems = Vec::new();
        let ports = service
            .ports
            .iter()
            .filter(|port| match taken.conflicting(**port).find(|(other, _)| port.excludes(other)) {
                Some((_, holder)) => {
                    let holder = holder.as_str();
                    let (by, holder) = if holder == service.name {
                        ("an older service of the same name".to_owned(), "the older one")
                    } else {
                        (format!("service {holder}"), holder)
                    };
                    problems.push(Problem(format!(
                        "port {}/{} is already published by {by}; publish another one, or remove {holder}",
                        port.published, port.protocol
                    )));
                    false
                }
                None => true,
            })
            .copied()
            .collect::<Vec<_>>();
        taken.add(&service.name, &ports);
        for place in &service.networks {
            if !snapshot.networks.contains_key(&place.name) {
                problems.push(Problem(format!("network {} is not declared", place.name)));
            }
            let name = (service.name.to_ascii_lowercase(), place.name.clone());
            let older = spellings.entry(name).or_insert_with(|| service.name.clone());
            if *older != service.name {
                problems.push(Problem(format!(
                    "DNS cannot tell its name from {older}, so on network {} both names resolve to the tasks of both services; rename one",
                    place.name
                )));
            }
        }
        let mut own = tasks.remove(&id).unwrap_or_default();
        // The sort is stable, so tasks of one slot stay sorted by id.
        own.sort_by_key(|task| task.slot);
        services.insert(
            id,
            ServiceView {
                service,
                declared_by: declared.by,
                ports,
                tasks: own.into_iter().map(|task| task.id.clone()).collect(),
                problems,
                links: CanaryLinks::default(),
            },
        );
    }
    canary::link(&mut services);
    (services, removed)
}

/// The declarations of one object: the one that counts, and the nodes that declare it. Nodes that
/// only repeat it are not listed.
struct Declared<T> {
    winner: Arc<T>,
    by: BTreeSet<NodeId>,
}

/// An object with a version. Of two declarations, the one with the greater version counts.
trait Versioned: Eq {
    fn version(&self) -> (u64, u64);
}

impl Versioned for Service {
    fn version(&self) -> (u64, u64) {
        let (turn, version) = self.version();
        (turn.into(), version)
    }
}

impl Versioned for Network {
    /// If two nodes declare a network without knowing of each other, the older declaration counts.
    fn version(&self) -> (u64, u64) {
        (self.spec_version, u64::MAX - self.created_ms)
    }
}

impl<T> Declared<T> {
    /// Returns the order in which objects get ports, names and subnets. Objects that nodes only
    /// repeat come last, so that they take nothing from the others.
    fn age(&self, created_ms: u64) -> (bool, u64) {
        (self.by.is_empty(), created_ms)
    }
}

impl<T: Versioned> Declared<T> {
    /// Adds a declaration. Nodes must be added in the order of their ids: of two declarations with
    /// the same version, the first one counts.
    fn add<K: Ord>(all: &mut BTreeMap<K, Self>, key: K, by: Option<NodeId>, declaration: &Arc<T>) {
        let new = || Self { winner: Arc::clone(declaration), by: by.into_iter().collect() };
        let declared = all.entry(key).or_insert_with(new);
        if declaration.version() > declared.winner.version() {
            *declared = new();
        } else if *declaration == declared.winner {
            declared.by.extend(by);
        }
    }
}
