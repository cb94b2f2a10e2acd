//! The frontends that this node has to serve: a pure function of the snapshot.

use std::{
    cell::OnceCell,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use portolan_firewall::Clients;
use portolan_model::{
    ClientLimits, Directory, Endpoint, EndpointMode, INGRESS_NETWORK, Peer, Ports, Protocol,
    PublishMode, Service, ServiceView, Side, Snapshot, Standing, TaskState, TaskView, Workload,
    claims, ipv6_of,
};

use crate::{
    Backend, BackendState, Frontend, FrontendAddress, FrontendSpec, Frontends, Policy, Sources,
};

/// Returns every frontend that this node has to serve:
///
/// - a port in ingress mode, with all tasks of the service, on the ingress network;
/// - a port in host mode, with the service's tasks on this node, if there are any;
/// - a VIP on each network that the service shares with this node, for every TCP and UDP port.
pub fn frontends(snapshot: &Snapshot) -> Frontends {
    let directory = OnceCell::new();
    snapshot
        .services
        .values()
        .flat_map(|view| of_service(snapshot, view, &directory))
        .map(|spec| (spec.frontend.clone(), Arc::new(spec)))
        .collect()
}

/// Returns the frontends of one service. They depend only on the service, its tasks and the networks, unless it
/// [`has_callers`]. The first such service fills `directory`.
pub(crate) fn of_service<'a>(
    snapshot: &'a Snapshot,
    view: &'a ServiceView,
    directory: &'a OnceCell<Directory>,
) -> impl Iterator<Item = FrontendSpec> + 'a {
    let vips = vips(snapshot, view).map(move |mut spec| {
        if let (FrontendAddress::Vip(network, _), true) =
            (&spec.frontend.address, has_callers(view))
        {
            let directory = directory.get_or_init(|| Directory::of(snapshot));
            spec.policy.callers =
                Some(callers(snapshot, directory, &view.service, network.as_str()));
        }
        spec
    });
    published(snapshot, view).chain(vips)
}

/// Returns true if only some tasks may connect to a service's virtual addresses.
pub(crate) fn has_callers(view: &ServiceView) -> bool {
    let enforces = view.service.rules.as_ref().is_some_and(|rules| !rules.audit);
    enforces && view.service.lists_callers() && !view.service.networks.is_empty()
}

/// Returns the tasks that a service's rules allow, and this node's own processes.
fn callers(
    snapshot: &Snapshot,
    directory: &Directory,
    service: &Service,
    network: &str,
) -> Vec<(Ports, Clients)> {
    let workload = Workload::of_service(service);
    let rules = service.rules.as_ref().and_then(|rules| rules.of(Side::From)).unwrap_or_default();
    let allowed = rules.into_iter().map(|rule| match rule.peer {
        Peer::Range(range) => (rule.ports, range.into()),
        peer => (rule.ports, directory.meant(&workload, &peer).into_iter().collect()),
    });
    let own = snapshot.addresses_of_node(network, &snapshot.me);
    allowed.chain([(Ports::ALL, own.into_iter().collect())]).collect()
}

fn published<'a>(
    snapshot: &'a Snapshot,
    view: &'a ServiceView,
) -> impl Iterator<Item = FrontendSpec> + 'a {
    view.ports.iter().flat_map(move |port| {
        let only_here = port.mode == PublishMode::Host;
        let address = port.address.map_or(FrontendAddress::Node, FrontendAddress::Ip);
        port.pairs()
            .map(move |(published, _)| {
                let frontend =
                    Frontend { address: address.clone(), port: published, protocol: port.protocol };
                let tasks =
                    tasks(snapshot, view).filter(|task| !only_here || task.node == snapshot.me);
                let target = |task: &TaskView| {
                    let own = view.service.port_in(task.task.labels.as_ref(), port);
                    own.target.saturating_add(published - port.published)
                };
                let backends =
                    backends(snapshot, view, tasks, INGRESS_NETWORK, target, port.protocol);
                spec(snapshot, view, INGRESS_NETWORK, frontend, backends)
            })
            .filter(move |spec| !only_here || !spec.backends.is_empty())
    })
}

fn vips<'a>(
    snapshot: &'a Snapshot,
    view: &'a ServiceView,
) -> impl Iterator<Item = FrontendSpec> + 'a {
    let service = &view.service;
    let places =
        service.networks.iter().filter(|_| service.endpoint_mode == EndpointMode::Vip).filter(
            |place| {
                let network = snapshot.networks.get(&place.name);
                network.is_some_and(|n| n.gateway(&snapshot.me).is_some())
            },
        );
    places.flat_map(move |place| {
        let protocols = place.vip.map(|vip| [(vip, Protocol::Tcp), (vip, Protocol::Udp)]);
        protocols.into_iter().flatten().map(move |(vip, protocol)| {
            let frontend = Frontend {
                address: FrontendAddress::Vip(place.name.clone(), IpAddr::V4(vip)),
                port: 0,
                protocol,
            };
            spec(
                snapshot,
                view,
                place.name.as_str(),
                frontend,
                backends(
                    snapshot,
                    view,
                    tasks(snapshot, view),
                    place.name.as_str(),
                    |_| 0,
                    protocol,
                ),
            )
        })
    })
}

fn spec(
    snapshot: &Snapshot,
    view: &ServiceView,
    network: &str,
    frontend: Frontend,
    backends: Vec<Backend>,
) -> FrontendSpec {
    let service = &view.service;
    let east_west = matches!(frontend.address, FrontendAddress::Vip(..));
    let is_swarms = service.spec_version >= Service::FIRST_OF_SWARM
        && frontend.address == FrontendAddress::Node;
    FrontendSpec {
        frontend,
        service: service.id.clone(),
        service_name: service.name.clone(),
        backends,
        policy: Policy {
            balancing: service.balancing,
            local_first: service.local_first,
            tcp_idle_ms: service.tcp_idle_ms,
            udp_idle_ms: service.udp_idle_ms,
            proxy_protocol: service.proxy_protocol,
            proxy_every_datagram: service.proxy_every_datagram,
            // The list of clients only applies to clients outside. Tasks on a common network may always connect.
            allow: if east_west || service.allow.is_empty() {
                Clients::all()
            } else {
                service.allow.iter().copied().collect()
            },
            callers: None,
            plane: service.plane,
            limits: if east_west { ClientLimits::default() } else { service.limits },
            requires_client_address: !east_west && service.requires_client_address,
            is_swarms,
        },
        sources: sources(snapshot, network),
    }
}

/// Returns this node's source addresses for connections to tasks on a network. The node has them only on the ingress network.
fn sources(snapshot: &Snapshot, network: &str) -> Option<Sources> {
    let view = snapshot.networks.values().find(|v| v.network.name.as_str() == network)?;
    let slice = view.slices.get(&snapshot.me)?.first().filter(|_| network == INGRESS_NETWORK)?;
    let addresses: Vec<_> = claims::source_addresses(slice).collect();
    (!addresses.is_empty()).then_some(Sources { within: view.network.subnet, addresses })
}

/// Returns the tasks of a service whose connections are not to be reset.
fn tasks<'a>(
    snapshot: &'a Snapshot,
    view: &'a ServiceView,
) -> impl Iterator<Item = &'a TaskView> + Clone {
    let tasks = view.tasks.iter().filter_map(|id| snapshot.tasks.get(id));
    tasks.filter(|task| task.standing != Standing::Lost)
}

/// Returns the backends for some tasks of a service on a network, ordered by task id.
fn backends<'a>(
    snapshot: &Snapshot,
    view: &ServiceView,
    tasks: impl Iterator<Item = &'a TaskView> + Clone,
    network: &str,
    port: impl Fn(&TaskView) -> u16,
    protocol: Protocol,
) -> Vec<Backend> {
    let last_resort =
        Standing::of_last_resort(tasks.clone().filter(|task| task.endpoint(network).is_some()));
    // A virtual address has the port 0, which stands for all ports.
    let is_closed = |task: &TaskView| {
        protocol == Protocol::Tcp
            && match port(task) {
                0 => task.task.has_stopped_listening(),
                port => task.task.closed_at(port).is_some(),
            }
    };
    let has_others = last_resort.is_some()
        || tasks.clone().any(|task| task.state == TaskState::Healthy && task.task.weight > 0);
    // The last tasks stay, so that the first client after their return is served.
    let has_listener = tasks.clone().any(|task| {
        let takes_flows = task.state == TaskState::Healthy && task.task.weight > 0;
        takes_flows && task.endpoint(network).is_some() && !is_closed(task)
    });
    let mut backends: Vec<Backend> = tasks
        .filter_map(|task| {
            let endpoint = task.endpoint(network)?;
            let stands_in = Some(task.standing) == last_resort && task.is_last_resort();
            let state = match task.state {
                _ if stands_in => TaskState::Healthy,
                TaskState::Healthy if has_listener && is_closed(task) => TaskState::Unhealthy,
                TaskState::Starting
                    if task.may_serve_other_ports()
                        && (protocol == Protocol::Udp || port(task) == 0) =>
                {
                    if has_others {
                        TaskState::Unhealthy
                    } else {
                        TaskState::Healthy
                    }
                }
                state => state,
            };
            let listeners =
                task.task.listeners.as_ref().filter(|_| port(task) != 0 && !view.service.ipv6);
            let takes_ipv6 = listeners
                .map_or(Some(view.service.ipv6), |it| it.takes_ipv6((protocol, port(task))));
            Some(Backend {
                task: task.task.id.clone(),
                name: snapshot.task_name(&task.task),
                node: task.node,
                local: task.node == snapshot.me,
                far: view.service.zone_first && snapshot.is_in_other_zone(&task.node),
                ip: endpoint.ip,
                ipv6: ipv6(snapshot, task, endpoint).filter(|_| takes_ipv6 == Some(true)),
                awaits_ipv6: takes_ipv6.is_none(),
                port: port(task),
                state: backend_state(state, protocol)?,
                weight: task.task.weight,
            })
        })
        .collect();
    backends.sort();
    backends
}

/// Returns the IPv6 address of a task's endpoint for clients outside. The task can have one if it
/// has its own link, and its node supports it.
fn ipv6(snapshot: &Snapshot, task: &TaskView, endpoint: &Endpoint) -> Option<Ipv6Addr> {
    let IpAddr::V4(v4) = endpoint.ip else {
        return None;
    };
    let network = &snapshot.networks.get(&endpoint.network)?.network;
    let linked = endpoint.mac.is_some() && network.subnet.contains(v4);
    let outside = endpoint.network.as_str() == INGRESS_NETWORK;
    let given = snapshot.node(&task.node)?.ipv6;
    (outside && linked && given).then(|| ipv6_of(network.vni, v4))
}

/// Translates a task's state for a protocol. An unhealthy task keeps its TCP connections, because they may survive a
/// failed health check. Its UDP flows move to a healthy task.
fn backend_state(state: TaskState, protocol: Protocol) -> Option<BackendState> {
    match (state, protocol) {
        (TaskState::Healthy, _) => Some(BackendState::Active),
        (TaskState::Draining, _) | (TaskState::Unhealthy, Protocol::Tcp) => {
            Some(BackendState::Draining)
        }
        (TaskState::Starting, _) | (TaskState::Unhealthy, Protocol::Udp) => None,
    }
}
