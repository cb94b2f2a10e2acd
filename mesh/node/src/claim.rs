//! Claims of slices, addresses and VIPs. A node gives up its claim if an older one exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use portolan_api::TaskLocator;
use portolan_model::{
    Endpoint, EndpointMode, MacAddress, NetworkName, Service, ServiceId, Snapshot, TaskId,
    claims::{self, Taken},
};

use super::{Node, changes::Pass, state::LocalTask, tasks::is_given};

impl Node {
    /// Claims what is missing. Does nothing until the cluster is known. Until then the remembered
    /// claims count.
    pub(crate) fn claim(&mut self, now_ms: u64) {
        if !self.membership.is_complete {
            return;
        }
        self.declare_ingress(now_ms);
        let snapshot = Arc::clone(&self.snapshot);
        self.give_way(&snapshot);
        self.claim_recovered(now_ms);
        self.ensure_slice(&NetworkName::ingress(), now_ms);
        self.hold_ingress(now_ms);
        for network in self.driver_networks() {
            if snapshot.networks.contains_key(&network) {
                self.ensure_slice(&network, now_ms);
            }
        }
        self.update_address_history(now_ms);
        let tasks: Vec<TaskId> = self.state.tasks.keys().cloned().collect();
        for id in tasks {
            self.claim_addresses(&snapshot, &id, now_ms);
        }
        self.claim_vips();
    }

    fn update_address_history(&mut self, now_ms: u64) {
        let endpoints = self.state.tasks.values().flat_map(|task| &task.endpoints);
        let in_use =
            endpoints.filter(|endpoint| endpoint.mac.is_some()).map(|endpoint| endpoint.ip);
        self.state.address_history.update(in_use, self.snapshot.away.keys().copied(), now_ms);
    }

    /// Drops slices that an older claim has taken, and slices of the network's former subnet.
    fn give_way(&mut self, snapshot: &Snapshot) {
        let me = self.identity.id;
        for (network, held) in &mut self.state.slices {
            let Some(view) = snapshot.networks.get(network) else {
                continue;
            };
            let kept = view.slices.get(&me).map_or(&[][..], Vec::as_slice);
            let range = view.network.own_addresses();
            let vips = claims::vip_range(range);
            held.slices.retain(|slice| {
                let inside =
                    range.contains(slice.prefix.ip()) && slice.prefix.prefix() >= range.prefix();
                inside && !slice.prefix.overlaps(vips) && kept.contains(slice)
            });
        }
        self.state.slices.retain(|_, held| !held.slices.is_empty());
    }

    fn ensure_slice(&mut self, network: &NetworkName, now_ms: u64) {
        if !self.state.slices.contains_key(network) {
            self.claim_slice(network, now_ms);
        }
    }

    /// Claims another slice of a network. Updates the snapshot at once, so that the next claim
    /// avoids the slice.
    fn claim_slice(&mut self, network: &NetworkName, now_ms: u64) -> Option<()> {
        let slice = claims::slice(&self.snapshot, self.identity.id, network, now_ms).ok()?;
        let held = self.state.slices.entry(network.clone()).or_default();
        held.slices.push(slice);
        self.rebuild(now_ms);
        Some(())
    }

    /// Assigns a task an address on each of its networks.
    fn claim_addresses(&mut self, snapshot: &Snapshot, id: &TaskId, now_ms: u64) {
        let Some(task) = self.state.tasks.get(id).filter(|task| !task.recovered).cloned() else {
            return;
        };
        let service = task.service.as_ref().and_then(|id| snapshot.services.get(id));
        let networks = match service {
            Some(view) => view.service.task_networks().collect(),
            None => task.networks.clone(),
        };
        let mut endpoints = Vec::with_capacity(networks.len());
        for network in &networks {
            if let TaskLocator::Address(ip) = task.place {
                endpoints.push(Endpoint { network: network.clone(), ip, mac: None });
                continue;
            }
            if !snapshot.networks.contains_key(network) {
                continue;
            }
            self.ensure_slice(network, now_ms);
            endpoints.extend(self.endpoint(&task, network, now_ms));
        }
        // Other nodes must not send clients to an address that the task does not have yet.
        let has_moved = |old: &Endpoint| {
            endpoints.iter().any(|new| new.network == old.network && new.ip != old.ip)
        };
        if task
            .endpoints
            .iter()
            .any(|old| old.mac.is_some() && !is_given(&task, old) && has_moved(old))
        {
            self.attach.remove(id);
        }
        if let Some(task) = self.state.tasks.get_mut(id) {
            task.networks = networks;
            task.endpoints = endpoints;
        }
    }

    /// Returns the task's endpoint on a network. Assigns a new one if the task has none.
    fn endpoint(
        &mut self,
        task: &LocalTask,
        network: &NetworkName,
        now_ms: u64,
    ) -> Option<Endpoint> {
        let given = task.docker.iter().flat_map(|docker| &docker.given);
        if let Some(given) = given.into_iter().find(|e| e.network == *network) {
            return Some(given.clone());
        }
        // If Docker assigns the addresses of the subnet, this node assigns none.
        let declared = &self.snapshot.networks.get(network)?.network;
        if declared.own_range.is_some() {
            return None;
        }
        let held = &self.state.slices.get(network)?.slices;
        let present = task.endpoints.iter().find(|e| e.network == *network);
        if let Some(present) = present
            && let IpAddr::V4(ip) = present.ip
            && held.iter().any(|slice| slice.prefix.contains(ip))
        {
            return Some(present.clone());
        }
        let (ip, mac) = self.choose_address(network, now_ms)?;
        self.given.insert(network.clone(), ip);
        Some(Endpoint { network: network.clone(), ip: ip.into(), mac: Some(mac) })
    }

    /// Prefers an address that no other node knows, even if that takes another slice.
    fn choose_address(
        &mut self,
        network: &NetworkName,
        now_ms: u64,
    ) -> Option<(Ipv4Addr, MacAddress)> {
        let unreserved = |node: &Self| {
            let history = &node.state.address_history;
            node.free_address(network, |ip| history.was_used(ip))
                .or_else(|| node.free_address(network, |ip| history.is_reserved(ip)))
        };
        unreserved(self)
            .or_else(|| self.claim_slice(network, now_ms).and_then(|()| unreserved(self)))
            .or_else(|| self.free_address(network, |_| false))
    }

    fn free_address(
        &self,
        network: &NetworkName,
        is_avoided: impl Fn(Ipv4Addr) -> bool,
    ) -> Option<(Ipv4Addr, MacAddress)> {
        let held = &self.state.slices.get(network)?.slices;
        let tasks = self.state.tasks.values().flat_map(|task| &task.endpoints);
        let mut used: BTreeSet<IpAddr> =
            tasks.filter(|e| e.network == *network).map(|e| e.ip).collect();
        let sources = held.first().into_iter().flat_map(claims::source_addresses);
        used.extend(sources.map(IpAddr::V4));
        let large = held.iter().filter(|slice| slice.prefix.prefix() <= 24);
        used.extend(large.map(|slice| IpAddr::V4(slice.prefix.broadcast())));
        let taken = |ip: Ipv4Addr| used.contains(&ip.into()) || is_avoided(ip);
        let last = self.given.get(network).copied();
        claims::task_address(held, &|ip| taken(ip) || Some(ip) <= last)
            .or_else(|| claims::task_address(held, &taken))
    }

    /// Assigns VIPs to the services for which this node is responsible. Replaces a VIP that an
    /// older service has too.
    fn claim_vips(&mut self) {
        // The cursor records the present snapshot as seen, and a new slice may just have replaced the caller's.
        let snapshot = &*Arc::clone(&self.snapshot);
        let mut services = self.take_changes(Pass::Vips);
        let contested: BTreeSet<Ipv4Addr> = (services.iter())
            .flat_map(|id| {
                [snapshot.services.get(id).map(|view| &view.service), self.state.services.get(id)]
            })
            .flatten()
            .flat_map(|service| service.networks.iter().filter_map(|place| place.vip))
            .collect();
        let holders = holders_of(&contested, snapshot);
        let owners = vip_owners(&holders);
        services.extend(holders.iter().map(|service| service.id.clone()));

        let mut taken = Taken::new(snapshot);
        for id in services {
            let responsible =
                snapshot.services.get(&id).and_then(|view| snapshot.responsible(&view.declared_by));
            let service = self.state.services.get(&id).cloned();
            let Some(service) = service.filter(|_| responsible == Some(self.identity.id)) else {
                continue;
            };
            let service = &*service;
            let mut changed = service.clone();
            for place in &mut changed.networks {
                if swarm_gives_vip(snapshot, service, &place.name) {
                    continue;
                }
                let wanted = service.endpoint_mode == EndpointMode::Vip;
                let vip = if !wanted {
                    None
                } else if place
                    .vip
                    .is_some_and(|vip| keeps_vip(snapshot, &owners, &id, &place.name, vip))
                {
                    place.vip
                } else {
                    claims::vip(snapshot, &taken, &id, &place.name).ok()
                };
                if wanted && vip.is_none() {
                    self.revisit(Pass::Vips, id.clone());
                }
                place.vip = vip;
            }
            if changed != *service {
                changed.spec_version += 1;
                taken.replace(snapshot.services.get(&id), &changed);
                self.store_service(changed);
            }
        }
    }
}

/// Returns true if a Swarm assigns the service's VIP on this network. It does so on networks whose
/// addresses it assigns.
pub(crate) fn swarm_gives_vip(snapshot: &Snapshot, service: &Service, name: &NetworkName) -> bool {
    let network = snapshot.networks.get(name);
    service.is_of_swarm() && network.is_some_and(|view| view.network.own_range.is_some())
}

/// The oldest service that has each VIP.
type VipOwners<'a> = BTreeMap<(&'a NetworkName, Ipv4Addr), &'a Service>;

/// Returns the services that have one of these VIPs.
fn holders_of<'a>(vips: &BTreeSet<Ipv4Addr>, snapshot: &'a Snapshot) -> Vec<&'a Service> {
    if vips.is_empty() {
        return Vec::new();
    }
    let has_one = |service: &&Service| {
        service.networks.iter().any(|place| place.vip.is_some_and(|vip| vips.contains(&vip)))
    };
    snapshot.services.values().map(|view| &*view.service).filter(has_one).collect()
}

fn vip_owners<'a>(services: &[&'a Service]) -> VipOwners<'a> {
    let mut owners = VipOwners::new();
    for &service in services {
        for network in &service.networks {
            let Some(vip) = network.vip else { continue };
            let owner = owners.entry((&network.name, vip)).or_insert(service);
            if (service.created_ms, &service.id) < (owner.created_ms, &owner.id) {
                *owner = service;
            }
        }
    }
    owners
}

/// Returns true if a VIP is in its network's range and no older service has it.
fn keeps_vip(
    snapshot: &Snapshot,
    owners: &VipOwners<'_>,
    id: &ServiceId,
    network: &NetworkName,
    vip: Ipv4Addr,
) -> bool {
    let Some(view) = snapshot.networks.get(network) else {
        // The network is not declared yet. The VIP may turn out to be right.
        return true;
    };
    let Some(own) = snapshot.services.get(id) else {
        return true;
    };
    let declared = &view.network;
    // If Docker assigns the addresses of the subnet, it assigns VIPs from it too.
    let given = declared.own_range.is_some() && declared.subnet.contains(vip);
    let is_older =
        |other: &Service| (other.created_ms, &other.id) < (own.service.created_ms, &own.service.id);
    (given || claims::vip_range(declared.own_addresses()).contains(vip))
        && !owners.get(&(network, vip)).is_some_and(|owner| is_older(owner))
}
