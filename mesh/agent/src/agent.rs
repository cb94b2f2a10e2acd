//! The running agent. This module starts all parts and stops them in order.
//!
//! The parts talk through channels that hold the latest state. Gossip and users send their input to
//! the runner, the only part that writes the catalog. The planes, the overlay, DNS and the web
//! pages follow its snapshots. If a part ends, the agent ends and reports the reason.

use std::{os::fd::AsFd, sync::Arc, time::Instant};

use anyhow::Context;
use base::{Inputs, Tasks};
use clients::SavedBans;
use forwarding::{installation, overlay, planes};
use peers::Peers;
use portolan_command::VERSION;
use portolan_config::Config;
use portolan_dns::DnsServer;
use portolan_gossip::Keyring;
use portolan_model::{NodeId, PlaneChoice, Snapshot};
use portolan_netfilter::Watch;
use portolan_overlay::{Looks, VipSockets};
use portolan_relay::Relay;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, oneshot, watch},
};

use crate::{
    address, admin, answers, clean,
    components::{Components, Early},
    dns_clients, fallback_names, http,
    readiness::readiness,
    recorder,
    reload::{self, Inheritance, UnsavedRestrictions},
    runner::{self, Runner, Wires, state_dir::StateDir},
    shared::Shared,
    sources::{self, docker, gossip::GossipThread, join, machine},
    start::{self, dns_config, overlay_config},
    supervise::{self, Ending},
    systemd::{self, report_waiting},
};

/// The way in which an agent ended after it was told to.
#[derive(Debug)]
pub(crate) enum End {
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
pub(crate) async fn run(config: Config, inheritance: Inheritance) -> anyhow::Result<End> {
    let config = Arc::new(config);
    let hang_up = signal(SignalKind::hangup())?;
    reload::unblock();
    // The relay comes first, because inherited connections wait for it.
    let mut unsaved = inheritance.restrictions;
    let load_bans = |unsaved| SavedBans::load(&config.state_dir, machine::boot(), unsaved);
    let mut bans = None;
    let (relay, port_limit) = start::relay(&config, inheritance.relay, || {
        Arc::clone(&bans.insert(load_bans(unsaved.bans.take())).list)
    });
    address::appears(config.advertise).await;
    if start::is_of_earlier_swarm(&config).await {
        tracing::info!(
            "this node has left its Swarm since the previous agent ran; starting without that agent's state"
        );
        (bans, unsaved) = (None, UnsavedRestrictions::default());
        let config = Arc::clone(&config);
        for error in tokio::task::spawn_blocking(move || clean::node(&config))
            .await?
            .err()
            .unwrap_or_default()
        {
            tracing::warn!(error, "cleanup is incomplete");
        }
    }
    let state_dir = StateDir::new(&config.state_dir);
    let _exclusive = state_dir.lock()?;
    let (identities, calls) = admission::start(Arc::clone(&config), report_waiting).await?;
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

    let mut tasks = Tasks::default();
    let (seeds, unresolved) = join::look_up(&config.join).await;
    let gossip_config = start::gossip_config(&config, &state, seeds, keyring, &identities);
    let (gossip_thread, requests) = GossipThread::start(gossip_config, tasks.ends()).await?;
    let gossip = gossip_thread.gossip.clone();
    tasks.add("gossip", gossip_thread.run());
    tasks.add("the join loop", join::follow(gossip.clone(), unresolved, tasks.ends()));

    let empty = Arc::new(Snapshot::empty(NodeId::of_name(&config.name)));
    let (docker_watcher, docker) = docker::watcher(&config, state.images.clone()).unzip();
    let (elector, floating) = floating::Elector::new(Arc::clone(&config), &state.address_parts)?;
    let mut node = start::node(&config, state, port_limit);
    node.recover(unknown_links);
    let (plane, plane_thread) = planes::start(
        Arc::clone(&config),
        relay,
        Arc::clone(&empty),
        &overlay,
        (Looks::new()?, rules),
    );
    let dns = Arc::new(DnsServer::new(dns_config(&config))?);

    let (snapshot_sender, snapshots) = watch::channel(empty);
    let inputs = Inputs { config: Arc::clone(&config), snapshots, members: gossip.view(), docker };
    let ended_tasks = sources::add(&inputs, &gossip, docker_watcher, &mut tasks);
    let verdicts = node.state().verdicts.clone();
    let bans = bans.unwrap_or_else(|| load_bans(unsaved.bans));
    let early = Early {
        boot: machine::boot(),
        bans,
        unsaved_lists: unsaved.allow_lists,
        verdicts,
        identities,
        calls,
        overlay,
        plane,
        floating,
    };
    let components = Components::new(&inputs, &gossip, early, &mut tasks);
    let unsaved_bans = components.clients.unsaved(machine::boot());
    let unsaved_lists = components.allow_lists.unsaved();

    let (commands, command_inbox) = mpsc::channel(64);
    let wires = Wires::new(&inputs, &components, command_inbox, ended_tasks, snapshot_sender);
    let (reasons, beat, containers) =
        (wires.reasons.subscribe(), wires.beat.subscribe(), wires.arrivals.subscribe());
    let left_at_work =
        config.plane != PlaneChoice::Relay && portolan_ebpf::pins::are_at_work(&config.bpf_dir);
    let mut runner =
        Runner::new(node, state_dir, gossip.clone(), &components.forwarding, left_at_work, wires);
    let disk = runner.disk();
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
    tasks.add(runner::TASK, runner.run());

    let (dns_ended, mut dns_sockets) = oneshot::channel();
    let serve_dns = Arc::clone(&dns).run(inputs.snapshots.clone(), inheritance.dns, tasks.ends());
    tasks.add("DNS", async { Ok(serve_dns.await.map(|sockets| drop(dns_ended.send(sockets)))?) });

    let plane = components.forwarding.plane.clone();
    let names = fallback_names::follow(Arc::clone(&dns), dns_config(&config), plane, tasks.ends());
    tasks.add("the fast path's names", names);

    let (leave, leave_inbox) = mpsc::channel(4);
    let shared = Shared {
        inputs: inputs.clone(),
        peers: Peers::new(gossip.clone(), inputs.snapshots.clone()),
        gossip,
        components,
        reasons,
        dns,
        commands,
        leave,
        started: Instant::now(),
        follows_ready: inheritance.was_ready,
        beat: beat.clone(),
        disk: disk.clone(),
        refused_reload: watch::Sender::default(),
    };
    let own = shared.clone();
    tasks.add("the floating addresses", elector.run(inputs, move || readiness(&own), tasks.ends()));
    tasks.add(
        "the server for other agents",
        answers::follow(shared.clone(), requests, tasks.ends()),
    );
    tasks.add("the admin API", admin::serve(shared.clone(), admin, tasks.ends()));
    tasks.add("the HTTP server", http::serve(shared.clone(), pages, tasks.ends()));
    tasks.add_endless("the list of DNS clients", dns_clients::follow(shared.clone(), containers));
    tasks.add_endless("the history", recorder::follow(shared.clone()));
    tasks.add("systemd", systemd::notify(shared.clone(), beat, tasks.ends()));

    // This drops the last handles to the two threads, which then end.
    let ended = supervise::run_until_stopped(tasks, shared, leave_inbox, hang_up).await;
    let inherits = matches!(ended, Ok(Ending::Again { inherits: true, .. }));
    let relay = tokio::task::spawn_blocking(move || {
        let relay = overlay_thread.join().and(plane_thread.join());
        let relay = relay.inspect_err(|_| tracing::warn!("an agent thread crashed"));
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
            restrictions: UnsavedRestrictions {
                bans: unsaved_bans(),
                allow_lists: unsaved_lists(),
            },
        }))));
    }
    // The planes' thread has ended, so nothing renews the lease. A restart of Docker keeps it, because Swarm's mesh stops too.
    if matches!(ended, Ok(Ending::Drained))
        && let Err(error) = installation::release_ports(&config)
    {
        tracing::warn!(
            error,
            "Swarm's mesh will not take over this node's ports until the fast path's lease expires"
        );
    }
    if let Err(error) = admin::remove(&config.socket) {
        tracing::warn!("{error:#}");
    }
    Ok(match ended? {
        Ending::Left => End::Left,
        Ending::Stayed | Ending::Drained => End::Stayed,
        Ending::Again { .. } => End::Again(None),
    })
}
