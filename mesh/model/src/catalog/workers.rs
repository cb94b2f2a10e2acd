//! Leaves out what restricted workers may not publish. The catalog keeps all records, and applies this before each merge. So a
//! promotion or a demotion takes effect at once.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use ipnetwork::Ipv4Network;

use super::{
    Held, Owner, Owners,
    contest::{Claims, Contests},
};
use crate::{
    Encryption, Floating, NetworkName, Node, NodeId, RecordKey, Roles, Slice, Snapshot, Task,
    TaskId, Verdicts, claims,
};

/// What the last pass has found, apart from the records.
#[derive(Debug, Clone, Default)]
pub(super) struct Outcome {
    /// The claims that are valid.
    incumbents: Claims,
    pub lost_claims: Claims,
    /// True if two nodes publish tasks with one id.
    pub has_twins: bool,
}

/// The inputs of one pass.
pub(super) struct Filter<'a> {
    pub owners: &'a BTreeMap<NodeId, Owner>,
    pub roles: &'a Roles,
    pub verdicts: &'a Verdicts,
    /// See [`super::Catalog::set_roles`].
    pub is_new: bool,
    pub last: &'a Snapshot,
}

impl<'a> Filter<'a> {
    /// Returns the records that count. Replaces the outcome of the last pass.
    pub(super) fn apply(&self, outcome: &mut Outcome) -> Owners<'a> {
        let incumbents = std::mem::take(outcome).incumbents;
        if !self.roles.is_restricted() {
            return self.owners.iter().map(|(node, it)| (*node, Cow::Borrowed(it))).collect();
        }
        let keys = self.signers().flat_map(|(_, owner)| owner.records.keys());
        let overruled = keys.filter_map(|key| match key {
            RecordKey::Overruled(node, range) => Some((*node, *range)),
            _ => None,
        });
        let overruled: Claims = overruled.collect();
        let owners = self.owners.iter().map(|(node, owner)| (*node, self.permitted(*node, owner)));
        let mut owners: Owners<'a> = owners.collect();
        self.drop_stray_slices(&mut owners);
        let (roles, incumbents) = (self.roles, &incumbents);
        let (valid, lost) = Default::default();
        let mut contests = Contests { roles, incumbents, overruled, valid, lost };
        let slices = settle_claims(&mut owners, &mut contests);
        for (node, owner) in owners.iter_mut().filter(|(node, _)| self.is_other_worker(**node)) {
            let verdict = self.verdicts.workers.get(node);
            owner.to_mut().records.retain(|_, record| match record {
                Held::Task(task) => {
                    let holder = |network: &NetworkName, ip| {
                        let mut all = slices.get(network)?.iter();
                        all.find(|(_, slice)| slice.prefix.contains(ip)).map(|(node, _)| *node)
                    };
                    verdict.is_none_or(|it| it.upholds(task)) && !trespasses(*node, task, holder)
                }
                _ => true,
            });
            for (id, most) in self.verdicts.lowered_weights.get(node).into_iter().flatten() {
                let record = owner.to_mut().records.get_mut(&RecordKey::Task(id.clone()));
                if let Some(Held::Task(task)) = record {
                    Arc::make_mut(task).weight = task.weight.min(*most);
                }
            }
        }
        outcome.has_twins = self.separate_twins(&mut owners);
        (outcome.incumbents, outcome.lost_claims) = (contests.valid, contests.lost);
        owners
    }

    fn signers(&self) -> impl Iterator<Item = (&'a NodeId, &'a Owner)> {
        self.owners.iter().filter(|(node, _)| self.roles.is_signer(**node))
    }

    fn is_other_worker(&self, node: NodeId) -> bool {
        node != self.last.me && !self.roles.is_signer(node)
    }

    /// Returns the records that a node's role allows.
    fn permitted(&self, node: NodeId, owner: &'a Owner) -> Cow<'a, Owner> {
        if self.roles.is_signer(node) {
            return Cow::Borrowed(owner);
        }
        let records = owner.records.iter().filter_map(|(key, record)| {
            let record = match record {
                Held::NodeSlices(_) | Held::Task(_) | Held::Container(_) => Some(record.clone()),
                _ if node == self.last.me => self.of_this_worker(owner, key, record),
                _ => self.of_other_worker(node, key, record),
            };
            Some((key.clone(), record?))
        });
        Cow::Owned(Owner { records: records.collect(), ..*owner })
    }

    /// A worker has its copies and its settings from signers, and can rely on its own disk.
    fn of_this_worker(&self, own: &Owner, key: &RecordKey, record: &Held) -> Option<Held> {
        let is_missing = || self.signers().all(|(_, signer)| !signer.records.contains_key(key));
        let counts = match record {
            Held::Floating(it) if self.is_new => {
                return Some(Held::Floating(Box::new(Floating {
                    declaration: None,
                    ..*it.clone()
                })));
            }
            Held::Node(_) | Held::Floating(_) => true,
            // A signer that has lost its state declares another subnet, until it has learned the right one.
            Held::Network(it) if it.name == NetworkName::ingress() => !self.is_new || is_missing(),
            Held::Network(_) => !own.declares(key) && is_missing(),
            Held::Service(it) => {
                is_missing()
                    && !own.declares(key)
                    && own.tasks().any(|task| task.service.as_ref() == Some(&it.id))
            }
            _ => matches!(key, RecordKey::Repeat(_)),
        };
        counts.then(|| record.clone())
    }

    fn of_other_worker(&self, node: NodeId, key: &RecordKey, record: &Held) -> Option<Held> {
        match record {
            Held::Node(it) if NodeId::of_name(&it.name) == node => {
                Some(Held::Node(Arc::new(self.node_record(it))))
            }
            Held::Floating(it) => {
                Some(Held::Floating(Box::new(self.floating_record(node, key, it))))
            }
            Held::Network(it) if it.name == NetworkName::ingress() => self
                .is_witnessed(|other| other.records.get(key) == Some(record))
                .then(|| record.clone()),
            _ => None,
        }
    }

    fn node_record(&self, record: &Node) -> Node {
        let mut node = Node { max_records: None, ..record.clone() };
        // Block lists would skip the networks of these addresses.
        let addresses = record.addresses.iter().take(Node::MAX_WORKER_ADDRESSES);
        node.addresses = addresses.map(|it| it.ip().into()).collect();
        // Other nodes would encrypt that port instead of Docker's.
        if let Some(encryption) = &mut node.encryption {
            encryption.swarm_port = None;
        }
        let settings = |it: Encryption| (it.setting, it.docker.map(|docker| docker.setting));
        let agrees = |other: &Owner| {
            other
                .node()
                .is_some_and(|it| it.encryption.map(settings) == record.encryption.map(settings))
        };
        if let Some(encryption) = node.encryption.as_mut().filter(|_| !self.is_witnessed(agrees)) {
            // A worker may say that it has heard of a setting, but not announce a later one.
            let sources = self.owners.iter().filter(|(node, _)| !self.is_other_worker(**node));
            let nodes = sources.filter(|(_, it)| !it.has_left()).filter_map(|(_, it)| it.node());
            let known = nodes.filter_map(|it| it.encryption.map(settings));
            let latest = known.clone().map(|it| it.0).max().unwrap_or_default();
            encryption.setting = encryption.setting.min(latest);
            let latest = known.filter_map(|it| it.1).max().unwrap_or_default();
            encryption.docker.iter_mut().for_each(|it| it.setting = it.setting.min(latest));
        }
        node
    }

    fn floating_record(&self, node: NodeId, key: &RecordKey, record: &Floating) -> Floating {
        let mut own = record.clone();
        let agrees = |other: &Owner| matches!(other.records.get(key), Some(Held::Floating(it)) if it.declaration == record.declaration);
        own.declaration.take_if(|_| !self.is_witnessed(agrees));
        // Each node finds out by itself whether another host has the address.
        own.part.forbids = false;
        let view = self.last.addresses.get(&record.ip);
        let listed = view.and_then(|it| it.options.as_ref()).map_or(&[][..], |it| &it.nodes);
        if !listed.is_empty() && listed.iter().all(|name| NodeId::of_name(name) != node) {
            own.part.candidate = None;
            // A holder that has just been excluded keeps the address until a successor, who has to see its claim, takes it.
            let held = view.and_then(|it| it.parts.get(&node)?.claim.as_ref());
            own.part
                .claim
                .take_if(|it| it.is_pending || held.is_none_or(|held| held.term != it.term));
        }
        own
    }

    /// See [`Snapshot::is_recovering`].
    pub(super) fn is_recovering(&self) -> bool {
        let me = self.last.me;
        self.is_new && self.roles.is_signer(me) && self.signers().all(|(node, _)| *node == me)
    }

    /// Returns true if this node is recovering, and most workers remember the same.
    fn is_witnessed(&self, agrees: impl Fn(&Owner) -> bool) -> bool {
        let witnesses = self.roles.workers.keys().filter_map(|node| self.owners.get(node));
        self.is_recovering()
            && 2 * witnesses.filter(|it| agrees(it)).count() > self.roles.workers.len()
    }

    /// Drops the slices of other workers that are in no network, or among its virtual addresses.
    fn drop_stray_slices(&self, owners: &mut Owners<'_>) {
        let mut ranges: BTreeMap<NetworkName, BTreeSet<Ipv4Network>> = BTreeMap::new();
        for network in owners.values().flat_map(|owner| owner.networks()) {
            ranges.entry(network.name.clone()).or_default().insert(network.own_addresses());
        }
        for (_, owner) in owners.iter_mut().filter(|(node, _)| self.is_other_worker(**node)) {
            retain_slices(owner.to_mut(), |network, slice| {
                ranges.get(network).into_iter().flatten().any(|range| {
                    slice.prefix.is_subnet_of(*range)
                        && !slice.prefix.overlaps(claims::vip_range(*range))
                })
            });
        }
    }

    /// Gives a task another id if another node has its id, so that it hides no task. Returns true if there is such a task.
    fn separate_twins(&self, owners: &mut Owners<'_>) -> bool {
        let rank = |node: NodeId, id: &TaskId| {
            let is_incumbent = self.last.tasks.get(id).is_some_and(|view| view.node == node);
            (node != self.last.me, !is_incumbent, !self.roles.is_signer(node), node)
        };
        let present = owners.iter().filter(|(_, owner)| !owner.has_left());
        let tasks = present.flat_map(|(node, it)| it.tasks().map(move |task| (&task.id, *node)));
        let mut tasks: Vec<(&TaskId, NodeId)> = tasks.collect();
        tasks.sort();
        let mut twins = Vec::new();
        for same in tasks.chunk_by(|a, b| a.0 == b.0).filter(|same| same.len() > 1) {
            let first = same.iter().min_by_key(|(id, node)| rank(*node, id));
            let others = same.iter().filter(|it| Some(*it) != first);
            twins.extend(others.map(|(id, node)| (TaskId::clone(id), *node)));
        }
        for (id, node) in &twins {
            let Some(records) = owners.get_mut(node).map(|it| &mut it.to_mut().records) else {
                continue;
            };
            let other = format!("{:016x}", claims::hash(&[&node.to_string(), id.as_str()]));
            if let Some(Held::Task(task)) = records.remove(&RecordKey::Task(id.clone()))
                && let Ok(id) = other.parse::<TaskId>()
            {
                let task = Task { id: id.clone(), ..Task::clone(&task) };
                records.insert(RecordKey::Task(id), Held::Task(Arc::new(task)));
            }
        }
        !twins.is_empty()
    }
}

/// Drops the claims that lose: slices, addresses in the tunnel and in Docker's VXLAN, and keys of WireGuard. Returns the valid slices.
fn settle_claims(
    owners: &mut Owners<'_>,
    contests: &mut Contests<'_>,
) -> BTreeMap<NetworkName, Vec<(NodeId, Slice)>> {
    let mut slices: BTreeMap<NetworkName, Vec<(NodeId, Slice)>> = BTreeMap::new();
    let (mut in_tunnel, mut of_docker, mut keys) = (Vec::new(), Vec::new(), Vec::new());
    for (node, owner) in owners.iter() {
        for it in owner.slices() {
            slices
                .entry(it.network.clone())
                .or_default()
                .extend(it.slices.iter().map(|it| (*node, *it)));
        }
        let Some(own) = owner.node().filter(|_| !owner.has_left()).and_then(|it| it.encryption)
        else {
            continue;
        };
        let claim = |ip: Ipv4Addr, claimed_ms| (*node, Slice { prefix: ip.into(), claimed_ms });
        in_tunnel.extend(own.address.map(|it| claim(it.ip, it.claimed_ms)));
        // A node that is away may be the same machine under its earlier name.
        keys.extend(own.key.filter(|_| owner.visible).map(|it| claim(address_of_key(it), 0)));
        let end = own.docker.and_then(|it| it.end).filter(|_| owner.visible);
        of_docker.extend(end.map(|it| claim(it.address, 0)));
    }
    let present: BTreeSet<Ipv4Addr> = keys.iter().map(|(_, it)| it.prefix.ip()).collect();
    for owner in owners.values_mut().filter(|owner| !owner.visible) {
        let key = owner.node().and_then(|it| it.encryption?.key);
        if key.is_some_and(|it| present.contains(&address_of_key(it)))
            && let Some(own) = encryption_of(owner.to_mut())
        {
            own.key = None;
        }
    }
    for claims in slices.values().cloned().chain([in_tunnel, of_docker, keys]) {
        contests.decide(claims);
    }
    let losers: BTreeSet<NodeId> = contests.lost.iter().map(|(node, _)| *node).collect();
    for (node, owner) in owners.iter_mut().filter(|(node, _)| losers.contains(node)) {
        let is_lost = |range: Ipv4Network| contests.lost.contains(&(*node, range));
        retain_slices(owner.to_mut(), |_, slice| !is_lost(slice.prefix));
        if let Some(own) = encryption_of(owner.to_mut()) {
            own.address.take_if(|it| is_lost(it.ip.into()));
            own.key.take_if(|it| is_lost(address_of_key(*it).into()));
            own.docker.as_mut().and_then(|it| it.end.take_if(|end| is_lost(end.address.into())));
        }
    }
    for claims in slices.values_mut() {
        claims.retain(|(node, slice)| !contests.lost.contains(&(*node, slice.prefix)));
    }
    slices
}

fn encryption_of(owner: &mut Owner) -> Option<&mut Encryption> {
    match owner.records.get_mut(&RecordKey::Node)? {
        Held::Node(record) => Arc::make_mut(record).encryption.as_mut(),
        _ => None,
    }
}

/// Returns an address that stands for a key in a contest. A worker with another node's key would take over that node's peer.
const fn address_of_key([a, b, c, d, ..]: [u8; 32]) -> Ipv4Addr {
    Ipv4Addr::new(a, b, c, d)
}

fn retain_slices(owner: &mut Owner, keeps: impl Fn(&NetworkName, &Slice) -> bool) {
    owner.records.retain(|_, record| {
        let Held::NodeSlices(it) = record else { return true };
        it.slices.retain(|slice| keeps(&it.network, slice));
        !it.slices.is_empty()
    });
}

/// Returns true if a task would draw the packets for an address in another node's slice. `holder` returns the node of a slice.
pub(super) fn trespasses(
    node: NodeId,
    task: &Task,
    holder: impl Fn(&NetworkName, Ipv4Addr) -> Option<NodeId>,
) -> bool {
    task.endpoints.iter().filter(|it| it.mac.is_some()).any(|it| match it.ip {
        IpAddr::V4(ip) => holder(&it.network, ip).is_some_and(|holder| holder != node),
        IpAddr::V6(_) => false,
    })
}
