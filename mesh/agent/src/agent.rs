//! The running agent. This module starts all parts and stops them in order.
//!
//! The parts talk through channels that hold the latest state. Gossip and users send their input to
//! the runner, the only part that writes the catalog. The planes, the overlay, DNS and the web
//! pages follow its snapshots. If a part ends, the agent ends and reports the reason.

#[path = "address.rs"]
mod address;
#[path = "helper_containers.rs"]
mod errands;
#[path = "../../components/admission/src/lib.rs"]
mod identity;
#[path = "../../components/forwarding/src/lib.rs"]
mod kernel;
#[path = "../../components/probes/src/lib.rs"]
mod monitor;
#[path = "../../components/base/src/process.rs"]
mod process;
#[path = "runner.rs"]
mod runner;
#[path = "serve.rs"]
mod serve;
#[path = "shared.rs"]
mod shared;
#[path = "sources.rs"]
mod sources;
#[path = "start.rs"]
mod start;
#[path = "supervise.rs"]
mod supervise;
#[path = "systemd.rs"]
mod systemd;

use std::{net::SocketAddr, os::fd::AsFd, sync::Arc, time::Instant};

use anyhow::Context;
use portolan_config::Config;
use portolan_dns::DnsServer;
use portolan_gossip::{Keyring, Limits, Timing};
use portolan_model::{Deployment, NodeId, PlaneChoice, Remedy, Snapshot, with_causes};
use portolan_netfilter::Watch;
use portolan_node::{Identity, Node, PortLimit};
use portolan_overlay::{Looks, VipSockets};
use portolan_relay::{Relay, RelayConfig};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, oneshot, watch},
};
use tokio_util::sync::CancellationToken;

use crate::reload::{self, Inheritance};
use kernel::{
    docker_overlays::{self, DockerOverlays},
    docker_vips, fast_path, firewall, floating, guards, overlay, places, planes,
};
use monitor::{
    history::{self, History},
    listening,
    map::{self, MapHandle},
    outcomes::Clients,
    ports::PortTests,
    probes,
    reach::{self, ReachHandle},
    silence::Silence,
};
use process::{now_ms, spawn};
use runner::{Reasons, Runner, Wires, state_dir::StateDir};
use serve::{admin, answers, dns_clients, http, port_test};
use shared::Shared;
use sources::{docker, gossip::GossipThread, join, machine, task_ends, used_ranges};
use start::{dns_config, overlay_config};
use supervise::{Ending, Parts};

pub(crate) use identity::has_last_signer;
pub(crate) use kernel::{
    guards::remove_rules,
    installation::{ClosedPorts, closed_ports, release_ports},
};
pub(crate) use start::check_start;
pub(crate) use systemd::report_waiting;

/// The maximum number of remembered members that the agent tries to reach at its start.
const SEEDS: usize = 50;
/// The version of this build.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The way in which an agent ended after it was told to.
#[derive(Debug)]
pub enum End {
    /// The node has left the cluster (SIGTERM, SIGINT, `portolan leave`).
    Left,
    /// The node is still a member and its fast path is at work. The next agent should start soon
    /// (SIGQUIT).
    Stayed,
    /// The same as [`End::Stayed`], but the agent must be started again at once: from a possibly
    /// newer program file (SIGHUP), or with another address. Has the sockets if that program takes them.
    Again(Option<Box<Inheritance>>),
}

/// Runs the agent until it is told to stop. After SIGTERM, SIGINT or `portolan leave`, the node
/// leaves the cluster. After SIGQUIT or SIGHUP, it stays a member for the next agent.
///
/// # Errors
/// Fails if the agent cannot start or if one of its parts dies.
pub async fn run(config: Config, inheritance: Inheritance) -> anyhow::Result<End> {
    let config = Arc::new(config);
    let hang_up = signal(SignalKind::hangup())?;
    reload::unblock();
    // The relay comes first, because inherited connections wait for it.
    let open_files = portolan_relay::raise_open_files();
    let relay_config = RelayConfig::with_max_connections(config.max_connections).within(open_files);
    if relay_config.tcp_connections < config.max_connections {
        tracing::warn!(
            open_files,
            connections = relay_config.tcp_connections,
            "the limit of open files allows fewer connections than max_connections; {}",
            Remedy::RaiseFileLimit
        );
    }
    let port_limit = PortLimit { ports: relay_config.ports, open_files };
    let relay = Relay::resume(relay_config, tokio::runtime::Handle::current(), inheritance.relay);
    address::appears(config.advertise).await;
    if start::is_of_earlier_swarm(&config).await {
        tracing::info!(
            "this node has left its Swarm since its last agent; starting without that agent's state"
        );
        let config = Arc::clone(&config);
        for error in
            tokio::task::spawn_blocking(move || clean(&config)).await?.err().unwrap_or_default()
        {
            tracing::warn!(error, "cannot remove everything");
        }
    }
    let state_dir = StateDir::new(&config.state_dir);
    let _exclusive = state_dir.lock()?;
    let (identities, calls) = identity::start(Arc::clone(&config), report_waiting).await?;
    let admin = start::admin_listener(&config, inheritance.admin)?;
    let pages = start::http_listener(&config, inheritance.http).await?;
    let listeners = (admin.as_fd().try_clone_to_owned()?, pages.as_fd().try_clone_to_owned()?);
    let keyring = config.key_file.as_deref().map(Keyring::load).transpose()?;
    let relay = relay.context("cannot open the sockets for virtual addresses")?;
    let vip_sockets =
        VipSockets { port: relay.transparent_port(), reply_mark: portolan_relay::REPLY_MARK };
    let rules = Watch::default();
    let (overlay, overlay_thread) = overlay::start(
        overlay_config(&config, Some(vip_sockets)),
        config.bpf_dir.clone(),
        (Looks::with_filters()?, rules.clone()),
    )?;
    let left = overlay.status().borrow().clone();
    let known = start::state(&state_dir, inheritance.state, |task| left.adopted.contains(task))?;
    let unknown_links = if known.is_none() { left.left_links } else { Vec::new() };
    let (mut state, state_notice) = known.unwrap_or_default();
    let copied = state.move_to(machine::origin(), &config.name);
    state.enter_cluster(identities.cluster(), copied || identities.has_just_joined());
    let gossip_addr = SocketAddr::new(config.advertise, config.gossip_port);
    let (mut seeds, unresolved) = join::look_up(&config.join).await;
    let known = state.addresses.values().take(SEEDS);
    seeds.extend(known.map(|ip| SocketAddr::new(*ip, config.gossip_port)));
    let ends = CancellationToken::new();
    let gossip_config = portolan_gossip::Config {
        node: NodeId::of_name(&config.name),
        name: config.name.clone(),
        bind: gossip_addr,
        advertise: SocketAddr::new(config.announced(), config.gossip_port),
        cluster: config.cluster.clone(),
        join: seeds.into_iter().collect(),
        keyring,
        trust: identities.trust(),
        state_dir: config.state_dir.join("gossip"),
        limits: Limits::default(),
        timing: Timing::default(),
    };
    let (gossip_thread, questions) = GossipThread::start(gossip_config, ends.clone()).await?;
    let gossip = gossip_thread.gossip.clone();
    let identity = Identity {
        id: NodeId::of_name(&config.name),
        name: config.name.clone(),
        underlay: config.announced(),
        version: VERSION.to_owned(),
    };
    let empty = Arc::new(Snapshot::empty(NodeId::of_name(&config.name)));
    let (docker_watcher, docker) = docker::watcher(&config, state.images.clone()).unzip();
    let (keeper, floating) = floating::Keeper::new(Arc::clone(&config), &state.address_parts)?;
    let mut node = Node::new(identity, state)
        .with_zone(config.zone.clone())
        .with_boot(machine::boot())
        .with_port_limit(port_limit)
        .with_max_records(Limits::default().own_records())
        .with_used_ranges(used_ranges::read())
        .with_own_end(config.public_address.map(|_| config.advertise), config.wireguard_port)
        .with_ingress_subnet(config.ingress_subnet);
    node.recover(unknown_links);
    let (plane, plane_thread) = planes::start(
        Arc::clone(&config),
        relay,
        Arc::clone(&empty),
        overlay.status(),
        (Looks::new()?, rules),
    );
    let dns = Arc::new(DnsServer::new(dns_config(&config))?);
    let (commands, command_inbox) = mpsc::channel(64);
    let (leave, leave_inbox) = mpsc::channel(4);
    let (snapshot_sender, snapshots) = watch::channel(empty);
    let (reason_sender, reasons) = watch::channel(Reasons::default());
    let (beat_sender, beat) = watch::channel(());
    let (history_sender, history) = watch::channel(History::default());
    let (arrivals_sender, arrivals) = watch::channel(reach::Arrivals::default());
    let (greetings, greeted) = mpsc::channel(64);
    let (docker_vips_sender, docker_vips) = watch::channel(docker_vips::VipsStatus::default());
    let (silence_sender, silence) = watch::channel(Silence::default());
    let (closed_sender, closed) = watch::channel(listening::Closed::new());
    let (clients_sender, clients) = watch::channel(Clients::default());
    let (ended_sender, ended) = watch::channel(Vec::new());
    let (containers_sender, containers) = watch::channel(runner::Arrivals::default());
    let unknown =
        docker.as_ref().map_or_else(DockerOverlays::without_engine, |_| DockerOverlays::default());
    let (overlays_sender, docker_overlays) = watch::channel(unknown);
    let (places_sender, places) = watch::channel(places::Inventory::default());
    let (other_tasks_sender, other_tasks) = watch::channel(places::OtherTasks::new());
    let (guarded_sender, guarded) = watch::channel(guards::Guarded::new());
    let (map_questions, map_inbox) = mpsc::channel(16);
    let (unknown_sender, refusing_unknown) = watch::channel(std::collections::BTreeSet::new());
    let wires = Wires {
        places: places.clone(),
        other_tasks: other_tasks_sender,
        docker_overlays: docker_overlays.clone(),
        arrivals: containers_sender,
        commands: command_inbox,
        snapshots: snapshot_sender,
        docker: docker.clone(),
        silence: silence.clone(),
        closed,
        ended,
        address_parts: floating.parts.clone(),
        reasons: reason_sender,
        beat: beat_sender,
    };
    let left_at_work =
        config.plane != PlaneChoice::Relay && portolan_ebpf::pins::are_at_work(&config.bpf_dir);
    let mut runner = Runner::new(
        node,
        state_dir,
        gossip.clone(),
        overlay.clone(),
        plane.clone(),
        left_at_work,
        wires,
    );
    let disk = runner.disk();
    let shared = Shared {
        config: Arc::clone(&config),
        gossip: gossip.clone(),
        identities: Arc::clone(&identities),
        snapshots: snapshots.clone(),
        reasons,
        overlay: overlay.clone(),
        plane: plane.clone(),
        floating,
        dns: Arc::clone(&dns),
        commands,
        leave,
        started: Instant::now(),
        follows_ready: inheritance.was_ready,
        beat: beat.clone(),
        docker: docker.clone(),
        reach: ReachHandle { arrivals, greetings },
        docker_vips,
        docker_overlays,
        silence,
        disk: disk.clone(),
        refused_reload: watch::Sender::default(),
        guarded: guarded.clone(),
        map: MapHandle { questions: map_questions, refusing_unknown },
        history,
        clients,
        port_tests: PortTests::default(),
        tracing: Arc::default(),
    };
    if let Some(notice) = state_notice {
        runner.notice(notice);
    }
    if copied {
        runner.notice(format!(
            "the state in {} was copied from another machine; this node keeps its services and networks, and has given its tasks new IDs and addresses",
            config.state_dir.display()
        ));
    }
    runner.take_stack_files(&config.stacks)?;

    tracing::info!(node = config.name, advertise = %config.advertise, version = VERSION, "portolan starts");
    let mut parts = Parts::new(ends.clone());
    parts.add(
        "the server for other agents",
        answers::follow(shared.clone(), questions, ends.clone()),
    );
    parts.add("gossip", gossip_thread.run());
    parts.add(
        "gossip's tunnel",
        sources::gossip::follow_tunnel(gossip.clone(), snapshots.clone(), ends.clone()),
    );
    parts.add("the joining of members", join::follow(gossip.clone(), unresolved, ends.clone()));
    parts.add(
        "Docker",
        docker::follow(docker_watcher, docker, gossip.clone(), config.gossip_port, ends.clone()),
    );
    if let Some((socket, docker)) = config.docker.socket().zip(shared.docker.clone()) {
        let (socket, members, watched) = (socket.to_owned(), gossip.view(), snapshots.clone());
        if Deployment::current() == Deployment::Service {
            parts.add_endless("the errands", errands::run(socket.clone(), docker.clone()));
        }
        let sources = docker_overlays::Sources {
            snapshots: snapshots.clone(),
            docker: docker.clone(),
            overlay: overlay.status(),
        };
        parts.add(
            "Docker's overlay networks",
            docker_overlays::follow(sources, overlays_sender, ends.clone()),
        );
        let sources = task_ends::Sources { socket, docker, members, snapshots: watched };
        parts.add_endless("the ends of tasks", task_ends::follow(sources, ended_sender));
        parts.add(
            docker_vips::PART,
            docker_vips::follow(
                (config.bpf_dir.clone(), config.docker_vips),
                snapshots.clone(),
                shared.docker.clone(),
                docker_vips_sender,
                ends.clone(),
            ),
        );
    }
    parts.add(
        "the identities",
        identities.follow(gossip.clone(), calls, shared.docker.clone(), ends.clone()),
    );
    parts.add("the runner", runner.run());
    parts.add_endless(
        "the namespaces of containers",
        places::follow(shared.docker.clone(), other_tasks, places_sender),
    );
    parts.add_endless(
        guards::PART,
        guards::follow(config.state_dir.clone(), snapshots.clone(), places.clone(), guarded_sender),
    );
    parts.add_endless(kernel::calls::PART, {
        let (snapshots, pins) = (snapshots.clone(), config.bpf_dir.clone());
        map::follow(
            map::Sources { snapshots, places, guarded, pins, is_on: config.map },
            map_inbox,
            unknown_sender,
        )
    });
    parts.add("the floating addresses", {
        let shared = shared.clone();
        let readiness = Box::new(move || serve::readiness::readiness(&shared));
        let sources =
            floating::Sources { snapshots: snapshots.clone(), members: gossip.view(), readiness };
        keeper.run(sources, ends.clone())
    });
    parts.add("the admin API", admin::serve(shared.clone(), admin, ends.clone()));
    parts.add("the HTTP server", http::serve(shared.clone(), pages, ends.clone()));
    let (dns_ended, mut dns_sockets) = oneshot::channel();
    parts.add("DNS", {
        let run = dns.run(snapshots.clone(), inheritance.dns, ends.clone());
        async move { Ok(run.await.map(|sockets| drop(dns_ended.send(sockets)))?) }
    });
    parts.add_endless("the list of DNS clients", dns_clients::follow(shared.clone(), containers));
    parts.add("the reachability test of the overlay", {
        let sources = reach::Sources {
            snapshots: snapshots.clone(),
            members: gossip.view(),
            overlay: overlay.status(),
        };
        reach::follow(sources, config.gossip_port, arrivals_sender, greeted, ends.clone())
    });
    parts.add("the probes of other nodes", {
        let sources = probes::Sources {
            snapshots: snapshots.clone(),
            members: gossip.view(),
            unanswered: plane.unanswered(),
        };
        probes::follow(sources, silence_sender, ends.clone())
    });
    if config.port_tests {
        parts.add(
            "the test of tasks' ports",
            listening::follow(snapshots.clone(), closed_sender, ends.clone()),
        );
        parts.add("the test of published ports", port_test::follow(shared.clone(), ends.clone()));
    }
    parts.add(
        "the flow history",
        history::follow(plane.clone(), snapshots, (history_sender, clients_sender), ends.clone()),
    );
    parts.add("the planes", planes::follow_overlay(plane.clone(), overlay.clone(), ends.clone()));
    parts.add("systemd", systemd::notify(shared.clone(), beat, ends.clone()));
    let ended = parts.run_until_stopped(shared, leave_inbox, hang_up).await;
    drop((overlay, plane));
    let inherits = matches!(ended, Ok(Ending::Again { inherits: true, .. }));
    let relay = tokio::task::spawn_blocking(move || {
        let relay = overlay_thread.join().and(plane_thread.join());
        let relay = relay.inspect_err(|_| tracing::warn!("a thread of the agent had crashed"));
        relay.ok().filter(|_| inherits).map(Relay::hand_over)
    });
    if let Ok(Some(relay)) = relay.await {
        return Ok(End::Again(Some(Box::new(Inheritance {
            relay,
            was_ready: matches!(ended, Ok(Ending::Again { was_ready: true, .. })),
            admin: Some(listeners.0),
            http: Some(listeners.1),
            dns: dns_sockets.try_recv().unwrap_or_default(),
            state: disk.unsaved().and_then(|state| serde_json::to_value(state).ok()),
        }))));
    }
    if let Err(error) = admin::remove(&config.socket) {
        tracing::warn!("{error:#}");
    }
    Ok(match ended? {
        Ending::Left => End::Left,
        Ending::Stayed => End::Stayed,
        Ending::Again { .. } => End::Again(None),
    })
}

/// Removes everything of Portolan from the kernel and the disk. An error does not stop the removal of
/// the rest.
///
/// # Errors
/// Returns everything that could not be removed. Removes nothing if an agent runs.
pub fn clean(config: &Config) -> Result<(), Vec<String>> {
    let _exclusive =
        StateDir::new(&config.state_dir).lock().map_err(|error| vec![with_causes(&error)])?;
    let mut errors = Vec::new();
    match portolan_overlay::Overlay::open(overlay_config(config, None), Watch::default()) {
        Ok(mut overlay) => {
            if let Err(failed) = overlay.clean() {
                errors.extend(failed.iter().map(|e| with_causes(e)));
            }
        }
        Err(error) => errors.push(with_causes(&error)),
    }
    errors.extend(guards::clean(&config.state_dir).err());
    errors.extend(kernel::calls::clean(&config.bpf_dir).err());
    errors.extend(docker_vips::clean(&config.bpf_dir).err());
    errors.extend(docker_overlays::clean().err());
    errors.extend(kernel::gate::clean().err());
    errors.extend(fast_path::clean(&config.bpf_dir).err());
    errors.extend(firewall::clean().err());
    if let Err(error) = StateDir::remove(&config.state_dir) {
        errors.push(with_causes(&error));
    }
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}
