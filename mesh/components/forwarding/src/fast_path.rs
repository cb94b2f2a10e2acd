//! The agent's fast path: loading it, configuring it, and repairing it.

mod direct_return;
mod node_config;
pub(crate) mod pins;
mod proof;
mod status;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use base::cgroup::Cgroup;
use portolan_config::Config;
use portolan_ebpf::{
    EbpfError, EbpfPlane, Lease, NodeConfig, OpenOptions, Predecessor, Proof, TraceFilter, Tracer,
};
use portolan_model::{Card, NodeId, PlaneChoice, Setting, Snapshot, with_causes};
use portolan_overlay::NodeNetwork;
use portolan_plane::{DataPlane, Planes};

use direct_return::DirectReturnCheck;

pub(crate) use pins::clean;
pub use status::FastPathStatus;

/// The shortest wait before another attempt to open a fast path that could not be opened.
const REOPEN_DELAY: Duration = Duration::from_secs(30);
/// The wait before the next attempt, as a multiple of the duration of the last one. The kernel can
/// spend a minute of CPU time on programs that it then refuses.
const REST: u32 = 100;
/// The number of consecutive calls of [`FastPath::look`] that must fail before the agent logs the errors, and tells
/// other nodes that its fast path is unreliable. A single one may fail on a link that has just disappeared.
const FAILURES_UNTIL_UNRELIABLE: u32 = 2;
/// The wait before another sweep if the last one failed.
const SWEEP_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time for which the agent tells other nodes nothing while it does not know the fast
/// path's configuration.
const CONFIGURATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two comparisons of the programs and their maps with the configuration. Other programs can change
/// them.
const CHECK_INTERVAL: Duration = Duration::from_secs(9);

/// The time between two renewals of the programs' lease.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(4);
/// The lease. It lasts for 30 s after the agent's end, wherever that falls between two renewals.
pub(super) const LEASE_DURATION: Duration = Duration::from_secs(35);

/// The fast path. It belongs to the thread that drives the planes.
pub(crate) struct FastPath {
    choice: PlaneChoice,
    options: OpenOptions,
    advertise: IpAddr,
    /// The node's own address in the programs. A node with only IPv6 has one while the overlay is encrypted.
    underlay: IpAddr,
    /// The setting of encryption in the last configuration that was written in full.
    encryption: Setting,
    direct_return: DirectReturnCheck,
    cgroup: Cgroup,
    /// Its root at the last check.
    cgroup_root: Option<PathBuf>,
    check_at: Instant,
    /// The node's addresses and cards at the last check.
    checked_own: BTreeSet<IpAddr>,
    checked_cards: BTreeMap<String, Card>,
    state: State,
    /// The fault that it has had since it was opened.
    flaw: Option<String>,
    /// The errors of the last call of [`Self::look`], and the number of consecutive calls with errors.
    errors: BTreeSet<String>,
    failed_looks: u32,
    /// The time since which the fast path waits only for its configuration.
    waiting: Option<Instant>,
    /// True once the agent has tried to remove the programs of other builds.
    alone: bool,
    /// The configuration without the nodes that have left. It applies once no frontend has backends
    /// on these nodes any more.
    narrower: Option<NodeConfig>,
    /// The other nodes that the fast path knows.
    peers: BTreeMap<NodeId, Ipv4Addr>,
    /// The names of the objects that were pinned after the last call of [`Self::look`].
    pinned: Vec<String>,
    lost_pins: u64,
    detached: u64,
    /// The time of the next sweep of the flows.
    sweep_at: Instant,
    unswept: Option<String>,
    has_failed_review: bool,
    renew_at: Instant,
    /// The ports of Swarm's mesh at the last renewal.
    shared: BTreeSet<portolan_plane::Frontend>,
    /// The reason why no packet has passed the programs, or the way to another node.
    unproven: Option<String>,
    /// True while a probe has not come back.
    is_proving: bool,
}

enum State {
    /// Not started. The programs of an earlier agent are untouched.
    New,
    /// Not wanted here, or not any more.
    Off(&'static str),
    /// A separate thread loads the programs. The relay serves while the kernel verifies them.
    Loading {
        thread: JoinHandle<Result<Opened, String>>,
        since: Instant,
        /// The reason why the last attempt failed, if there was one.
        reason: Option<String>,
    },
    /// The fast path cannot work here. The agent tries again later.
    Absent { reason: String, again: Instant },
    /// Open, but unchanged until its configuration is known, because an earlier agent may have left
    /// it at work.
    Waiting { plane: Box<EbpfPlane>, underlay: Ipv4Addr },
    /// The fast path is one of the planes.
    Serving { underlay: Ipv4Addr },
}

/// A loaded fast path.
struct Opened {
    plane: Box<EbpfPlane>,
    underlay: Ipv4Addr,
    /// A fault that does not keep it from working.
    flaw: Option<String>,
}

impl FastPath {
    /// Creates a fast path that is not open yet.
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            choice: config.plane,
            options: OpenOptions { pins: config.bpf_dir.clone(), flows: config.fast_path_flows },
            advertise: config.advertise,
            underlay: config.advertise,
            encryption: Setting::default(),
            direct_return: DirectReturnCheck::new(config.direct_server_return),
            cgroup: Cgroup::default(),
            cgroup_root: None,
            check_at: Instant::now(),
            checked_own: BTreeSet::new(),
            checked_cards: BTreeMap::new(),
            state: State::New,
            flaw: None,
            errors: BTreeSet::new(),
            failed_looks: 0,
            waiting: None,
            alone: false,
            narrower: None,
            peers: BTreeMap::new(),
            pinned: Vec::new(),
            lost_pins: 0,
            detached: 0,
            sweep_at: Instant::now(),
            unswept: None,
            has_failed_review: false,
            renew_at: Instant::now(),
            shared: BTreeSet::new(),
            unproven: None,
            is_proving: false,
        }
    }

    /// Starts to load the fast path if it is wanted. Otherwise removes what an earlier agent left.
    /// Only the first call does anything.
    pub(crate) fn begin(&mut self) {
        if !matches!(self.state, State::New) {
            return;
        }
        match self.choice {
            PlaneChoice::Relay => {
                self.state = State::Off("disabled by --plane relay");
                self.flaw = pins::remove_all(&self.options.pins).err();
            }
            PlaneChoice::Auto | PlaneChoice::Ebpf => self.load(),
        }
    }

    /// Returns true while the programs are being loaded. Call [`Self::look`] soon then.
    pub(crate) const fn is_loading(&self) -> bool {
        matches!(self.state, State::Loading { .. })
    }

    /// Returns true if the node has no fast path, and will not get one soon.
    pub(crate) const fn is_absent(&self) -> bool {
        matches!(self.state, State::Off(_) | State::Absent { .. })
    }

    /// Returns true if [`Self::look`] has nothing to do until something changes.
    pub(crate) fn is_settled(&self) -> bool {
        match self.state {
            State::Off(_) | State::Absent { .. } => true,
            State::Serving { .. } => !self.needs_check() && !self.is_proving,
            State::New | State::Loading { .. } | State::Waiting { .. } => false,
        }
    }

    /// Returns true if [`Self::look`] has to compare everything with the kernel, and not only write what has changed.
    fn needs_check(&self) -> bool {
        !self.alone || !self.errors.is_empty() || self.check_at <= Instant::now()
    }

    /// Starts or finishes loading if that is due. Configures the fast path, which also repairs it,
    /// once the snapshot is synced and the node's links are known. Nodes that have left stay in the
    /// configuration until [`Self::settle`], because frontends still have backends there. Returns
    /// true if `planes` need another step, because the fast path is new or reaches other backends.
    pub(crate) fn look<S: DataPlane>(
        &mut self,
        planes: &mut Planes<S, EbpfPlane>,
        snapshot: &Snapshot,
        node_network: Option<&NodeNetwork>,
    ) -> bool {
        match &self.state {
            State::Absent { again, .. } if *again <= Instant::now() => self.load(),
            State::Loading { thread, .. } if thread.is_finished() => self.finish_loading(),
            _ => {}
        }
        if !snapshot.synced {
            return false;
        }
        if self.follow_own_address(planes, snapshot) {
            return true;
        }
        let (State::Waiting { underlay, .. } | State::Serving { underlay }) = self.state else {
            return false;
        };
        // Start the clock only when the fast path is open, because loading takes long. Until then
        // other nodes rely on what an earlier agent left.
        self.waiting.get_or_insert_with(Instant::now);
        let Some(node_network) = node_network else {
            return false;
        };
        // A program that reconfigures the node's network may also have detached the fast path. Tasks change neither of
        // these.
        let is_reconfigured =
            self.checked_own != node_network.own || self.checked_cards != node_network.cards;
        let is_check = self.note_lost_pins() || is_reconfigured || self.needs_check();
        if is_check {
            self.checked_own.clone_from(&node_network.own);
            self.checked_cards.clone_from(&node_network.cards);
            self.check_at = Instant::now() + CHECK_INTERVAL;
            self.cgroup_root = self.cgroup.root();
        }
        let cgroup = self.cgroup_root.clone();
        if let Some(plane) = planes.fast_path_mut() {
            self.direct_return.update(plane, Instant::now());
        }
        let direct = self.direct_return.setting(Instant::now());
        let firewall = planes.firewall();
        let exact =
            node_config::node_config(node_network, snapshot, underlay, cgroup, direct, firewall);
        let peers = std::mem::replace(&mut self.peers, exact.peers.clone());
        let mut node_config = exact.clone();
        for (node, ip) in peers {
            node_config.peers.entry(node).or_insert(ip);
        }
        self.narrower = (node_config != exact).then_some(exact);
        let new = match std::mem::replace(&mut self.state, State::Serving { underlay }) {
            State::Waiting { mut plane, .. } => {
                self.note(plane.configure(&node_config));
                self.note_detached(&mut plane);
                planes.set_fast_path(*plane);
                true
            }
            _ => false,
        };
        if !new && let Some(plane) = planes.fast_path_mut() {
            let configured =
                if is_check { plane.configure(&node_config) } else { plane.follow(&node_config) };
            self.note(configured);
            self.note_detached(plane);
            // Its maps are filled by now, so no packet needs the other programs.
            if !std::mem::replace(&mut self.alone, true)
                && let Err(error) = plane.take_over()
            {
                let error = with_causes(&error);
                tracing::warn!(error, "cannot take over from another build's programs");
                self.flaw.get_or_insert(error);
            }
        }
        if self.alone && self.errors.is_empty() {
            self.encryption = node_network.encryption.setting;
        }
        self.pinned = pins::names(&self.options.pins);
        let proved = planes.fast_path_mut().is_some_and(|plane| self.prove(plane, snapshot));
        new || proved
    }

    /// Loads the programs anew if the node's own address has changed. Returns true then.
    fn follow_own_address<S: DataPlane>(
        &mut self,
        planes: &mut Planes<S, EbpfPlane>,
        snapshot: &Snapshot,
    ) -> bool {
        let own = node_config::own_address(self.advertise, snapshot);
        if own == self.underlay || self.is_loading() {
            return false;
        }
        self.underlay = own;
        if matches!(self.state, State::New | State::Off(_)) {
            return false;
        }
        if own.is_ipv6() {
            self.flaw = self.take_down(planes).err();
        }
        drop(planes.take_fast_path());
        self.alone = false;
        self.load();
        true
    }

    /// Sends probes through the programs. Returns true if the fast path reaches other backends now.
    fn prove(&mut self, plane: &mut EbpfPlane, snapshot: &Snapshot) -> bool {
        let changed = plane.prove().unwrap_or_else(|error| {
            self.note(Err(vec![error.into()]));
            true
        });
        let unproven = proof::problem(plane, snapshot);
        if let Some(reason) = unproven.as_ref().filter(|_| changed) {
            tracing::warn!("{reason}");
        }
        (self.unproven, self.is_proving) = (unproven, plane.is_proving());
        changed
    }

    /// Removes the nodes that have left from the fast path. Call this once the planes have followed
    /// the snapshot of the last [`Self::look`].
    pub(crate) fn settle<S: DataPlane>(&mut self, planes: &mut Planes<S, EbpfPlane>) {
        if let (Some(exact), Some(plane)) = (self.narrower.take(), planes.fast_path_mut()) {
            let configured = plane.follow(&exact);
            self.note(configured);
        }
    }

    /// Removes idle flows and flows whose backend is gone, if a sweep is due by `until`. A sweep that nothing waits for
    /// happens only if the caller `wants_numbers` of flows. Returns the time of the next sweep, if it is known. Call this at
    /// least every second.
    pub(crate) fn sweep<S: DataPlane>(
        &mut self,
        planes: &mut Planes<S, EbpfPlane>,
        until: Instant,
        wants_numbers: bool,
    ) -> Option<Instant> {
        let plane = planes.fast_path_mut()?;
        if self.sweep_at <= until {
            if !wants_numbers && self.unswept.is_none() && !plane.needs_sweep() {
                return None;
            }
            let swept = plane.sweep();
            let next = swept.as_ref().map_or(SWEEP_RETRY_DELAY, |swept| swept.next);
            self.unswept = swept.err().map(|error| with_causes(&error));
            self.sweep_at = Instant::now() + next;
        }
        Some(self.sweep_at)
    }

    /// Calls [`EbpfPlane::review_holds`]. Logs the first failure.
    pub(crate) fn review_holds<S: DataPlane>(&mut self, planes: &mut Planes<S, EbpfPlane>) {
        if let Some(Err(error)) = planes.fast_path_mut().map(EbpfPlane::review_holds)
            && !std::mem::replace(&mut self.has_failed_review, true)
        {
            tracing::warn!(
                error = with_causes(&error),
                "held clients may have to wait until they retransmit their SYN"
            );
        }
    }

    /// Renews the lease of the programs if that is due, or if Swarm's mesh has other ports: the agent may end before
    /// the next renewal. Call this at least every second.
    pub(crate) fn renew<S: DataPlane>(
        &mut self,
        planes: &mut Planes<S, EbpfPlane>,
        relay_port: u16,
    ) {
        if Instant::now() < self.renew_at && self.shared == *planes.shared() {
            return;
        }
        let shared = planes.shared().clone();
        if let Some(plane) = planes.fast_path_mut() {
            self.renew_at = Instant::now() + RENEWAL_INTERVAL;
            if let Err(error) =
                plane.renew(Lease { time: LEASE_DURATION, relay_port, shared: &shared })
            {
                self.note(Err(vec![error.into()]));
            }
            self.shared = shared;
        }
    }

    /// Removes the fast path for good. Detaches its programs and removes all pins.
    pub(crate) fn take_down<S: DataPlane>(
        &mut self,
        planes: &mut Planes<S, EbpfPlane>,
    ) -> Result<(), String> {
        // Programs that are still being loaded would be pinned after the removal.
        if self.is_loading() {
            self.finish_loading();
        }
        self.state = State::Off("removed, because this node is leaving");
        drop(planes.take_fast_path());
        self.pinned.clear();
        pins::remove_all(&self.options.pins)
    }

    /// Returns the status.
    pub(crate) fn status<S: DataPlane>(&self, planes: &Planes<S, EbpfPlane>) -> FastPathStatus {
        let serves = matches!(self.state, State::Serving { .. });
        let reason = match &self.state {
            State::New => Some("waiting for the cluster's state".to_owned()),
            State::Off(reason) => Some((*reason).to_owned()),
            State::Loading { reason: None, .. } => {
                Some("the kernel is loading its programs".to_owned())
            }
            State::Absent { reason, .. } | State::Loading { reason: Some(reason), .. } => {
                Some(reason.clone())
            }
            State::Waiting { .. } => {
                Some("waiting for the node's interfaces, addresses and routes".to_owned())
            }
            State::Serving { .. } => None,
        };
        let wrong = self.flaw.iter().chain(&self.errors).chain(&self.unswept);
        let undelivered = self.direct_return.problem();
        let wrong = wrong.chain(&undelivered).chain(self.unproven.iter().filter(|_| serves));
        let wrong: Vec<String> = wrong.cloned().collect();
        let wrong = (!wrong.is_empty()).then(|| wrong.join("; "));
        FastPathStatus {
            serves,
            is_complete: serves && self.alone && self.failed_looks < FAILURES_UNTIL_UNRELIABLE,
            reason: wrong.or(reason),
            status: planes.fast_path_status().cloned().unwrap_or_default(),
            sockets: planes
                .fast_path()
                .and_then(|plane| plane.check_sockets().err())
                .map(|why| why.0),
            pins: self.pinned.clone(),
            lost_pins: self.lost_pins,
            detached: self.detached,
            reliable: match self.state {
                State::New | State::Loading { reason: None, .. } => None,
                State::Waiting { .. }
                    if self.waiting.is_none_or(|at| at.elapsed() < CONFIGURATION_TIMEOUT) =>
                {
                    None
                }
                State::Serving { .. } => {
                    let proof = planes.fast_path().map(EbpfPlane::proof);
                    let has_failed = matches!(proof, Some(Proof::NotSent | Proof::Lost));
                    Some(self.failed_looks < FAILURES_UNTIL_UNRELIABLE && !has_failed)
                }
                State::Off(_)
                | State::Loading { .. }
                | State::Absent { .. }
                | State::Waiting { .. } => Some(false),
            },
            encryption: (!self.is_absent()).then_some(self.encryption),
            loading: matches!(
                self.state,
                State::New | State::Loading { reason: None, .. } | State::Waiting { .. }
            ),
        }
    }

    /// Starts a thread that loads the programs. The thread inherits the network namespace of this
    /// one.
    fn load(&mut self) {
        self.waiting = None;
        let (options, underlay) = (self.options.clone(), self.underlay);
        let before = std::mem::replace(&mut self.state, State::New);
        self.state = State::Loading {
            thread: base::spawn(c"load", move || open(&options, underlay)),
            since: Instant::now(),
            reason: match before {
                State::Absent { reason, .. } => Some(reason),
                _ => None,
            },
        };
    }

    /// Takes the result of the loading thread. Waits for the thread if it is still running.
    fn finish_loading(&mut self) {
        let State::Loading { thread, since, reason: before } =
            std::mem::replace(&mut self.state, State::New)
        else {
            return;
        };
        let opened = thread
            .join()
            .unwrap_or_else(|_| Err("the thread that loads the programs crashed".to_owned()));
        self.state = match opened {
            Ok(opened) => {
                self.flaw = opened.flaw;
                State::Waiting { plane: opened.plane, underlay: opened.underlay }
            }
            Err(reason) => {
                if before.as_ref() != Some(&reason) {
                    tracing::warn!(
                        reason,
                        "the fast path cannot run on this node; using the relay instead"
                    );
                }
                State::Absent {
                    reason,
                    again: Instant::now() + REOPEN_DELAY.max(since.elapsed() * REST),
                }
            }
        };
    }

    fn note(&mut self, configured: Result<(), Vec<EbpfError>>) {
        let errors: BTreeSet<String> =
            configured.err().iter().flatten().map(|error| with_causes(error)).collect();
        let failed = if errors.is_empty() { 0 } else { self.failed_looks.saturating_add(1) };
        if failed >= FAILURES_UNTIL_UNRELIABLE {
            let is_new = |error: &&String| {
                failed == FAILURES_UNTIL_UNRELIABLE || !self.errors.contains(*error)
            };
            for error in errors.iter().filter(is_new) {
                tracing::warn!(error, "cannot set up part of the fast path; trying again");
            }
        } else if failed == 0 && self.failed_looks >= FAILURES_UNTIL_UNRELIABLE {
            tracing::info!("the fast path is fully set up again");
        }
        self.failed_looks = failed;
        self.errors = errors;
    }

    /// Counts the pins that have disappeared since the last call of [`Self::look`]. Removing the pin
    /// of a BPF link also detaches its program. `configure`, which runs next, attaches it again. Returns true if there
    /// are any.
    fn note_lost_pins(&mut self) -> bool {
        let present: BTreeSet<String> = pins::names(&self.options.pins).into_iter().collect();
        let gone: Vec<&String> = self.pinned.iter().filter(|pin| !present.contains(*pin)).collect();
        for pin in &gone {
            tracing::warn!(
                pin,
                "another program removed a pin of the fast path; repairing the fast path"
            );
            self.lost_pins += 1;
        }
        !gone.is_empty()
    }

    /// Counts the programs that were detached through their link, whose pin stays.
    fn note_detached(&mut self, plane: &mut EbpfPlane) {
        for pin in plane.take_detached() {
            tracing::warn!(
                pin = %pin.display(),
                "another program detached an eBPF program of the fast path; attaching it again"
            );
            self.detached += 1;
        }
    }
}

/// Makes the programs that are pinned in `pins` report the packets that match a filter.
pub(crate) fn trace(pins: &Path, filter: TraceFilter) -> Result<Tracer, EbpfError> {
    Tracer::start(pins, filter)
}

/// Opens the fast path of the calling thread's network namespace.
///
/// # Errors
/// Returns why the fast path cannot work here, worded for the user.
fn open(options: &OpenOptions, underlay: IpAddr) -> Result<Opened, String> {
    let IpAddr::V4(underlay) = underlay else {
        return Err("the underlay uses IPv6, which the fast path supports only with `portolan encryption on`".to_owned());
    };
    let (plane, flaw) = pins::open(options)?;
    match plane.predecessor() {
        Predecessor::None => {}
        Predecessor::Inherited(from) => {
            tracing::info!(from = %from.display(), "the fast path took over another build's flows");
        }
        Predecessor::TooDifferent(reason) => {
            tracing::warn!(
                reason,
                "dropping another build's flows, because its maps are incompatible"
            );
        }
    }
    Ok(Opened { plane: Box::new(plane), underlay, flaw })
}
