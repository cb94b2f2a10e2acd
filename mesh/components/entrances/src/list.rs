//! Derives the entrances of a node. The planes and the engine say which ports exist, and the kernel's rules only confirm who
//! carries them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use forwarding::planes::PlanesStatus;
use portolan_docker::observed::FirewallBackend;
use portolan_firewall::Family;
use portolan_model::{PortBinding, Protocol, PublishMode, Service, ServiceView, Snapshot};
use portolan_plane::{Frontend, FrontendAddress, FrontendStatus, Server};
use sandboxes::Inventory;

use crate::{
    containers::{ContainerPorts, Published},
    owner::Owner,
};

/// A way by which clients reach a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entrance {
    pub family: Family,
    pub protocol: Protocol,
    /// `None` means every address of the node.
    pub address: Option<IpAddr>,
    pub port: u16,
    pub carrier: Carrier,
    pub role: Role,
    /// True if the port is a frontend of the planes, even if Swarm's mesh carries this entrance.
    pub is_frontend: bool,
    pub owner: Arc<Owner>,
}

/// The program that takes the clients of an entrance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Carrier {
    FastPath,
    Relay {
        has_proxy_protocol: bool,
    },
    SwarmMesh,
    /// The node's route to the address that the mesh's balancer has on `docker_gwbridge`.
    SwarmBalancer,
    /// A DNAT rule of the engine, as for `docker run -p` and for ports in host mode.
    DockerNat,
    /// `docker-proxy`, or the forwarder of a rootless engine.
    DockerProxy,
    /// The node's route to the container's own address.
    DockerRoute,
}

/// The share of a port's clients that an entrance gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The clients of its IP version come here first.
    Main,
    /// The fast path leaves some clients to it all the time.
    Partial,
    /// It gets the clients while the fast path is down.
    Fallback,
    /// It may be open, or may open before the agent notices. The packet filter covers it, and no report shows it.
    Possible,
    /// The relay cannot serve the port, which may belong to another process.
    Failed,
}

/// Returns all entrances of this node, and notes the address of Swarm's balancer in `containers`.
pub(crate) fn entrances(
    planes: &PlanesStatus,
    snapshot: &Snapshot,
    inventory: &Inventory,
    containers: &mut ContainerPorts,
) -> Vec<Entrance> {
    // A back end that Portolan does not know may have a balancer of its own too.
    containers.has_had_mesh |= planes.has_ipvs || inventory.firewall != FirewallBackend::Iptables;
    let may_have_mesh = containers.has_had_mesh;

    let mut all = Vec::new();
    for status in planes.frontends.values().filter(|it| it.spec.frontend.is_published()) {
        add_frontend(&mut all, status, may_have_mesh, snapshot);
    }
    let frontends: BTreeSet<_> = all.iter().map(|it| (it.protocol, it.port)).collect();
    let working = all.iter().filter(|entrance| entrance.role != Role::Failed);
    let served: BTreeSet<_> = working.map(|entrance| (entrance.protocol, entrance.port)).collect();
    for container in containers.iter() {
        add_container(&mut all, container, planes, &served);
    }
    let bindings = containers.iter().flat_map(|it| &it.bindings);
    let bound: BTreeSet<_> = bindings.map(|it| (it.protocol, it.port)).collect();
    let views = snapshot.services.values().chain(snapshot.unserved_services.values());
    let with_ports = views.filter(|it| !it.service.docker_ports.is_empty());
    for view in with_ports.filter(|it| snapshot.declaration(&it.service.id) == Some(it)) {
        add_docker_ports(&mut all, &view.service, planes, may_have_mesh, &frontends, &bound);
    }
    if may_have_mesh && planes.is_synced {
        for view in snapshot.services.values().filter(|view| view.service.is_of_swarm()) {
            add_pending_ports(&mut all, view, &frontends);
        }
    }

    let balancer = containers.update_balancer(find_balancer(&all, planes), inventory);
    add_balancer(&mut all, balancer);
    all
}

fn add_frontend(
    all: &mut Vec<Entrance>,
    status: &FrontendStatus,
    may_have_mesh: bool,
    snapshot: &Snapshot,
) {
    let spec = &status.spec;
    let declared = snapshot.services.get(&spec.service).or(snapshot.declaration(&spec.service));
    // The planes follow a removal a moment later, and so does Docker.
    let service = declared.map(|it| &it.service).or(snapshot.removed_services.get(&spec.service));
    let Some(owner) = service.map(|it| Arc::new(Owner::of(it))) else { return };
    let address = match spec.frontend.address {
        FrontendAddress::Ip(ip) => Some(ip),
        FrontendAddress::Node | FrontendAddress::Vip(..) => None,
    };
    for family in families(address) {
        let mut add = |carrier, role| {
            all.push(Entrance {
                family,
                protocol: spec.frontend.protocol,
                address,
                port: spec.frontend.port,
                carrier,
                role,
                is_frontend: true,
                owner: Arc::clone(&owner),
            });
        };
        let is_fast = status.is_on_fast_path(family);
        let role_behind = if !is_fast {
            Role::Main
        } else if status.beyond_reach.is_empty()
            && status.rules_without_gate(family == Family::V6).is_none()
        {
            Role::Fallback
        } else {
            Role::Partial
        };
        if is_fast {
            add(Carrier::FastPath, Role::Main);
        }
        let relay = Carrier::Relay { has_proxy_protocol: spec.policy.proxy_protocol.is_some() };
        let has_mesh = status.behind == Server::Docker;
        if has_mesh && family == Family::V4 {
            add(Carrier::SwarmMesh, role_behind);
            add(relay, Role::Possible);
            continue;
        }
        add(relay, if status.problem.is_some() { Role::Failed } else { role_behind });
        if has_mesh || may_have_mesh && spec.policy.is_swarms {
            add(Carrier::SwarmMesh, Role::Possible);
        }
    }
}

/// Adds the ports of a container. `frontends` are the ports that the planes serve.
fn add_container(
    all: &mut Vec<Entrance>,
    container: &Published,
    planes: &PlanesStatus,
    frontends: &BTreeSet<(Protocol, u16)>,
) {
    let owner = Arc::new(container.owner.clone());
    let has_ended = container.ended.is_some();
    for &PortBinding { protocol, port, address: bound, has_listener } in &container.bindings {
        if bound.is_some_and(|ip| ip.is_loopback())
            || has_ended && frontends.contains(&(protocol, port))
        {
            continue;
        }
        let has_nat = |family| planes.translated.contains(&(family, (protocol, port)));
        for family in families(bound) {
            let mut add = |carrier, role| {
                all.push(Entrance {
                    family,
                    protocol,
                    address: bound.filter(|ip| !ip.is_unspecified()),
                    port,
                    carrier,
                    role,
                    is_frontend: false,
                    owner: Arc::clone(&owner),
                });
            };
            if has_nat(family) && !has_ended {
                add(Carrier::DockerNat, Role::Main);
            } else if !has_listener {
                // After a boot or a flush, the NAT rule may return before the agent notices.
                add(Carrier::DockerNat, Role::Possible);
            }
            // Podman does not say which IP versions it publishes. With NAT for IPv4 it has no proxy.
            let is_idle = has_nat(family) || has_ended || bound.is_none() && has_nat(Family::V4);
            if has_listener {
                add(Carrier::DockerProxy, if is_idle { Role::Possible } else { Role::Main });
            }
        }
    }
    all.extend(container.direct.iter().map(|direct| Entrance {
        family: Family::of(direct.address),
        protocol: direct.protocol,
        address: Some(direct.address),
        port: direct.port,
        carrier: Carrier::DockerRoute,
        role: if direct.is_open && !has_ended { Role::Main } else { Role::Possible },
        is_frontend: false,
        owner: Arc::clone(&owner),
    }));
}

/// Adds the ports of a Swarm's service that are left to Docker, unless they are `frontends`. A port in host mode that a
/// container has `bound` has that container's entrances.
fn add_docker_ports(
    all: &mut Vec<Entrance>,
    service: &Service,
    planes: &PlanesStatus,
    may_have_mesh: bool,
    frontends: &BTreeSet<(Protocol, u16)>,
    bound: &BTreeSet<(Protocol, u16)>,
) {
    let owner = Arc::new(Owner::of(service));
    for published in &service.docker_ports {
        let protocol = published.protocol;
        let ports = published.pairs().map(|(port, _)| port);
        for port in ports.filter(|port| !frontends.contains(&(protocol, *port))) {
            for family in Family::BOTH {
                let has_nat = planes.translated.contains(&(family, (protocol, port)));
                let (carrier, role) = match published.mode {
                    PublishMode::Ingress if has_nat => (Carrier::SwarmMesh, Role::Main),
                    PublishMode::Ingress if may_have_mesh => (Carrier::SwarmMesh, Role::Possible),
                    PublishMode::Ingress => continue,
                    PublishMode::Host if bound.contains(&(protocol, port)) => continue,
                    // A task may start here at any moment.
                    PublishMode::Host => (Carrier::DockerNat, Role::Possible),
                };
                let owner = Arc::clone(&owner);
                let (address, is_frontend) = (None, false);
                all.push(Entrance {
                    family,
                    protocol,
                    address,
                    port,
                    carrier,
                    role,
                    is_frontend,
                    owner,
                });
            }
        }
    }
}

/// Adds the ports of a Swarm's service that the planes do not serve yet. Docker may open them first.
fn add_pending_ports(
    all: &mut Vec<Entrance>,
    view: &ServiceView,
    frontends: &BTreeSet<(Protocol, u16)>,
) {
    let of_mesh = view
        .ports
        .iter()
        .filter(|port| port.mode == PublishMode::Ingress && port.address.is_none());
    let numbers = of_mesh.flat_map(|port| port.pairs().map(|(number, _)| (port.protocol, number)));
    for (protocol, port) in numbers.filter(|port| !frontends.contains(port)) {
        let owner = Arc::new(Owner::of(&view.service));
        all.extend(Family::BOTH.map(|family| Entrance {
            family,
            protocol,
            address: None,
            port,
            carrier: Carrier::SwarmMesh,
            role: Role::Possible,
            is_frontend: true,
            owner: Arc::clone(&owner),
        }));
    }
}

/// Returns true if a port that already has an allow list gets another named list.
pub(crate) fn switches_lists(before: &[Entrance], after: &[Entrance]) -> bool {
    let restricted = before.iter().filter(|entrance| !entrance.owner.restrictions.allow.is_empty());
    let known: BTreeMap<_, _> =
        restricted.map(|it| ((it.protocol, it.port), &it.owner.restrictions.allow_lists)).collect();
    after.iter().any(|it| {
        let lists = &it.owner.restrictions.allow_lists;
        known
            .get(&(it.protocol, it.port))
            .is_some_and(|old| lists.iter().any(|name| !old.contains(name)))
    })
}

/// Returns the addresses to which Docker now forwards the mesh's ports among `all`.
fn find_balancer(all: &[Entrance], planes: &PlanesStatus) -> BTreeSet<IpAddr> {
    let ports: BTreeSet<_> = of_mesh(all).map(|mesh| (mesh.protocol, mesh.port)).collect();
    let targets = planes.gateway_targets.iter().filter(|(port, _)| ports.contains(port));
    targets.map(|(_, address)| *address).collect()
}

/// Adds the mesh's ports at the addresses of its balancer, which serves any client with a route.
fn add_balancer(all: &mut Vec<Entrance>, addresses: &BTreeSet<IpAddr>) {
    let mut added = Vec::new();
    for address in addresses {
        let meshes = of_mesh(all).filter(|mesh| mesh.family == Family::of(*address));
        added.extend(meshes.map(|mesh| Entrance {
            address: Some(*address),
            carrier: Carrier::SwarmBalancer,
            // Docker's API does not show whether it drops routed clients.
            role: Role::Possible,
            ..mesh.clone()
        }));
    }
    all.append(&mut added);
}

fn of_mesh(all: &[Entrance]) -> impl Iterator<Item = &Entrance> {
    all.iter().filter(|entrance| entrance.carrier == Carrier::SwarmMesh)
}

/// Returns the IP versions of the clients of an address, or of all addresses.
fn families(address: Option<IpAddr>) -> impl Iterator<Item = Family> {
    Family::BOTH.into_iter().filter(move |it| address.is_none_or(|ip| Family::of(ip) == *it))
}

impl Entrance {
    /// Returns the address, the port and the protocol.
    pub(crate) fn frontend(&self) -> Frontend {
        let address = self.address.map_or(FrontendAddress::Node, FrontendAddress::Ip);
        Frontend { address, port: self.port, protocol: self.protocol }
    }

    /// Returns true if clients can come this way now.
    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.role, Role::Main | Role::Partial | Role::Fallback)
    }
}

impl Carrier {
    /// Returns true if the task sees a private address in place of the client's.
    pub(crate) const fn hides_clients(self) -> bool {
        match self {
            Self::FastPath | Self::DockerNat | Self::DockerRoute => false,
            Self::Relay { has_proxy_protocol } => !has_proxy_protocol,
            Self::SwarmMesh | Self::SwarmBalancer | Self::DockerProxy => true,
        }
    }

    /// Returns true for Portolan's own planes, which apply all restrictions themselves.
    pub(crate) const fn is_plane(self) -> bool {
        matches!(self, Self::FastPath | Self::Relay { .. })
    }

    /// Returns the name in JSON, and the words for a sentence.
    pub(crate) const fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::FastPath => ("ebpf", "the fast path"),
            Self::Relay { .. } => ("relay", "the relay"),
            Self::SwarmMesh | Self::SwarmBalancer => ("swarm_mesh", "Swarm's mesh"),
            Self::DockerNat => ("docker_nat", "Docker's NAT rule"),
            Self::DockerProxy => ("docker_proxy", "docker-proxy"),
            Self::DockerRoute => ("docker_route", "the route to the container"),
        }
    }
}
