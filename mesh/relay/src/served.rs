//! A frontend that the relay serves, with its backends and counters.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    fmt,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Instant,
};

use arc_swap::ArcSwap;
use portolan_model::{Balancing, Protocol, TaskId};
use portolan_plane::{
    Backend, BackendState, BackendStats, CLIENT_REFUSALS, Frontend, FrontendSpec, FrontendStats,
    Held, Outcomes, Remainder, balancing::maglev,
};
use tokio::sync::Notify;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    balance::schedule,
    quarantine::{Fault, Quarantine},
};

/// The number of removed tasks whose counters are kept. The limit matters if a service restarts forever.
const GONE_ROWS: usize = 256;

/// A frontend that the relay serves.
pub(crate) struct Served {
    pub(crate) frontend: Frontend,
    route: ArcSwap<Route>,
    /// The position in the round robin. It survives updates, so that frequent updates do not favour the first backend.
    pub(crate) turn: AtomicUsize,
    /// The same for [`Route::remainder`].
    pub(crate) remainder_turn: AtomicUsize,
    /// A lock that a flow holds while it chooses the least loaded backend and adds itself to that backend's load.
    pub(crate) choosing: Mutex<()>,
    rows: Mutex<BTreeMap<TaskId, Row>>,
    next_row: AtomicU64,
    pub(crate) counters: FrontendCounters,
    /// Stops the listeners and the TCP connections when it is cancelled.
    pub(crate) closing: CancellationToken,
    /// Ends the listeners and flows when it is cancelled.
    pub(crate) ended: CancellationToken,
    pub(crate) tasks: TaskTracker,
    /// Notified after each change of the route.
    pub(crate) updated: Notify,
    /// The turn of the held client that was last released.
    pub(crate) last_release: Mutex<tokio::time::Instant>,
}

struct Row {
    name: String,
    counters: Arc<BackendCounters>,
    /// A number that grows with each use. The rows with the lowest numbers are removed first.
    seen: u64,
}

/// The counters of a frontend.
#[derive(Debug, Default)]
pub(crate) struct FrontendCounters {
    pub(crate) retries: AtomicU64,
    pub(crate) idle_timeouts: AtomicU64,
    /// The same as in [`Held`].
    pub(crate) held: AtomicU64,
    pub(crate) waiting: AtomicU64,
    refused: [AtomicU64; Refusal::ALL.len()],
}

/// The reason why a flow was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    NoBackend,
    NotAllowed,
    AllBackendsFailed,
    Limit,
    Banned,
    ClientConnections,
    ClientRate,
}

impl Refusal {
    const ALL: [(Self, &str); 7] = [
        (Self::NoBackend, "no_backend"),
        (Self::NotAllowed, "not_allowed"),
        (Self::AllBackendsFailed, "all_backends_failed"),
        (Self::Limit, "limit"),
        (Self::Banned, CLIENT_REFUSALS[0]),
        (Self::ClientConnections, CLIENT_REFUSALS[1]),
        (Self::ClientRate, CLIENT_REFUSALS[2]),
    ];
}

/// The counters of a backend, as in [`BackendStats`].
#[derive(Debug, Default)]
pub(crate) struct BackendCounters {
    pub(crate) flows: AtomicU64,
    pub(crate) active: AtomicU64,
    pub(crate) bytes_in: AtomicU64,
    pub(crate) bytes_out: AtomicU64,
    pub(crate) connect_failures: AtomicU64,
    /// The flows that have failed for good. Those that had begun are in `flows` too.
    failed: Mutex<Outcomes>,
}

/// A current backend of a frontend.
#[derive(Debug)]
pub(crate) struct LiveBackend {
    pub(crate) spec: Backend,
    pub(crate) counters: Arc<BackendCounters>,
    /// Ends the backend's flows when it is cancelled.
    pub(crate) gone: CancellationToken,
}

/// A frontend's spec, prepared for choosing backends.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) spec: Arc<FrontendSpec>,
    pub(crate) backends: Vec<Arc<LiveBackend>>,
    /// The backends that accept new flows, in order of preference.
    pub(crate) tiers: Vec<Tier>,
    /// The flows that the fast path leaves to the relay, and the backends that these flows prefer to all tiers.
    pub(crate) remainder: Option<(Remainder, Tier)>,
}

impl Route {
    /// Returns true if `client_address: required` shuts a client out, because no PROXY header would show its address.
    pub(crate) fn must_not_hide(
        &self,
        client: IpAddr,
        dialled: impl Fn() -> Option<SocketAddr>,
    ) -> bool {
        let policy = &self.spec.policy;
        // A process of the node has the address that it dials as its source.
        let is_local = || client.is_loopback() || dialled().is_some_and(|to| to.ip() == client);
        policy.requires_client_address && policy.proxy_protocol.is_none() && !is_local()
    }

    fn new(
        spec: &Arc<FrontendSpec>,
        backends: Vec<Arc<LiveBackend>>,
        remainder: Option<Remainder>,
    ) -> Self {
        let remainder = remainder.map(|remainder| {
            let tasks: HashSet<&TaskId> = remainder.tasks.iter().collect();
            // The table of all backends already leads a client to the task that the fast path has chosen.
            let by_table = spec.policy.balancing == Balancing::SourceHash;
            let tier = Tier::of(spec, |backend| !by_table && tasks.contains(&backend.task));
            (remainder, tier)
        });
        Self { spec: Arc::clone(spec), backends, tiers: tiers(spec), remainder }
    }

    fn remainder(&self) -> Option<&Remainder> {
        self.remainder.as_ref().map(|(remainder, _)| remainder)
    }
}

/// Backends with the same preference.
#[derive(Debug)]
pub(crate) struct Tier {
    /// Indices into [`Route::backends`].
    pub(crate) members: Vec<usize>,
    /// The order of turns, or with `SourceHash` the Maglev table, as indices into [`Route::backends`].
    pub(crate) schedule: Vec<usize>,
}

/// A flow's reservation at a backend. The flow counts as active until this is dropped.
#[derive(Debug)]
pub(crate) struct Reserved(Arc<LiveBackend>);

impl Reserved {
    pub(crate) fn new(live: &Arc<LiveBackend>) -> Self {
        live.counters.active.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(live))
    }

    pub(crate) fn backend(&self) -> &Arc<LiveBackend> {
        &self.0
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.0.counters.active.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Served {
    /// Creates a frontend. Its listeners and flows end when `relay` is cancelled.
    pub(crate) fn new(spec: &Arc<FrontendSpec>, relay: &CancellationToken) -> Self {
        let ended = relay.child_token();
        let served = Self {
            frontend: spec.frontend.clone(),
            route: ArcSwap::from_pointee(Route {
                spec: Arc::clone(spec),
                backends: Vec::new(),
                tiers: Vec::new(),
                remainder: None,
            }),
            turn: AtomicUsize::new(0),
            remainder_turn: AtomicUsize::new(0),
            choosing: Mutex::new(()),
            rows: Mutex::default(),
            next_row: AtomicU64::new(0),
            counters: FrontendCounters::default(),
            closing: ended.child_token(),
            ended,
            tasks: TaskTracker::new(),
            updated: Notify::new(),
            last_release: Mutex::new(tokio::time::Instant::now()),
        };
        served.update(spec);
        served
    }

    /// Returns the current backends and policy.
    pub(crate) fn route(&self) -> Arc<Route> {
        self.route.load_full()
    }

    /// Applies a new spec. Ends flows to backends that were removed or have a new address.
    pub(crate) fn update(&self, spec: &Arc<FrontendSpec>) {
        let old = self.route();
        let mut before: HashMap<_, _> =
            old.backends.iter().map(|live| (identity(&live.spec), &live.gone)).collect();
        let backends = spec.backends.iter().map(|backend| {
            let gone = before
                .remove(&identity(backend))
                .map_or_else(|| self.ended.child_token(), Clone::clone);
            Arc::new(LiveBackend { spec: backend.clone(), counters: self.row(backend), gone })
        });
        let backends = backends.collect();
        self.route.store(Arc::new(Route::new(spec, backends, old.remainder().cloned())));
        for gone in before.into_values() {
            gone.cancel();
        }
        self.forget_rows(spec);
        self.updated.notify_waiters();
    }

    /// Sets the flows that the fast path leaves to the relay.
    pub(crate) fn set_remainder(&self, remainder: Option<Remainder>) {
        let old = self.route.load();
        if old.remainder() != remainder.as_ref() {
            self.route.store(Arc::new(Route::new(&old.spec, old.backends.clone(), remainder)));
        }
    }

    /// Reserves the backend of a flow that another relay began. The backend may be gone.
    pub(crate) fn reserve(&self, backend: &Backend) -> Reserved {
        let route = self.route.load();
        let found = route.backends.iter().find(|live| identity(&live.spec) == identity(backend));
        found.map_or_else(
            || {
                let gone = CancellationToken::new();
                gone.cancel();
                Reserved::new(&Arc::new(LiveBackend {
                    spec: backend.clone(),
                    counters: self.row(backend),
                    gone,
                }))
            },
            Reserved::new,
        )
    }

    fn row(&self, backend: &Backend) -> Arc<BackendCounters> {
        let mut rows = lock(&self.rows);
        let row = rows.entry(backend.task.clone()).or_insert_with(|| Row {
            name: String::new(),
            counters: Arc::default(),
            seen: 0,
        });
        row.name.clone_from(&backend.name);
        row.seen = self.next_row.fetch_add(1, Ordering::Relaxed);
        Arc::clone(&row.counters)
    }

    fn forget_rows(&self, spec: &FrontendSpec) {
        let mut rows = lock(&self.rows);
        let excess = rows.len().saturating_sub(spec.backends.len() + GONE_ROWS);
        if excess > 0 {
            let mut seen: Vec<u64> = rows.values().map(|row| row.seen).collect();
            let (_, oldest_kept, _) = seen.select_nth_unstable(excess);
            rows.retain(|_, row| row.seen >= *oldest_kept);
        }
    }

    /// Returns true if the client may connect. `dialled` is called only if the address or the port matters.
    pub(crate) fn allows(&self, client: IpAddr, dialled: impl Fn() -> Option<SocketAddr>) -> bool {
        let route = self.route.load();
        route.spec.policy.allows(client)
            && !route.must_not_hide(client, &dialled)
            && self.allows_caller(client, || Some(dialled()?.port()))
    }

    /// Returns true if the service's network policy allows the client, or if it has none.
    pub(crate) fn allows_caller(
        &self,
        client: IpAddr,
        dialled: impl FnOnce() -> Option<u16>,
    ) -> bool {
        self.route.load().spec.policy.callers.as_ref().is_none_or(|callers| {
            let port = (self.frontend.protocol, dialled().unwrap_or(0));
            callers.iter().any(|(ports, tasks)| ports.contains(port) && tasks.contains(client))
        })
    }

    /// Does the same as [`FrontendSpec::refusing_tasks`].
    pub(crate) fn refusing_tasks(&self, client: IpAddr, port: u16) -> Vec<TaskId> {
        self.route.load().spec.refusing_tasks(client, port)
    }

    /// Counts a flow that was refused.
    pub(crate) fn refuse(&self, why: Refusal) {
        self.count_refusals(why, 1);
    }

    pub(crate) fn count_refusals(&self, why: Refusal, flows: u64) {
        let counters = Refusal::ALL.iter().zip(&self.counters.refused);
        for ((reason, _), counter) in counters {
            if *reason == why {
                counter.fetch_add(flows, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn spec(&self) -> Arc<FrontendSpec> {
        Arc::clone(&self.route.load().spec)
    }

    /// Returns the counters.
    pub(crate) fn stats(&self, quarantine: &Quarantine) -> FrontendStats {
        let (route, now) = (self.route.load(), Instant::now());
        let backends = route.spec.backends.iter();
        let avoided =
            backends.filter(|backend| quarantine.contains(backend, self.frontend.protocol, now));
        let avoided: HashSet<&TaskId> = avoided.map(|backend| &backend.task).collect();
        let refused = Refusal::ALL.iter().zip(&self.counters.refused);
        FrontendStats {
            frontend: self.frontend.clone(),
            service: route.spec.service.clone(),
            service_name: route.spec.service_name.clone(),
            backends: lock(&self.rows)
                .iter()
                .map(|(task, row)| {
                    let quarantined = avoided.contains(task);
                    let stats = BackendStats { quarantined, ..row.counters.read() };
                    (task.clone(), row.name.clone(), stats)
                })
                .collect(),
            retries: self.counters.retries.load(Ordering::Relaxed),
            refused: refused
                .map(|((_, name), counter)| (*name, counter.load(Ordering::Relaxed)))
                .filter(|(name, count)| *count > 0 || !CLIENT_REFUSALS.contains(name))
                .collect(),
            held: Held {
                total: self.counters.held.load(Ordering::Relaxed),
                waiting: self.counters.waiting.load(Ordering::Relaxed),
                ..Held::default()
            },
            idle_timeouts: self.counters.idle_timeouts.load(Ordering::Relaxed),
        }
    }
}

impl fmt::Debug for Served {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Served({})", self.frontend)
    }
}

impl LiveBackend {
    /// Counts a flow that has failed for good, with this backend as its last. As on the fast path, a refusal at a
    /// virtual address counts only if it repeats the last one.
    pub(crate) fn count_failed(&self, protocol: Protocol, fault: Option<Fault>, dialled: u16) {
        let mut failed = lock(&self.counters.failed);
        failed.begun += i64::from(protocol == Protocol::Tcp);
        if fault == Some(Fault::Refused) {
            let port = if self.spec.port == 0 { dialled } else { 0 };
            let before = std::mem::replace(&mut failed.refused_port, port);
            failed.refused += i64::from(before == port);
        } else {
            failed.unanswered += 1;
        }
    }
}

impl BackendCounters {
    fn read(&self) -> BackendStats {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut outcomes = *lock(&self.failed);
        outcomes.begun += get(&self.flows).cast_signed();
        BackendStats {
            outcomes,
            flows: get(&self.flows),
            active: get(&self.active),
            bytes_in: get(&self.bytes_in),
            bytes_out: get(&self.bytes_out),
            connect_failures: get(&self.connect_failures),
            quarantined: false,
        }
    }
}

/// Returns the parts of a backend that its flows depend on.
const fn identity(backend: &Backend) -> (&TaskId, IpAddr, u16) {
    (&backend.task, backend.ip, backend.port)
}

fn tiers(spec: &FrontendSpec) -> Vec<Tier> {
    let distance = |backend: &Backend| (!(spec.policy.local_first && backend.local), backend.far);
    let distances: BTreeSet<_> = spec.backends.iter().map(distance).collect();
    distances.into_iter().map(|tier| Tier::of(spec, |backend| distance(backend) == tier)).collect()
}

impl Tier {
    /// Returns the tier of those backends that get new flows and are members.
    fn of(spec: &FrontendSpec, is_member: impl Fn(&Backend) -> bool) -> Self {
        let weights: Vec<u16> = spec
            .backends
            .iter()
            .map(|it| if it.state == BackendState::Active && is_member(it) { it.weight } else { 0 })
            .collect();
        let members = (0..).zip(&weights).filter(|(_, weight)| **weight > 0);
        let members: Vec<usize> = members.map(|(at, _)| at).collect();
        let schedule = match spec.policy.balancing {
            Balancing::RoundRobin | Balancing::LeastConnections => schedule(&weights),
            Balancing::SourceHash => {
                let active = members.iter().filter_map(|at| Some((spec.backends.get(*at)?, *at)));
                maglev(&active.collect::<Vec<_>>())
            }
        };
        Self { members, schedule }
    }
}

/// Locks a mutex. Poisoning is impossible, because no code panics while it holds one of these locks.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The frontend of a listener's clients.
pub(crate) enum Serves {
    /// Always the same one.
    One(Arc<Served>),
    /// The one at the address that the client has dialled, if there is one.
    ByAddress(Box<dyn Fn(SocketAddr) -> Option<Arc<Served>> + Send + Sync>),
}

impl Serves {
    pub(crate) fn frontend(
        &self,
        dialled: impl FnOnce() -> Option<SocketAddr>,
    ) -> Option<Arc<Served>> {
        match self {
            Self::One(served) => Some(Arc::clone(served)),
            Self::ByAddress(find) => find(dialled()?),
        }
    }
}
