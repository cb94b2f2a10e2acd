//! The frontends that this node has to serve: a pure function of the snapshot.

use std::{cell::OnceCell, collections::BTreeSet, net::IpAddr, sync::Arc};

use portolan_firewall::Clients;
use portolan_model::{
    Availability, Balancing, ClientLimits, Directory, EndpointMode, INGRESS_NETWORK, OpenPorts,
    Protocol, PublishMode, ServiceView, Snapshot, TaskRoute, TaskState, UdpTimeout, claims,
};

use crate::{
    Backend, Frontend, FrontendAddress, FrontendSpec, Frontends, Hold, HoldSettings, Ipv6Clients,
    Policy, Sources, backends, callers,
};

/// Returns every frontend that this node has to serve:
///
/// - a port in ingress mode, with all tasks of the service, on the ingress network;
/// - a port in host mode, with the service's tasks on this node, if there are any;
/// - a VIP on each network that the service shares with this node, for every TCP and UDP port.
///
/// Named allow lists let nobody in here. [`crate::Planes`] adds their clients.
pub fn frontends(snapshot: &Snapshot) -> Frontends {
    let directory = OnceCell::new();
    snapshot
        .services
        .values()
        .flat_map(|view| of_service(snapshot, view, &directory, HoldSettings::default(), None))
        .map(|spec| (spec.frontend.clone(), Arc::new(spec)))
        .collect()
}

/// Returns the frontends of one service. They depend only on the service, its canaries, their tasks and the
/// networks, unless it [`callers::has_callers`]. The first such service fills `directory`. With `local_bridges`, its ports at those addresses
/// and on loopback lead only to this node's tasks.
pub(crate) fn of_service<'a>(
    snapshot: &'a Snapshot,
    view: &'a ServiceView,
    directory: &'a OnceCell<Directory>,
    holds: HoldSettings,
    local_bridges: Option<&'a BTreeSet<IpAddr>>,
) -> impl Iterator<Item = FrontendSpec> + 'a {
    let vips = vips(snapshot, view, holds).map(move |mut spec| {
        let FrontendAddress::Vip(network, _) = &spec.frontend.address else { return spec };
        let directory = || directory.get_or_init(|| Directory::of(snapshot));
        callers::restrict(&mut spec.policy, (snapshot, directory), view, network.as_str());
        spec
    });
    published(snapshot, view, holds, local_bridges).chain(vips)
}

fn published<'a>(
    snapshot: &'a Snapshot,
    view: &'a ServiceView,
    holds: HoldSettings,
    local_bridges: Option<&'a BTreeSet<IpAddr>>,
) -> impl Iterator<Item = FrontendSpec> + 'a {
    let is_local = move |address: IpAddr| {
        local_bridges.is_some_and(|bridges| address.is_loopback() || bridges.contains(&address))
    };

    view.ports.iter().flat_map(move |port| {
        let only_here = port.mode == PublishMode::Host;
        let is_private = view.service.is_of_labels() && port.address.is_some_and(is_local);
        let address = port.address.map_or(FrontendAddress::Node, FrontendAddress::Ip);
        port.pairs()
            .map(move |(published, _)| {
                let frontend =
                    Frontend { address: address.clone(), port: published, protocol: port.protocol };
                let route = TaskRoute {
                    network: Some(INGRESS_NETWORK),
                    protocol: port.protocol,
                    port: &|task| view.target_in(task, port, published),
                    is_local: only_here || is_private,
                };
                let mut spec = spec(snapshot, view, frontend, route, holds);
                // A port in host mode closes with the node's last task.
                if only_here {
                    spec.policy.hold = Hold::Off;
                }
                spec.policy.frees_port = frees_port(snapshot, view, route);
                spec
            })
            .filter(move |spec| !only_here || !spec.backends.is_empty())
    })
}

/// Returns true if the containers behind a port have ended. For TCP it is enough that they are stopping, because the relay can
/// serve their clients without binding the port.
fn frees_port(snapshot: &Snapshot, view: &ServiceView, route: TaskRoute<'_>) -> bool {
    let mut tasks =
        snapshot.tasks_behind(view).filter(|task| !route.is_local || task.node == snapshot.me);

    view.service.is_of_labels()
        && tasks.all(|task| route.protocol == Protocol::Tcp && task.state == TaskState::Draining)
}

fn vips<'a>(
    snapshot: &'a Snapshot,
    view: &'a ServiceView,
    holds: HoldSettings,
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
            let route = TaskRoute {
                network: Some(place.name.as_str()),
                protocol,
                port: &|_| 0,
                is_local: false,
            };
            spec(snapshot, view, frontend, route, holds)
        })
    })
}

fn spec(
    snapshot: &Snapshot,
    view: &ServiceView,
    frontend: Frontend,
    route: TaskRoute<'_>,
    holds: HoldSettings,
) -> FrontendSpec {
    let service = &view.service;
    let (backends, availability) = backends::of_frontend(snapshot, view, route);
    let has_canaries = !view.links.canaries.is_empty();
    let hold = hold(snapshot, view, &frontend, availability, holds);
    let is_holding_calls = matches!(hold, Hold::Until(_)) && !frontend.is_published();
    let open_ports = if is_holding_calls { open_ports(snapshot, &backends) } else { Vec::new() };
    let east_west = matches!(frontend.address, FrontendAddress::Vip(..));
    let is_udp = frontend.protocol == Protocol::Udp;
    let is_swarms = service.is_of_swarm() && frontend.address == FrontendAddress::Node;
    FrontendSpec {
        frontend,
        service: service.id.clone(),
        service_name: service.name.clone(),
        backends,
        policy: Policy {
            // With few open connections, the least loaded task would never be a small canary's.
            balancing: match service.balancing {
                Balancing::LeastConnections if has_canaries => Balancing::RoundRobin,
                other => other,
            },
            local_first: service.local_first,
            tcp_idle_ms: service.tcp_idle_ms,
            udp_idle_ms: service.udp_timeout().conversation_ms(),
            shortens_brief_flows: is_udp && service.udp_timeout() == UdpTimeout::Default,
            proxy_protocol: service.proxy_protocol,
            proxy_every_datagram: service.proxy_every_datagram,
            // The list of clients only applies to clients outside. Tasks on a common network may always connect.
            allow: if east_west || service.allow.is_empty() {
                Clients::all()
            } else {
                service.allow.iter().copied().collect()
            },
            allow_shared: Vec::new(),
            callers: None,
            task_callers: Vec::new(),
            plane: service.plane,
            limits: if east_west { ClientLimits::default() } else { service.limits },
            requires_client_address: !east_west && service.requires_client_address,
            is_swarms,
            frees_port: false,
            hold,
            open_ports,
            ipv6: Ipv6Clients::ByBackends,
        },
        sources: route.network.and_then(|network| sources(snapshot, network)),
    }
}

/// Returns the [`hold`] of a service's first virtual address, even if this node is not on that network.
pub(crate) fn hold_of_calls(snapshot: &Snapshot, view: &ServiceView, holds: HoldSettings) -> Hold {
    let mut places = view.service.networks.iter().filter(|_| view.service.has_vips());
    let Some((network, vip)) = places.find_map(|place| Some((&place.name, place.vip?))) else {
        return Hold::Off;
    };

    let protocol = Protocol::Tcp;
    let address = FrontendAddress::Vip(network.clone(), IpAddr::V4(vip));
    let route =
        TaskRoute { network: Some(network.as_str()), protocol, port: &|_| 0, is_local: false };
    let (_, availability) = backends::of_frontend(snapshot, view, route);
    hold(snapshot, view, &Frontend { address, port: 0, protocol }, availability, holds)
}

/// Returns a frontend's hold as if its last task had been lost just now. [`crate::waits`] corrects that by the past.
fn hold(
    snapshot: &Snapshot,
    view: &ServiceView,
    frontend: &Frontend,
    availability: Availability,
    holds: HoldSettings,
) -> Hold {
    let hold_ms = view.service.hold_ms.unwrap_or(holds.default_ms);
    if hold_ms == 0 || frontend.protocol != Protocol::Tcp || snapshot.is_scaled_to_zero(view) {
        return Hold::Off;
    }

    let running = Hold::Until((holds.now_ms)() + u64::from(hold_ms));
    match availability {
        // A database accepts connections while it recovers or shuts down, but fails them.
        Availability::StandIn if !frontend.is_published() && view.service.holds_until_healthy() => {
            running
        }
        Availability::Opening | Availability::Lost => running,
        Availability::Listening
        | Availability::OtherPorts
        | Availability::StandIn
        | Availability::LastResort => Hold::Armed,
        Availability::NeverOpened => Hold::Off,
    }
}

/// Returns the TCP ports on which all active backends listen, unless one of them is stopping.
fn open_ports(snapshot: &Snapshot, backends: &[Backend]) -> Vec<u16> {
    let active = backends.iter().filter(|backend| backend.is_active());
    let tasks = active.filter_map(|backend| snapshot.tasks.get(&backend.task));
    let mut lists = tasks.map(|view| match view.state {
        TaskState::Draining => &[],
        _ => view.known_tcp_ports(),
    });

    let mut common = lists.next().unwrap_or_default().to_vec();
    for list in lists {
        common.retain(|port| list.contains(port));
    }
    common.truncate(OpenPorts::MAX);
    common
}

/// Returns this node's source addresses for connections to tasks on a network. The node has them only on the ingress network.
fn sources(snapshot: &Snapshot, network: &str) -> Option<Sources> {
    let view = snapshot.networks.values().find(|v| v.network.name.as_str() == network)?;
    let slice = view.slices.get(&snapshot.me)?.first().filter(|_| network == INGRESS_NETWORK)?;
    let addresses: Vec<_> = claims::source_addresses(slice).collect();
    (!addresses.is_empty()).then_some(Sources { within: view.network.subnet, addresses })
}
