//! The ports that the engine publishes for containers, with their restrictions. The node remembers them, so that the packet
//! filter is in place when a container starts again, and stays while its service is unknown.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use portolan_model::{
    DirectPort, PortBinding, PublishedPort, Restrictions, Scope, ServiceId, ServiceView, Snapshot,
    TaskId,
};
use portolan_plane::EnginePorts;
use sandboxes::{Inventory, NetnsError, Sandbox};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{bridges::Bridges, linger::has_expired, local_services::LocalServices, owner::Owner};

/// The containers with published ports. Later versions read its JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerPorts {
    containers: BTreeMap<TaskId, Published>,
    /// The last known addresses of Swarm's balancer on `docker_gwbridge`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    balancer: BTreeSet<IpAddr>,
    /// The services whose ports at loopback addresses lead only to this node's containers.
    #[serde(default, skip_serializing_if = "LocalServices::is_empty")]
    pub local_services: LocalServices,
    /// True once Docker has had a balancer. After a boot, it loads IPVS just before it opens the mesh's first port.
    #[serde(default, rename = "has_had_ipvs", skip_serializing_if = "std::ops::Not::not")]
    pub has_had_mesh: bool,
    #[serde(default, skip_serializing_if = "Bridges::is_empty")]
    pub bridges: Bridges,
    /// The number of changes to the allow lists' table. The table has it too, which shows if this file is out of date.
    pub revision: u64,
    /// The boot in which the engine last listed the containers. In a later one, they may have other addresses and ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listed_in_boot: Option<u32>,
    /// True once an agent has had rules to store for the next boot, so that it is noticed if their file is missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_boot_filter: bool,
    /// True if the node lost all memory of its containers, and the engine has not listed them since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
}

/// The published ports of one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Published {
    pub owner: Owner,
    pub bindings: BTreeSet<PortBinding>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub direct: BTreeSet<DirectPort>,
    /// The subnets of the addresses in `direct`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub subnets: BTreeSet<IpNetwork>,
    /// See [`portolan_model::PortBindings::assigned`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub assigned: BTreeSet<PublishedPort>,
    /// The services that ran on this node and published one of its ports with a label. They are not its successors.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub rivals: BTreeSet<ServiceId>,
    /// The ports that no filter covers, while the container runs.
    #[serde(skip, default)]
    pub unknown: Vec<String>,
    /// The time since which the engine has not listed the container.
    #[serde(skip)]
    pub ended: Option<Instant>,
}

impl ContainerPorts {
    /// Follows the engine and the declarations. Nothing is forgotten while the engine does not answer.
    pub(crate) fn update(&mut self, inventory: &Inventory, snapshot: &Snapshot, now: Instant) {
        let own = own_services(inventory, snapshot);
        let publishers = |binding: &PortBinding| {
            let PortBinding { protocol, port, .. } = *binding;
            let has_port = move |it: &PublishedPort| {
                it.protocol == protocol && it.pairs().any(|(number, _)| number == port)
            };
            own.iter()
                .filter(move |view| view.ports.iter().any(has_port))
                .map(|view| &view.service.id)
        };

        let publishing = inventory.all.iter().filter(|it| !it.bindings.is_empty());
        let running: BTreeMap<TaskId, Published> = publishing
            .map(|sandbox| {
                let published = Published {
                    owner: self.owner(sandbox, snapshot),
                    bindings: sandbox.bindings.on_node.iter().copied().collect(),
                    direct: direct_ports(sandbox),
                    subnets: bridge_addresses(sandbox).filter_map(subnet_of).collect(),
                    assigned: sandbox.bindings.assigned.iter().copied().collect(),
                    rivals: sandbox.bindings.on_node.iter().flat_map(publishers).cloned().collect(),
                    unknown: sandbox.bindings.unknown.clone(),
                    ended: None,
                };
                (sandbox.id.clone(), published)
            })
            .collect();
        let bindings = running.values().flat_map(|it| &it.bindings);
        let taken: BTreeSet<_> = bindings.map(|it| (it.protocol, it.port)).collect();
        let holders = address_holders(inventory);
        self.containers.retain(|id, it| {
            // Docker soon gives the address of an ended container to another.
            it.direct.retain(|port| holders.get(&port.address).is_none_or(|holder| *holder == id));
            it.bindings.retain(|binding| !taken.contains(&(binding.protocol, binding.port)));
            let declared = it.owner.service.as_ref().and_then(|id| snapshot.declaration(id));
            if let Some(view) = declared.filter(|it| it.service.is_of_swarm()) {
                it.owner = Owner::of(&view.service);
            }
            let is_gone = inventory.is_definitive();
            let is_over = is_gone && has_expired(&mut it.ended, now);
            if is_gone {
                it.unknown.clear();
                it.bindings.retain(|binding| publishers(binding).all(|id| it.rivals.contains(id)));
            }
            let is_empty = it.bindings.is_empty() && it.direct.is_empty() && it.unknown.is_empty();
            !is_empty && !is_over
        });
        self.containers.extend(running);
    }

    /// Returns the addresses of Swarm's balancer. While none are `found`, the last ones stay, so that the packet filter is in
    /// place before Docker opens a port there. Docker may have given one of those to a container.
    pub(crate) fn update_balancer(
        &mut self,
        found: BTreeSet<IpAddr>,
        inventory: &Inventory,
    ) -> &BTreeSet<IpAddr> {
        if found.is_empty() {
            let holders = address_holders(inventory);
            self.balancer.retain(|address| !holders.contains_key(address));
        } else {
            // A container with `NET_ADMIN` can give itself any address, so Docker's rules decide.
            self.balancer = found;
        }
        &self.balancer
    }

    /// Returns the ports that the planes have to leave to this node's containers.
    pub(crate) fn engine_ports(&self) -> EnginePorts {
        let taken = self.iter().flat_map(|container| {
            container.bindings.iter().map(|binding| (*binding, container.owner.name.clone()))
        });
        EnginePorts {
            taken: taken.collect(),
            local_services: self.local_services.bridge_addresses(),
        }
    }

    pub(crate) const fn by_id(&self) -> &BTreeMap<TaskId, Published> {
        &self.containers
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Published> {
        self.containers.values()
    }

    /// Returns the ports that are published in a way that no filter covers, each with its owner.
    pub(crate) fn unknown(&self) -> Vec<(Owner, String)> {
        let all = self.iter().filter(|container| !container.unknown.is_empty());
        all.map(|container| (container.owner.clone(), container.unknown.join(", "))).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.containers.is_empty()
    }

    /// Returns true if a container has ended, so that a later [`Self::update`] forgets it.
    pub(crate) fn has_ended(&self) -> bool {
        self.iter().any(|it| it.ended.is_some())
            || self.local_services.has_ended()
            || self.bridges.has_ended()
    }

    /// Returns the restrictions of a sandbox. A Swarm's service keeps its last ones when its declaration disappears.
    fn owner(&self, sandbox: &Sandbox, snapshot: &Snapshot) -> Owner {
        let owner = owner(sandbox, snapshot);
        let mut known = self.iter().map(|it| &it.owner).filter(|it| !it.is_unknown);
        let last = known.find(|it| owner.is_unknown && it.service == owner.service);
        last.cloned().unwrap_or(owner)
    }
}

/// Returns the services of this node's containers.
fn own_services<'a>(inventory: &Inventory, snapshot: &'a Snapshot) -> Vec<&'a ServiceView> {
    let services = inventory.ids().filter_map(|id| snapshot.tasks.get(id)?.task.service.as_ref());
    services.filter_map(|id| snapshot.services.get(id)).collect()
}

/// Returns the published ports at all of a sandbox's addresses on the node's bridges.
fn direct_ports(sandbox: &Sandbox) -> BTreeSet<DirectPort> {
    let mut all: BTreeSet<DirectPort> = sandbox.bindings.direct.iter().copied().collect();
    for address in gateway_addresses(sandbox) {
        all.extend(sandbox.network.published.iter().map(|port| DirectPort {
            protocol: port.protocol,
            port: port.target,
            address: address.ip(),
            is_open: false,
        }));
    }
    all
}

/// Returns a sandbox's addresses on `docker_gwbridge`. Docker connects the containers on its overlay networks to that bridge,
/// and does not report it.
fn gateway_addresses(sandbox: &Sandbox) -> impl Iterator<Item = IpNetwork> {
    let subnets = &sandbox.network.subnets;
    let is_on_overlay = subnets.iter().any(|subnet| matches!(subnet.scope, Scope::Docker(_)));
    let all =
        sandbox.netns.iter().filter(move |_| is_on_overlay).flat_map(|netns| &netns.addresses);
    all.copied().filter(|own| !subnets.iter().any(|subnet| subnet.address.contains(own.ip())))
}

/// Returns a sandbox's addresses on all of the node's bridges.
fn bridge_addresses(sandbox: &Sandbox) -> impl Iterator<Item = IpNetwork> {
    let local = sandbox.network.subnets.iter().filter(|subnet| subnet.scope == Scope::Node);
    local.map(|subnet| subnet.address).chain(gateway_addresses(sandbox))
}

fn subnet_of(address: IpNetwork) -> Option<IpNetwork> {
    IpNetwork::new(address.network(), address.prefix()).ok()
}

/// Returns the sandbox that has each address on the node's bridges.
fn address_holders(inventory: &Inventory) -> BTreeMap<IpAddr, &TaskId> {
    let all = inventory
        .all
        .iter()
        .flat_map(|sandbox| bridge_addresses(sandbox).map(|address| (address.ip(), &sandbox.id)));
    all.collect()
}

/// Returns the subnets of the node's bridges that have containers.
pub(crate) fn bridge_subnets(inventory: &Inventory) -> BTreeSet<IpNetwork> {
    let all = inventory.all.iter().flat_map(|sandbox| &sandbox.network.subnets);
    let local = all.filter(|subnet| subnet.scope == Scope::Node).map(|subnet| subnet.address);
    local.filter_map(subnet_of).collect()
}

/// Returns the owners of the restricted containers that use the host's network.
pub(crate) fn on_host_network(inventory: &Inventory, snapshot: &Snapshot) -> Vec<Owner> {
    let all = inventory.all.iter().filter(|it| it.netns == Err(NetnsError::HostNetwork));
    all.map(|it| owner(it, snapshot)).filter(|it| !it.restrictions.is_none()).collect()
}

/// Returns the restrictions of a sandbox's service. Outside a Swarm, its own labels come first.
fn owner(sandbox: &Sandbox, snapshot: &Snapshot) -> Owner {
    let service = service(sandbox, snapshot);
    if let Some(view) = service.as_ref().and_then(|id| snapshot.declaration(id)) {
        let mut owner = Owner::of(&view.service);
        if sandbox.swarm_rules.is_none() {
            // A container of the same name on another node may have declared the service, with other labels.
            let own = &sandbox.restrictions;
            owner.restrictions.requires_client_address |= own.requires_client_address;
            if !own.allow.is_empty() {
                owner.restrictions.allow.clone_from(&own.allow);
                owner.restrictions.allow_lists.clone_from(&own.allow_lists);
            }
        }
        return owner;
    }
    let name = sandbox.record.as_ref().and_then(|it| it.names.first());
    let is_of_swarm = sandbox.swarm_rules.is_some();
    let kind = if is_of_swarm { "service" } else { "container" };
    Owner {
        name: format!("{kind} {}", name.map_or(sandbox.id.as_str(), String::as_str)),
        service,
        restrictions: Restrictions::clone(&sandbox.restrictions),
        is_unknown: is_of_swarm,
    }
}

fn service(sandbox: &Sandbox, snapshot: &Snapshot) -> Option<ServiceId> {
    sandbox.record_in(snapshot).service
}
