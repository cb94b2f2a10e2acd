//! Everything that the operator has told a cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Not,
};

use serde::{Deserialize, Serialize};

use super::setting::{Name, Service, Setting};

/// The number of nodes. They are counted from 0, and the first one is the manager.
pub(crate) const NODES: usize = 3;

/// The kind of machines on which the agents run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WorldKind {
    /// Network namespaces, with stack files and `portolan task add`.
    #[default]
    Namespaces,
    /// Docker engines, on which `portolan swarm install` has run.
    Swarm,
}

/// The choices that come before the first step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "each choice is independent of the others")]
pub(crate) struct Setup {
    pub world: WorldKind,
    /// True if the kernel has IPVS and WireGuard, as that of a virtual machine has.
    pub has_modules: bool,
    /// The nodes that begin with `--plane relay`.
    pub relay: BTreeSet<usize>,
    /// The nodes that begin with the last release.
    pub previous: BTreeSet<usize>,
    /// The nodes that forward packets, and have Docker's chains and a container with a port of `docker run -p`.
    pub docker: BTreeSet<usize>,
    /// True if a VPN leads to the first node.
    pub vpn: bool,
    /// True if the agents hold clients by default.
    pub hold: bool,
    /// True for `--ipv6-clients auto`.
    pub ipv6_auto: bool,
    pub direct_server_return: bool,
    /// True if each run of `nft` is delayed, which widens races.
    pub slow_nft: bool,
    /// True if the state directories are file systems that a step can fill.
    pub small_disks: bool,
}

/// A task of a service. Its slot, modulo the number of nodes, is its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TaskId(pub Name, pub usize);

impl TaskId {
    pub(crate) const fn service(self) -> Name {
        self.0
    }

    pub(crate) const fn node(self) -> usize {
        self.1 % NODES
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.n{}{}", self.0, self.node() + 1, "b".repeat(self.1 / NODES))
    }
}

/// The properties of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "each property is independent of the others")]
pub(crate) struct Task {
    /// True if it was added with `--address`.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_external: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub is_ipv4_only: bool,
    /// True if it does not listen at the target port.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_mute: bool,
    /// True if it fails health checks.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_sick: bool,
    pub weight: u16,
}

impl Default for Task {
    fn default() -> Self {
        Self { is_external: false, is_ipv4_only: false, is_mute: false, is_sick: false, weight: 1 }
    }
}

/// Clients outside the cluster. In a range, each probe has a new address, so no limit applies to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Group {
    /// A range that is on the allow lists.
    Friends,
    /// A range that is not, and that the nodes' firewalls name.
    Strangers,
    /// A single client that is not on the allow lists.
    Regular,
    /// A range that comes through the VPN, and is on the allow lists.
    Vpn,
}

/// A rule of a node's own firewall.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Firewall {
    /// `INPUT` drops the strangers at the services' ports.
    Input,
    /// The same for only one protocol.
    InputTcp,
    InputUdp,
    /// `DOCKER-USER` drops the strangers.
    DockerUser,
    /// The strangers are in an ipset, so all clients need the gate. The rule is in `DOCKER-USER` if the node has that chain.
    Ipset,
    /// The default policy of `INPUT` drops everything but the nodes.
    DefaultDrop,
    /// A chain with the hook `forward` limits the rate of new flows at the services' ports. No client reaches the limit.
    ForwardLimit,
}

/// The reason why a node has no agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Absence {
    Killed,
    /// `portolan leave`.
    Left,
    DockerStopped,
    DockerDrained,
}

/// The settings of the floating address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Floating {
    pub is_exclusive: bool,
    /// True if the first node may not hold it.
    pub spares_first: bool,
}

/// One node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each property is independent of the others")]
pub(crate) struct Node {
    pub is_relay: bool,
    pub is_previous: bool,
    pub is_signer: bool,
    pub is_drained: bool,
    pub is_cordoned: bool,
    pub has_full_disk: bool,
    pub firewall: BTreeSet<Firewall>,
}

/// The one node without an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Away {
    pub node: usize,
    pub absence: Absence,
    /// The state when the agent ended.
    pub knew: Box<State>,
    /// True if a task has changed since, even if the state is the same again.
    pub has_missed_tasks: bool,
}

/// The state of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub setup: Setup,
    pub nodes: [Node; NODES],
    pub away: Option<Away>,
    pub services: BTreeMap<Name, Service>,
    pub tasks: BTreeMap<TaskId, Task>,
    /// The node of the namespace that is attached without being a task.
    pub attached: Option<usize>,
    /// The banned clients, each with the node that has banned it.
    pub bans: BTreeMap<Group, usize>,
    pub listed: Option<Group>,
    /// The clients on the named allow list, and true if it is long.
    pub allow_list: Option<(Group, bool)>,
    pub exempt: BTreeSet<Group>,
    /// The settings of `portolan address add`.
    pub added_address: Option<Floating>,
    pub restricts_workers: bool,
    /// True if a node has joined as a restricted worker, which may have been less than a minute ago.
    pub has_new_worker: bool,
    pub is_encrypted: bool,
}

impl State {
    pub(crate) fn new(setup: &Setup) -> Self {
        let nodes = std::array::from_fn(|node| Node {
            is_relay: setup.relay.contains(&node),
            is_previous: setup.previous.contains(&node),
            is_signer: node == 0,
            ..Node::default()
        });
        Self { setup: setup.clone(), nodes, ..Self::default() }
    }

    pub(crate) fn is_swarm(&self) -> bool {
        self.setup.world == WorldKind::Swarm
    }

    pub(crate) fn absence(&self, node: usize) -> Option<Absence> {
        self.away.as_ref().filter(|away| away.node == node).map(|away| away.absence)
    }

    pub(crate) fn has_agent(&self, node: usize) -> bool {
        self.absence(node).is_none()
    }

    pub(crate) fn nodes_with_agent(&self) -> impl Iterator<Item = usize> {
        (0..NODES).filter(|node| self.has_agent(*node))
    }

    /// Returns true if a service exists, and has a setting.
    pub(crate) fn has(&self, name: Name, setting: Setting) -> bool {
        self.services.get(&name).is_some_and(|service| service.has(setting))
    }

    /// Returns the tasks whose programs run.
    pub(crate) fn running(&self) -> impl Iterator<Item = (TaskId, Task)> {
        let all = self.tasks.iter().map(|(id, task)| (*id, *task));
        all.filter(|(id, _)| {
            !matches!(
                self.absence(id.node()),
                Some(Absence::DockerStopped | Absence::DockerDrained)
            )
        })
    }

    /// Returns true if a task may get new connections, provided that it listens.
    pub(crate) fn is_active(&self, id: TaskId) -> bool {
        let task = self.tasks[&id];
        let is_unhealthy = task.is_sick && self.services[&id.service()].checks_health();
        let is_reachable = matches!(self.absence(id.node()), None | Some(Absence::Killed));
        !is_unhealthy && is_reachable && task.weight > 0 && !self.nodes[id.node()].is_drained
    }

    /// Returns the share of `next` in a service's connections, if it is a valid canary of that service.
    pub(crate) fn canary_share(&self, name: Name) -> Option<u8> {
        let primary = self.services.get(&name).filter(|_| name == Name::Web)?;
        let canary = self.services.get(&Name::Next)?;
        let Some(Setting::Canary(share)) = canary.get("canary_of") else { return None };
        let are_equal = |keys: &[&str]| keys.iter().all(|key| primary.get(key) == canary.get(key));
        let restrictions = ["allow", "client_address", "client_connections", "client_rate"];
        let is_unrestricted = restrictions.iter().all(|key| canary.get(key).is_none());
        let has_same_callers = primary.get("from").is_none() || are_equal(&["from", "policy"]);
        (has_same_callers && (is_unrestricted || are_equal(&restrictions))).then_some(share)
    }

    /// Returns true if the tasks of `other` stand behind a service's ports.
    pub(crate) fn is_side_of(&self, other: Name, name: Name) -> bool {
        other == name || other == Name::Next && self.canary_share(name).is_some()
    }

    /// Returns the running tasks of a service and of its canary.
    pub(crate) fn tasks_behind(&self, name: Name) -> impl Iterator<Item = TaskId> {
        self.running().map(|(id, _)| id).filter(move |id| self.is_side_of(id.service(), name))
    }

    /// Returns true if some task takes the new connections of a service.
    pub(crate) fn has_serving_task(&self, name: Name) -> bool {
        self.tasks_behind(name).any(|id| self.is_active(id) && !self.tasks[&id].is_mute)
    }

    /// Returns true if a service holds its clients when it loses its last task.
    pub(crate) fn holds(&self, name: Name) -> bool {
        let own = self.services.get(&name).and_then(|service| service.get("hold"));
        own.map_or(self.setup.hold, |setting| setting == Setting::Hold(true))
    }

    pub(crate) fn is_banned(&self, group: Group) -> bool {
        (self.bans.contains_key(&group) || self.listed == Some(group))
            && !self.exempt.contains(&group)
    }

    /// Returns the settings of the floating address. Those of `address add` win, and only `api` declares it.
    pub(crate) fn floating(&self) -> Option<Floating> {
        let declared = self.has(Name::Api, Setting::Address).then(|| Floating {
            is_exclusive: self.has(Name::Api, Setting::AddressExclusive),
            spares_first: self.has(Name::Api, Setting::AddressNodes),
        });
        self.added_address.or(declared)
    }

    /// Returns the nodes that can take the floating address, including drained ones.
    pub(super) fn address_candidates(&self) -> Vec<usize> {
        let Some(floating) = self.floating() else { return Vec::new() };
        self.nodes_with_agent().filter(|node| *node != 0 || !floating.spares_first).collect()
    }

    /// Returns the nodes of which one holds the floating address.
    pub(crate) fn possible_holders(&self) -> Vec<usize> {
        let candidates = self.address_candidates();
        let is_fit = |node: &usize| !self.nodes[*node].is_drained && !self.nodes[*node].is_cordoned;
        let fit: Vec<usize> = candidates.iter().copied().filter(is_fit).collect();
        if fit.is_empty() { candidates } else { fit }
    }

    /// Returns true if a node may only speak for itself.
    pub(crate) fn is_restricted(&self, node: usize) -> bool {
        self.restricts_workers && !self.nodes[node].is_signer
    }
}
