//! The things that an agent needs before its parts can run, and the check whether it would get them.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::SocketAddr,
    os::{fd::OwnedFd, unix::fs::FileTypeExt},
};

use admission::Identities;
use anyhow::Context;
use portolan_command::VERSION;
use portolan_config::Config;
use portolan_dns::{DnsConfig, DnsServer, Upstreams};
use portolan_gossip::{Keyring, Limits, Timing};
use portolan_model::{Deployment, NodeId, PlaneChoice, Remedy, TaskId};
use portolan_node::{Identity, Node, PortLimit, Settings, state::LocalState};
use portolan_overlay::VipSockets;
use portolan_relay::{Handover, Relay, RelayConfig};
use socket2::SockRef;
use tokio::net::{TcpListener, UnixListener};

use crate::{
    admin,
    runner::state_dir::StateDir,
    sources::{machine, used_ranges},
};

/// The maximum number of remembered members that the agent tries to reach at its start.
const SEEDS: usize = 50;

/// Checks that an agent with this configuration would start in place of a running one, which holds the ports in `held`.
/// Call this in the context of a runtime.
///
/// # Errors
/// Returns the first obstacle.
pub(crate) fn check_start(config: &Config, held: &[u16]) -> anyhow::Result<()> {
    StateDir::new(&config.state_dir).load()?;
    admission::check(config)?;
    config.key_file.as_deref().map(Keyring::load).transpose()?;
    DnsServer::new(dns_config(config))?;
    let gossip = SocketAddr::new(config.advertise, config.gossip_port);
    let binds = [
        ("http", config.http, std::net::TcpListener::bind(config.http).err()),
        ("gossip", gossip, std::net::TcpListener::bind(gossip).err()),
        ("gossip", gossip, std::net::UdpSocket::bind(gossip).err()),
    ];
    for (what, address, error) in binds {
        let is_held = |kind| kind == ErrorKind::AddrInUse && held.contains(&address.port());
        if let Some(error) = error.filter(|error| !is_held(error.kind())) {
            return Err(error).context(format!("{what}: cannot listen on {address}"));
        }
    }
    if !std::fs::metadata(&config.socket).is_ok_and(|file| file.file_type().is_socket()) {
        drop(admin::bind(&config.socket)?);
        admin::remove(&config.socket)?;
    }
    Ok(())
}

/// Returns true if the agent is a service, and its volume is from a time when the node had another id in a Swarm.
pub(super) async fn is_of_earlier_swarm(config: &Config) -> bool {
    let socket = config.docker.socket().filter(|_| Deployment::current() == Deployment::Service);
    let Some((socket, stored)) =
        socket.and_then(|it| Some((it, admission::stored_swarm_node(config)?)))
    else {
        return false;
    };
    let swarm = portolan_docker::own_swarm(socket).await.ok().flatten();
    swarm.is_some_and(|swarm| !swarm.node_id.is_empty() && swarm.node_id != stored)
}

/// Returns the listener of the admin API. It is the inherited one if that has the right path.
pub(super) fn admin_listener(
    config: &Config,
    inherited: Option<OwnedFd>,
) -> anyhow::Result<UnixListener> {
    if let Some(socket) = inherited
        && let Some(path) = SockRef::from(&socket).local_addr()?.as_pathname()
    {
        if path == config.socket && path.exists() {
            return Ok(UnixListener::from_std(socket.into())?);
        }
        admin::remove(path)?;
    }
    admin::bind(&config.socket)
}

/// Does the same for the HTTP server.
pub(super) async fn http_listener(
    config: &Config,
    inherited: Option<OwnedFd>,
) -> anyhow::Result<TcpListener> {
    let inherited = inherited.map(std::net::TcpListener::from);
    if let Some(listener) =
        inherited.filter(|listener| listener.local_addr().ok() == Some(config.http))
    {
        return Ok(TcpListener::from_std(listener)?);
    }
    TcpListener::bind(config.http).await.with_context(|| {
        format!("http: cannot listen on {}; {}", config.http, Remedy::ChangeHttpAddress)
    })
}

/// Returns the state that the last agent had, or `None` if nothing is known, and a notice if it does not come from the
/// usual place. `is_attached` is true for the tasks whose links the kernel has.
pub(super) fn state(
    dir: &StateDir,
    inherited: Option<serde_json::Value>,
    is_attached: impl Fn(&TaskId) -> bool,
) -> anyhow::Result<Option<(LocalState, Option<String>)>> {
    if let Some(state) = inherited.and_then(|state| serde_json::from_value(state).ok()) {
        return Ok(Some((state, None)));
    }
    Ok(dir.load()?.or_else(|| {
        let copy = dir.copy().filter(|copy| {
            copy.tasks.keys().chain(copy.driver.endpoints.keys()).any(is_attached)
        })?;
        let notice =
            "the state file was missing while its tasks were attached, so it was restored from its backup";
        let notice = match Deployment::current() {
            Deployment::Process => {
                format!("{notice}; to start without state, run `portolan leave --clean`")
            }
            Deployment::Service => notice.to_owned(),
        };
        Some((copy, Some(notice)))
    }))
}

pub(super) fn overlay_config(
    config: &Config,
    vip_sockets: Option<VipSockets>,
) -> portolan_overlay::Config {
    portolan_overlay::Config {
        underlay: config.advertise,
        public_address: config.public_address,
        gossip_port: Some(config.gossip_port),
        data_path_port: config.data_path_port,
        node_address: config.dns_address,
        resolver_port: resolver_port(config),
        vip_sockets,
    }
}

/// Returns the port on which the DNS server listens if clients query port 53, which stays free for
/// published ports. With another `dns_port` the server listens on that port itself, and this is
/// `None`.
fn resolver_port(config: &Config) -> Option<u16> {
    const BESIDE_53: u16 = 7953;
    (config.dns_port == 53).then_some(BESIDE_53)
}

pub(super) fn dns_config(config: &Config) -> DnsConfig {
    let upstreams = if config.dns_upstream.is_empty() {
        Upstreams::default()
    } else {
        Upstreams::Explicit(config.dns_upstream.clone())
    };
    DnsConfig {
        port: config.dns_port,
        listen_port: resolver_port(config),
        node_address: config.dns_address,
        upstreams,
        ..DnsConfig::default()
    }
}

/// Starts the relay with the sockets of the last agent. Also returns the number of ports that it can serve.
pub(super) fn relay(
    config: &Config,
    inherited: Handover,
    bans: impl FnOnce() -> std::sync::Arc<portolan_plane::BanList>,
) -> (std::io::Result<Relay>, PortLimit) {
    let open_files = portolan_relay::raise_open_files();
    let relay_config = RelayConfig {
        raw_replies: portolan_overlay::in_user_namespace(),
        ..RelayConfig::with_max_connections(config.max_connections).within(open_files)
    };
    if relay_config.tcp_connections < config.max_connections {
        tracing::warn!(
            open_files,
            connections = relay_config.tcp_connections,
            "the open file limit allows fewer connections than max_connections; {}",
            Remedy::RaiseFileLimit
        );
    }
    let port_limit = PortLimit { ports: relay_config.ports, open_files };
    (Relay::resume(relay_config, tokio::runtime::Handle::current(), inherited, bans), port_limit)
}

/// Returns the configuration of gossip. It joins `seeds`, and the members that the state remembers.
pub(super) fn gossip_config(
    config: &Config,
    state: &LocalState,
    mut seeds: BTreeSet<SocketAddr>,
    keyring: Option<Keyring>,
    identities: &Identities,
) -> portolan_gossip::Config {
    let known = state.addresses.values().take(SEEDS);
    seeds.extend(known.map(|ip| SocketAddr::new(*ip, config.gossip_port)));
    portolan_gossip::Config {
        node: NodeId::of_name(&config.name),
        name: config.name.clone(),
        bind: SocketAddr::new(config.advertise, config.gossip_port),
        advertise: SocketAddr::new(config.announced(), config.gossip_port),
        cluster: config.cluster.clone(),
        join: seeds.into_iter().collect(),
        keyring,
        trust: identities.trust(),
        state_dir: config.state_dir.join("gossip"),
        limits: Limits::default(),
        timing: Timing::default(),
    }
}

/// Returns the node with its stored state and the facts of its machine.
pub(super) fn node(config: &Config, state: LocalState, port_limit: PortLimit) -> Node {
    let identity = Identity {
        id: NodeId::of_name(&config.name),
        name: config.name.clone(),
        underlay: config.announced(),
        version: VERSION.to_owned(),
    };
    let settings = Settings {
        zone: config.zone.clone(),
        ingress_calls: config.ingress_calls,
        auto_ipv6: config.auto_ipv6 && config.plane != PlaneChoice::Relay,
        hold_ms: config.hold_ms,
        ingress_subnet: config.ingress_subnet,
        local_address: config.public_address.map(|_| config.advertise),
        wireguard_port: config.wireguard_port,
        boot: machine::boot(),
        used_ranges: used_ranges::read(),
        port_limit: Some(port_limit),
        max_records: Some(Limits::default().own_records()),
    };
    Node::new(identity, settings, state)
}
