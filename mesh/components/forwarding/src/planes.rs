//! The thread that drives the planes. It is a thread of its own because programming the kernel
//! blocks and applies to the thread's namespace.

mod canary_tasks;
mod log;
mod worker;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    thread::JoinHandle,
    time::Instant,
};

use portolan_api::Problem;
use portolan_config::Config;
use portolan_ebpf::{Counter, Names};
use portolan_firewall::{Family, Firewall};
use portolan_model::{Protocol, ServiceId, Snapshot};
use portolan_netfilter::{Reading, Watch};
use portolan_overlay::Looks;
use portolan_plane::{
    AllowLists, BanList, ClientStats, EnginePorts, FlowView, Frontend, FrontendStatus, PlaneKind,
    PlaneStats, PlaneStatus, Server, port_test::Passages,
};
use portolan_relay::Relay;
use serde::Serialize;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    fast_path::FastPathStatus,
    mailbox::{Mailbox, mailbox},
    overlay::OverlayHandle,
    overload::Overload,
};
use worker::Worker;

pub use canary_tasks::CanaryTasks;

pub(crate) use log::summary;

#[derive(Debug, Default)]
struct Desired {
    snapshot: Option<Arc<Snapshot>>,
    configure: bool,
    bans: Option<Arc<BanList>>,
    names: Option<Arc<Names>>,
    allow_lists: Option<AllowLists>,
    engine_ports: Option<EnginePorts>,
    /// See [`PlaneHandle::count_forbidden`].
    forbidden: BTreeMap<SocketAddr, u64>,
}

#[derive(Debug)]
enum Request {
    Configure(oneshot::Sender<()>),
    Clients(oneshot::Sender<Result<Vec<ClientStats>, String>>),
    ConfirmBans(oneshot::Sender<Result<(), String>>),
    Stats(Option<Selection>, oneshot::Sender<PlanesStats>),
    Flows(FlowFilter, oneshot::Sender<Vec<ServiceFlow>>),
    Rules(oneshot::Sender<Arc<Reading>>),
    Compare(oneshot::Sender<Vec<String>>),
    Passages(Instant, oneshot::Sender<Passages>),
    TakeDown(oneshot::Sender<Result<(), String>>),
}

/// A selection of frontends.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// The services whose frontends are all wanted.
    pub services: BTreeSet<ServiceId>,
    /// Further frontends, of whichever service.
    pub frontends: BTreeSet<Frontend>,
}

/// A selection of flows.
#[derive(Debug, Clone)]
pub struct FlowFilter {
    /// The maximum number of flows of each plane.
    pub limit: usize,
    /// True if the newest flows are wanted, in that order. Finding them takes a look at all flows.
    pub is_newest_first: bool,
    /// The name or ID of the only service whose flows are wanted.
    pub service: Option<String>,
}

impl FlowFilter {
    /// Selects flows of all services.
    pub const fn any(limit: usize) -> Self {
        Self { limit, is_newest_first: false, service: None }
    }
}

/// A flow with the name of its service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ServiceFlow {
    /// The service's name.
    pub service: String,
    /// The flow.
    #[serde(flatten)]
    pub flow: FlowView,
}

/// The counters of all planes.
#[derive(Debug, Clone, Default)]
pub struct PlanesStats {
    /// The counters of each plane that runs.
    pub planes: Vec<(PlaneKind, PlaneStats)>,
    /// The services of the tasks that canaries have lent.
    pub canary_tasks: CanaryTasks,
    /// The counters of the fast path's programs, by reason.
    pub packets: Vec<(Counter, u64)>,
    /// The same as [`portolan_ebpf::EbpfPlane::flow_table`].
    pub flow_table: Vec<(&'static str, usize, u32)>,
}

/// The status of the planes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlanesStatus {
    /// The status of every frontend that the planes were told to serve. The newest snapshot may contain more.
    pub frontends: BTreeMap<Frontend, FrontendStatus>,
    /// The relay's status.
    pub relay: PlaneStatus,
    /// The fast path's status.
    pub fast: FastPathStatus,
    /// The node's firewall, which both planes obey.
    pub firewall: Arc<Firewall>,
    /// The reasons why some firewall rules are not obeyed.
    pub firewall_problems: Vec<String>,
    /// The named allow lists that the planes were told to apply.
    pub allow_lists: AllowLists,
    /// The reason why the fast path or the gate may still apply earlier ones.
    pub allow_list_failure: Option<String>,
    /// The reason why some service names would not resolve without the agent.
    pub names_problem: Option<Problem>,
    /// The floods, and a full table of flows.
    pub overload: Overload,
    /// The ports whose destination a rule of the node replaces, as Docker's rules do.
    pub translated: BTreeSet<(Family, (Protocol, u16))>,
    /// The ports that such a rule forwards to the same port on `docker_gwbridge`, each with the address there.
    pub gateway_targets: BTreeSet<((Protocol, u16), IpAddr)>,
    /// True if the kernel has IPVS, so that Swarm's mesh may take a port of the Swarm's services at any moment.
    pub has_ipvs: bool,
    /// False while `frontends` may be incomplete, because the node has not heard from the cluster.
    pub is_synced: bool,
}

impl PlanesStatus {
    /// Returns the number of frontends that the fast path carries.
    pub fn on_fast_path(&self) -> usize {
        let fast = Server::Plane(PlaneKind::Ebpf);
        self.frontends.values().filter(|status| status.server == fast).count()
    }
}

/// A handle to the thread.
#[derive(Debug, Clone)]
pub struct PlaneHandle {
    mailbox: Arc<Mailbox<Desired, Request>>,
    unanswered: watch::Receiver<Vec<portolan_model::NodeId>>,
    status: watch::Receiver<Option<PlanesStatus>>,
}

/// Starts the thread. It ends when the last handle is dropped, and returns the relay. The fast
/// path's programs stay at work unless they were removed.
pub fn start(
    config: Arc<Config>,
    relay: Relay,
    snapshot: Arc<Snapshot>,
    overlay: &OverlayHandle,
    (looks, rules): (Looks, Watch),
) -> (PlaneHandle, JoinHandle<Relay>) {
    let (mailbox, inbox) = mailbox();
    let (unanswered_sender, unanswered) = watch::channel(Vec::new());
    let (status, watcher) = watch::channel(None);
    let firewall = (rules, overlay.link_table());
    let overlay = overlay.status();
    let thread = base::spawn(c"planes", move || {
        Worker::new(
            &config,
            (relay, snapshot),
            (overlay, looks),
            firewall,
            (status, unanswered_sender),
        )
        .run(inbox)
    });
    let handle = PlaneHandle { mailbox, unanswered, status: watcher };
    (handle, thread)
}

impl PlaneHandle {
    /// Serves a snapshot. If several wait, only the last one is served.
    pub fn reconcile(&self, snapshot: Arc<Snapshot>) {
        self.mailbox.update(|desired| desired.snapshot = Some(snapshot));
    }

    /// Configures the fast path for the node's current links, addresses and tasks.
    pub(crate) fn configure(&self) {
        self.mailbox.update(|desired| desired.configure = true);
    }

    /// Configures the fast path for the node's current state, and waits until that is done or has failed.
    pub async fn configured(&self) {
        self.mailbox.ask(Request::Configure).await;
    }

    /// Waits until this agent's fast path has replaced that of an earlier one, or cannot.
    pub async fn loaded(&self) {
        let mut status = self.status();
        drop(status.wait_for(|it| it.as_ref().is_some_and(|it| it.fast.reliable.is_some())).await);
    }

    /// Returns the planes' counters.
    pub async fn stats(&self) -> PlanesStats {
        let answer = self.mailbox.ask(|reply| Request::Stats(None, reply)).await;
        answer.unwrap_or_default()
    }

    /// Returns the counters of some frontends. Reading all takes two system calls for each backend.
    pub async fn stats_of(&self, selection: Selection) -> PlanesStats {
        let answer = self.mailbox.ask(|reply| Request::Stats(Some(selection), reply)).await;
        answer.unwrap_or_default()
    }

    /// Replaces the ports that belong to this node's containers.
    pub fn set_engine_ports(&self, ports: EnginePorts) {
        self.mailbox.update(|desired| desired.engine_ports = Some(ports));
    }

    /// Adds TCP clients that the packet filter has kept from the relay to its refusals.
    pub fn count_forbidden(&self, dialled: SocketAddr, clients: u64) {
        self.mailbox.update(|desired| *desired.forbidden.entry(dialled).or_default() += clients);
    }

    /// Replaces the bans of both planes.
    pub fn set_bans(&self, bans: Arc<BanList>) {
        self.mailbox.update(|desired| desired.bans = Some(bans));
    }

    /// Replaces the names that the fast path resolves while the DNS server cannot.
    pub fn set_names(&self, names: Arc<Names>) {
        self.mailbox.update(|desired| desired.names = Some(names));
    }

    /// Replaces the named allow lists of both planes. [`PlanesStatus::allow_lists`] shows when that is done.
    pub fn set_allow_lists(&self, lists: AllowLists) {
        self.mailbox.update(|desired| desired.allow_lists = Some(lists));
    }

    /// Waits until both planes refuse the new flows of banned clients, and returns the failure otherwise.
    pub async fn confirm_bans(&self) -> Result<(), String> {
        self.mailbox.ask(Request::ConfirmBans).await.ok_or("the forwarding thread has stopped")?
    }

    /// Returns the recent clients of both planes.
    pub async fn clients(&self) -> Result<Vec<ClientStats>, String> {
        self.mailbox.ask(Request::Clients).await.ok_or("the forwarding thread has stopped")?
    }

    /// Returns the planes' live flows.
    pub async fn flows(&self, filter: FlowFilter) -> Vec<ServiceFlow> {
        let answer = self.mailbox.ask(|reply| Request::Flows(filter, reply)).await;
        answer.unwrap_or_default()
    }

    /// Returns the last reading of the node's firewall rules, or `None` if the thread has stopped.
    pub async fn rules(&self) -> Option<Arc<Reading>> {
        self.mailbox.ask(Request::Rules).await
    }

    /// Returns the differences between the eBPF maps and what the fast path was told.
    pub async fn differences(&self) -> Vec<String> {
        let answer = self.mailbox.ask(Request::Compare).await;
        answer.unwrap_or_default()
    }

    /// Returns how far the tests of ports since then have come on the fast path.
    pub async fn passages(&self, since: Instant) -> Passages {
        let answer = self.mailbox.ask(|reply| Request::Passages(since, reply)).await;
        answer.unwrap_or_default()
    }

    /// Removes the fast path for good.
    pub async fn take_down(&self) -> Result<(), String> {
        let answer = self.mailbox.ask(Request::TakeDown).await;
        answer.unwrap_or_else(|| Err("the forwarding thread has stopped".to_owned()))
    }

    /// Returns a receiver of the planes' status, which is `None` until they have a snapshot.
    pub fn status(&self) -> watch::Receiver<Option<PlanesStatus>> {
        self.status.clone()
    }

    /// Returns a receiver that gets, within a second, the nodes whose tasks have not answered a new flow.
    pub fn unanswered(&self) -> watch::Receiver<Vec<portolan_model::NodeId>> {
        self.unanswered.clone()
    }
}

/// Configures the fast path when the node's network changes, and tells the overlay whether the fast path is complete.
pub(crate) async fn follow_overlay(
    plane: PlaneHandle,
    overlay: OverlayHandle,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let (mut status, mut overlay_status) = (plane.status(), overlay.status());
    let (mut node_network, mut is_complete) = (None, false);
    loop {
        tokio::select! {
            () = ends.cancelled() => return Ok(()),
            changed = overlay_status.changed() => {
                changed.map_err(|_| anyhow::anyhow!("the overlay thread has stopped"))?;
                let now = overlay_status.borrow_and_update().node_network.clone();
                if now != node_network {
                    node_network = now;
                    plane.configure();
                }
            }
            changed = status.changed() => {
                changed.map_err(|_| anyhow::anyhow!("the forwarding thread has stopped"))?;
                let now = status.borrow_and_update().as_ref().is_some_and(|now| now.fast.is_complete);
                if now != is_complete {
                    is_complete = now;
                    overlay.set_fast_path(now);
                }
            }
        }
    }
}
