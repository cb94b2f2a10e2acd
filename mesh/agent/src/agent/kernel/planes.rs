//! The thread that drives the planes. It is a thread of its own because programming the kernel
//! blocks and applies to the thread's namespace.

mod log;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use portolan_ebpf::{Counter, EbpfPlane};
use portolan_firewall::Firewall;
use portolan_model::{Protocol, Snapshot};
use portolan_overlay::Looks;
use portolan_plane::{
    DataPlane, FlowView, Frontend, FrontendSpec, FrontendStatus, PlaneKind, PlaneStats,
    PlaneStatus, Planes, Server,
};
use portolan_relay::Relay;
use serde::Serialize;
use tokio::sync::{oneshot, watch};

use super::{
    fast_path::{FastPath, FastPathStatus},
    firewall,
    gate::Gate,
    mailbox::{Inbox, Mailbox, mailbox},
    overlay::{OverlayHandle, OverlayStatus},
};
use crate::config::Config;
pub(in crate::agent) use log::summary;

/// The interval at which the thread asks whether the node's network has changed.
const LOOK: Duration = Duration::from_secs(1);
/// The same interval while another thread loads the fast path or reads the firewall.
const LOADING: Duration = Duration::from_millis(20);
/// Looks and sweeps that are due within this time happen together, so that an idle agent wakes up less often.
const TOGETHER: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
struct Wishes {
    snapshot: Option<Arc<Snapshot>>,
    configure: bool,
}

#[derive(Debug)]
enum Request {
    Configure(oneshot::Sender<()>),
    Stats(oneshot::Sender<PlanesStats>),
    Flows(FlowFilter, oneshot::Sender<Vec<ServiceFlow>>),
    Compare(oneshot::Sender<Vec<String>>),
    TakeDown(oneshot::Sender<Result<(), String>>),
}

/// A selection of flows.
#[derive(Debug, Clone)]
pub(crate) struct FlowFilter {
    /// The maximum number of flows of each plane.
    pub limit: usize,
    /// The name or ID of the only service whose flows are wanted.
    pub service: Option<String>,
}

impl FlowFilter {
    /// Selects flows of all services.
    pub(crate) const fn any(limit: usize) -> Self {
        Self { limit, service: None }
    }
}

/// A flow with the name of its service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct ServiceFlow {
    pub service: String,
    #[serde(flatten)]
    pub flow: FlowView,
}

/// The counters of all planes.
#[derive(Debug, Clone, Default)]
pub(crate) struct PlanesStats {
    pub planes: Vec<(PlaneKind, PlaneStats)>,
    /// The counters of the fast path's programs, by reason.
    pub packets: Vec<(Counter, u64)>,
    /// The same as [`EbpfPlane::flow_table`].
    pub flow_table: Vec<(&'static str, usize, u32)>,
}

/// The status of the planes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PlanesStatus {
    /// The status of every frontend that the planes were told to serve. The newest snapshot may contain more.
    pub frontends: BTreeMap<Frontend, FrontendStatus>,
    pub relay: PlaneStatus,
    pub fast: FastPathStatus,
    /// The node's firewall, which both planes obey.
    pub firewall: Arc<Firewall>,
    /// The reasons why some firewall rules are not obeyed.
    pub firewall_problems: Vec<String>,
}

impl PlanesStatus {
    /// Returns the number of frontends that the fast path carries.
    pub(crate) fn on_fast_path(&self) -> usize {
        let fast = Server::Plane(PlaneKind::Ebpf);
        self.frontends.values().filter(|status| status.server == fast).count()
    }
}

/// A handle to the thread.
#[derive(Debug, Clone)]
pub(crate) struct PlaneHandle {
    mailbox: Arc<Mailbox<Wishes, Request>>,
    unanswered: watch::Receiver<u64>,
    status: watch::Receiver<Option<PlanesStatus>>,
}

/// Starts the thread. It ends when the last handle is dropped, and returns the relay. The fast
/// path's programs stay at work unless they were removed.
pub(crate) fn start(
    config: Arc<Config>,
    relay: Relay,
    snapshot: Arc<Snapshot>,
    overlay: watch::Receiver<OverlayStatus>,
    looks: Looks,
) -> (PlaneHandle, JoinHandle<Relay>) {
    let (mailbox, inbox) = mailbox();
    let (unanswered_sender, unanswered) = watch::channel(0);
    let (status, watcher) = watch::channel(None);
    let thread = crate::agent::spawn(c"planes", move || {
        let worker = Worker {
            planes: Planes::new(relay, &snapshot),
            fast: FastPath::new(&config),
            snapshot,
            overlay,
            status,
            unanswered: unanswered_sender,
            firewall: firewall::Watcher::start(),
            gate: Gate::new(config.direct_server_return),
            looks,
            via_docker_user: BTreeSet::new(),
        };
        worker.run(inbox)
    });
    let handle = PlaneHandle { mailbox, unanswered, status: watcher };
    (handle, thread)
}

impl PlaneHandle {
    /// Serves a snapshot. If several wait, only the last one is served.
    pub(crate) fn reconcile(&self, snapshot: Arc<Snapshot>) {
        self.mailbox.wish(|wishes| wishes.snapshot = Some(snapshot));
    }

    /// Configures the fast path for the node's current links, addresses and tasks.
    pub(crate) fn configure(&self) {
        self.mailbox.wish(|wishes| wishes.configure = true);
    }

    /// Does the same as [`Self::configure`], and waits until that is done or has failed.
    pub(crate) async fn configured(&self) {
        self.mailbox.ask(Request::Configure).await;
    }

    /// Returns the planes' counters.
    pub(crate) async fn stats(&self) -> PlanesStats {
        let answer = self.mailbox.ask(Request::Stats).await;
        answer.unwrap_or_default()
    }

    /// Returns the planes' live flows.
    pub(crate) async fn flows(&self, filter: FlowFilter) -> Vec<ServiceFlow> {
        let answer = self.mailbox.ask(|reply| Request::Flows(filter, reply)).await;
        answer.unwrap_or_default()
    }

    /// Returns the differences between the eBPF maps and what the fast path was told.
    pub(crate) async fn differences(&self) -> Vec<String> {
        let answer = self.mailbox.ask(Request::Compare).await;
        answer.unwrap_or_default()
    }

    /// Removes the fast path for good.
    pub(crate) async fn take_down(&self) -> Result<(), String> {
        let answer = self.mailbox.ask(Request::TakeDown).await;
        answer.unwrap_or_else(|| Err("the planes' thread has ended".to_owned()))
    }

    /// Returns a receiver of the planes' status, which is `None` until they have a snapshot.
    pub(crate) fn status(&self) -> watch::Receiver<Option<PlanesStatus>> {
        self.status.clone()
    }

    /// Returns a receiver of a number that changes within a second after a task has not answered a new flow.
    pub(crate) fn unanswered(&self) -> watch::Receiver<u64> {
        self.unanswered.clone()
    }
}

/// Passes every snapshot to the planes, and configures the fast path when the node's network changes. Tells the
/// overlay whether the fast path is complete. Ends when the snapshots or the planes end.
pub(crate) async fn follow(
    plane: PlaneHandle,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    overlay: OverlayHandle,
) -> anyhow::Result<()> {
    let (mut status, mut overlay_status) = (plane.status(), overlay.status());
    let (mut node_network, mut is_complete) = (None, false);
    snapshots.mark_changed();
    loop {
        tokio::select! {
            changed = snapshots.changed() => match changed {
                Ok(()) => plane.reconcile(Arc::clone(&snapshots.borrow_and_update())),
                Err(_) => return Ok(()),
            },
            changed = overlay_status.changed() => {
                changed.map_err(|_| anyhow::anyhow!("the overlay's thread has ended"))?;
                let now = overlay_status.borrow_and_update().node_network.clone();
                if now != node_network {
                    node_network = now;
                    plane.configure();
                }
            }
            changed = status.changed() => {
                changed.map_err(|_| anyhow::anyhow!("the planes' thread has ended"))?;
                let now = status.borrow_and_update().as_ref().is_some_and(|now| now.fast.is_complete);
                if now != is_complete {
                    is_complete = now;
                    overlay.set_fast_path(now);
                }
            }
        }
    }
}

struct Worker {
    planes: Planes<Relay, EbpfPlane>,
    fast: FastPath,
    snapshot: Arc<Snapshot>,
    overlay: watch::Receiver<OverlayStatus>,
    status: watch::Sender<Option<PlanesStatus>>,
    unanswered: watch::Sender<u64>,
    firewall: firewall::Watcher,
    gate: Gate,
    looks: Looks,
    /// The ports of the relay whose packets pass `DOCKER-USER`.
    via_docker_user: BTreeSet<(Protocol, u16)>,
}

impl Worker {
    fn run(mut self, mut inbox: Inbox<Wishes, Request>) -> Relay {
        let mut retry_at: Option<Instant> = None;
        let mut look_at = Instant::now() + LOOK;
        let mut sweep_at: Option<Instant> = None;
        loop {
            let read_at = self.firewall.is_reading().then(|| Instant::now() + LOADING);
            let dues = [retry_at, sweep_at, read_at].into_iter().flatten();
            let next = dues.fold(look_at, Instant::min);
            if !inbox.wait(next.saturating_duration_since(Instant::now())) {
                return self.planes.into_relay();
            }
            let (Wishes { snapshot: newest, configure: mut look }, requests) = inbox.take();
            let mut told = Vec::new();
            for request in requests {
                match request {
                    Request::Configure(reply) => {
                        look = true;
                        told.push(reply);
                    }
                    Request::TakeDown(reply) => {
                        look = true;
                        // The gate's rules must not lead to programs that are gone.
                        let node = self.overlay.borrow().node_network.clone();
                        self.gate.close(node.as_ref());
                        // The requester may have gone.
                        drop(reply.send(self.fast.take_down(&mut self.planes)));
                    }
                    other => self.answer(other),
                }
            }
            let fresh = newest.is_some();
            self.snapshot = newest.unwrap_or(self.snapshot);
            let mut step = retry_at.is_some_and(|at| at <= Instant::now());
            // Configure the fast path before writing the frontends, which may lead to new nodes and tasks.
            look |= self.firewall.finish_reading() || fresh;
            let mut early = Duration::ZERO;
            if look_at <= Instant::now() + TOGETHER {
                early = TOGETHER;
                look_at = Instant::now() + LOOK;
                look |= self.looks.are_due() || !self.fast.is_settled();
                self.firewall.check();
                self.count_unanswered();
            }
            let mut ruled = false;
            if look {
                let node_network = self.overlay.borrow().node_network.clone();
                if let Some(firewall) = self.firewall.changed(node_network.as_ref()) {
                    ruled = true;
                    self.gate.check();
                    self.planes.relay_mut().set_dockers_ports(self.firewall.dockers_ports());
                    self.enforce(&firewall);
                    self.planes.set_firewall(firewall, self.via_docker_user.clone());
                }
                step |= self.fast.look(&mut self.planes, &self.snapshot, node_network.as_ref());
            }
            if fresh || ruled || step {
                let wait = if fresh || ruled {
                    self.planes.update(&self.snapshot)
                } else {
                    self.planes.step()
                };
                let shared = self.firewall.shared(self.planes.desired_state());
                let wait = if self.planes.set_shared(shared) { self.planes.step() } else { wait };
                let firewall = Arc::clone(self.planes.firewall());
                let wait = if self.enforce(&firewall) {
                    self.planes.set_firewall(firewall, self.via_docker_user.clone());
                    self.planes.update(&self.snapshot)
                } else {
                    wait
                };
                let node_network = self.overlay.borrow().node_network.clone();
                self.firewall.lead_to(self.planes.relay().detours(), node_network.as_ref());
                retry_at = wait.map(|wait| Instant::now() + wait);
            }
            self.fast.settle(&mut self.planes);
            if look {
                self.planes.follow_reach();
            }
            if look || step {
                self.follow_gate();
            }
            self.gate.renew();
            let relay_port = self.planes.relay().transparent_port();
            self.fast.renew(&mut self.planes, relay_port);
            if self.snapshot.synced {
                self.fast.begin();
            }
            if self.fast.is_loading() {
                look_at = look_at.min(Instant::now() + LOADING);
            }
            sweep_at = self.fast.sweep(&mut self.planes, Instant::now() + early, false);
            let begun = fresh || self.status.borrow().is_some();
            if begun && (look || step) {
                self.tell();
            }
            for reply in told {
                // The requester may have gone.
                let _unheard = reply.send(());
            }
        }
    }

    /// Makes the gate's rules fit the fast path. Those of an earlier agent stay while the programs are being loaded.
    fn follow_gate(&mut self) {
        let node = self.overlay.borrow().node_network.clone();
        if self.fast.is_absent() {
            self.gate.close(node.as_ref());
        }
        if let Some(node) = node.filter(|_| self.planes.is_synced()) {
            let gated = self.gate.update(&mut self.planes, &self.snapshot, &node);
            self.planes.set_gated(gated);
        }
    }

    fn count_unanswered(&self) {
        let fast = self.planes.fast_path().map_or(0, EbpfPlane::unanswered);
        let now = self.planes.relay().unanswered() + fast;
        self.unanswered.send_if_modified(|before| std::mem::replace(before, now) != now);
    }

    /// Programs the kernel with the rules that the planes cannot apply. Returns true if the relay
    /// may serve other clients afterwards.
    fn enforce(&mut self, firewall: &Firewall) -> bool {
        // The rules of an earlier agent stay until it is known which ports need them.
        if !self.planes.is_synced() {
            return false;
        }
        let (told, shared) = (self.planes.desired_state(), self.planes.shared());
        let via_docker_user = self.firewall.enforce(firewall, told, shared, &self.snapshot);
        let news = self.via_docker_user != via_docker_user;
        self.via_docker_user = via_docker_user;
        news
    }

    fn answer(&mut self, request: Request) {
        // If an answer cannot be delivered, nobody waits for it any more.
        match request {
            Request::Configure(_) | Request::TakeDown(_) => {}
            Request::Stats(reply) => {
                self.fast.sweep(&mut self.planes, Instant::now(), true);
                drop(reply.send(self.stats()));
            }
            Request::Flows(filter, reply) => drop(reply.send(self.flows(&filter))),
            Request::Compare(reply) => drop(reply.send(self.differences())),
        }
    }

    fn differences(&self) -> Vec<String> {
        let found = self.planes.fast_path().map(EbpfPlane::differences);
        found
            .unwrap_or(Ok(Vec::new()))
            .unwrap_or_else(|error| vec![crate::agent::with_causes(&error)])
    }

    fn stats(&self) -> PlanesStats {
        let relay = (PlaneKind::Relay, self.planes.relay().stats());
        let fast = self.planes.fast_path();
        let counters = fast.and_then(|fast| fast.counters().ok());
        PlanesStats {
            planes: [relay]
                .into_iter()
                .chain(fast.map(|fast| (PlaneKind::Ebpf, fast.stats())))
                .collect(),
            packets: counters.unwrap_or_default(),
            flow_table: fast.map(EbpfPlane::flow_table).unwrap_or_default(),
        }
    }

    fn flows(&self, filter: &FlowFilter) -> Vec<ServiceFlow> {
        let relay = flows_of(self.planes.relay(), filter);
        let fast = self.planes.fast_path().map(|fast| flows_of(fast, filter));
        relay.into_iter().chain(fast.into_iter().flatten()).collect()
    }

    fn tell(&self) {
        let now = PlanesStatus {
            frontends: self.planes.frontends(),
            firewall: Arc::clone(self.planes.firewall()),
            relay: self.planes.relay_status().clone(),
            fast: self.fast.status(&self.planes),
            firewall_problems: self
                .firewall
                .problems()
                .into_iter()
                .chain(self.gate.problem().cloned())
                .collect(),
        };
        self.status.send_if_modified(|present| {
            log::changes(present.as_ref(), &now);
            let changed = present.as_ref() != Some(&now);
            *present = Some(now);
            changed
        });
    }
}

fn flows_of(plane: &impl DataPlane, filter: &FlowFilter) -> Vec<ServiceFlow> {
    let served = plane.dump().unwrap_or_default();
    let wanted = |spec: &FrontendSpec| match &filter.service {
        Some(service) => spec.service.as_str() == service || spec.service_name == *service,
        None => true,
    };
    // A filter needs all flows to choose from.
    let asked = if filter.service.is_some() { usize::MAX } else { filter.limit };
    let flows = plane.flows(asked).into_iter().filter_map(|flow| {
        let spec = served.get(&flow.frontend).filter(|spec| wanted(spec))?;
        Some(ServiceFlow { service: spec.service_name.clone(), flow })
    });
    flows.take(filter.limit).collect()
}
