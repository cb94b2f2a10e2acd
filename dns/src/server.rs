//! The server. Its zones follow the snapshot, and its listeners follow the zones.

mod connections;
mod datagrams;
mod handler;
mod listeners;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use hickory_server::{
    proto::{
        op::{Query, ResponseCode},
        rr::Name,
    },
    server::Request,
};
use portolan_model::{NodeId, Snapshot, shares::Shares};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;

use crate::{
    DnsConfig, DnsError, DnsStats, NodeClients, PendingQueries, VipNames,
    answer::{self, Action},
    forward::Forwarder,
    pending_queries::Held,
    reply::Reply,
    stats::{Counters, Problems},
    zone::{Door, Rotation, Ttls, Zones},
};
use listeners::{Listeners, State};

/// The interval at which failed listeners are bound again and the list of upstreams is read again.
const TICK: Duration = Duration::from_secs(5);
/// The longest time for which queries in the sockets of an earlier server wait for a complete snapshot.
const SYNC_WAIT: Duration = Duration::from_secs(1);
/// How long a stopping server keeps reading its sockets after the fast path has taken over.
const DRAIN_TIME: Duration = Duration::from_millis(50);
/// How long it then waits for upstreams to answer the queries that it has forwarded.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of labels in `tasks.SERVICE.NETWORK`.
const MAX_SERVICE_LABELS: usize = 3;

/// The DNS server. It answers the tasks of each network on this node's gateway address there, and
/// all local clients on an address of the node itself.
#[derive(Debug)]
pub struct DnsServer {
    config: DnsConfig,
    zones: ArcSwap<Zones>,
    clients: ArcSwap<NodeClients>,
    /// True once [`Self::set_node_clients`] has been called.
    has_clients: AtomicBool,
    /// True once [`Self::expect_successor`] has been called.
    has_successor: AtomicBool,
    /// Cancelled when the server leaves new datagrams to its successor, and only finishes the forwarded queries.
    paused: CancellationToken,
    /// Has a receiver for each datagram whose reply has to wait.
    in_flight: watch::Sender<()>,
    /// Announces new zones and new clients.
    changes: watch::Sender<()>,
    /// The snapshot of the zones.
    known: watch::Sender<Option<Arc<Snapshot>>>,
    held: Held,
    rotation: Rotation,
    forwarder: Forwarder,
    /// The open TCP connections, by client.
    connections: Arc<Shares<IpAddr>>,
    counters: Counters,
    problems: Problems,
    upstream_problems: Problems,
}

impl DnsServer {
    /// Creates a server that does not know any networks. It binds no sockets before [`Self::run`].
    ///
    /// # Errors
    /// [`DnsError::Config`]: the first invalid setting.
    pub fn new(config: DnsConfig) -> Result<Self, DnsError> {
        let wrong = |key, reason| Err(DnsError::Config { key, reason });
        if config.port == 0 {
            return wrong("port", "0 is not a valid port; resolvers use port 53");
        }
        if config.forward_timeout.is_zero() {
            return wrong("forward_timeout", "the timeout must not be 0; the default is 4500 ms");
        }
        // RFC 2181, section 8: a TTL has 31 bits.
        let seconds = |ttl: Duration| u32::try_from(ttl.as_secs()).ok().filter(|s| *s < 1 << 31);
        let Some(task) = seconds(config.task_ttl) else {
            return wrong("task_ttl", "it is longer than 2147483647 s");
        };
        let Some(vip) = seconds(config.vip_ttl) else {
            return wrong("vip_ttl", "it is longer than 2147483647 s");
        };
        let ttls = Ttls { task, vip };
        let nobody = NodeClients::default().with_own(config.node_address);
        let nothing = Snapshot::empty(NodeId::from_bytes([0; 16]));
        Ok(Self {
            zones: ArcSwap::from_pointee(Zones::new(&nothing, ttls)),
            clients: ArcSwap::from_pointee(nobody),
            has_clients: AtomicBool::new(false),
            has_successor: AtomicBool::new(false),
            paused: CancellationToken::new(),
            in_flight: watch::Sender::default(),
            changes: watch::Sender::default(),
            known: watch::Sender::default(),
            held: Held::new(),
            rotation: Rotation::default(),
            forwarder: Forwarder::new(&config),
            connections: Shares::new(config.max_connections, 1),
            counters: Counters::default(),
            problems: Problems::default(),
            upstream_problems: Problems::default(),
            config,
        })
    }

    /// Uses this snapshot for all further queries. Queries in progress still use the previous one.
    /// [`Self::run`] calls this function at each change.
    pub fn update(&self, snapshot: &Snapshot) {
        self.zones.store(Arc::new(self.zones.load_full().updated(snapshot)));
        self.changes.send_replace(());
    }

    /// Sets which clients may query the node's own address. Until the first call, these are only
    /// tasks on Portolan's networks and processes of the node.
    pub fn set_node_clients(&self, clients: NodeClients) {
        let clients = Arc::new(clients.with_own(self.config.node_address));
        let before = self.clients.swap(Arc::clone(&clients));
        let is_first = !self.has_clients.swap(true, Ordering::SeqCst);
        if is_first || before != clients {
            self.changes.send_replace(());
        }
    }

    /// Returns the names that resolve to VIPs, for each group of containers. Returns `None` until the server knows the
    /// cluster and its clients. This looks up every name, so call it on a thread that may block.
    pub fn vip_names(&self) -> Option<Vec<VipNames>> {
        let (zones, clients) = self.complete_state()?;
        Some(zones.vip_names(&clients))
    }

    /// Returns a receiver that is notified whenever [`Self::vip_names`] may have changed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Follows the snapshot and answers queries until `cancel`. It listens on UDP and TCP, on this
    /// node's gateway address of each network and on the node's own address. The addresses need not
    /// be configured yet (`IP_FREEBIND`). If an address cannot be bound, this is reported as a
    /// problem and tried again every five seconds. If the sender of the snapshots is dropped, the last
    /// snapshot stays in use.
    ///
    /// Returns its sockets, which the next server can take as `inherited`. Queries wait in them meanwhile.
    ///
    /// # Errors
    /// [`DnsError::Task`]: a listener or the creation of a zone panicked. All listeners are closed.
    pub async fn run(
        self: Arc<Self>,
        mut snapshots: watch::Receiver<Arc<Snapshot>>,
        inherited: Vec<OwnedFd>,
        cancel: CancellationToken,
    ) -> Result<Vec<OwnedFd>, DnsError> {
        if !inherited.is_empty() {
            drop(
                tokio::time::timeout(SYNC_WAIT, snapshots.wait_for(|snapshot| snapshot.synced))
                    .await,
            );
            let snapshot = Arc::clone(&snapshots.borrow());
            self.update_aside(snapshot).await?;
        }
        // This comes before the listeners, because queries for outside names may be waiting in the inherited sockets.
        self.refresh_upstreams(&self.own_addresses()).await;

        let mut listeners = Listeners::new(inherited);
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        snapshots.mark_changed();
        let mut following = true;
        let mut changes = self.changes();
        loop {
            tokio::select! {
                () = cancel.cancelled() => break,
                changed = snapshots.changed(), if following => match changed {
                    Ok(()) => {
                        let snapshot = Arc::clone(&snapshots.borrow_and_update());
                        self.update_aside(snapshot).await?;
                    }
                    Err(_) => following = false,
                },
                Some(error) = listeners.ended() => if error.is_panic() {
                    return Err(DnsError::Task(error.into()));
                },
                _ = changes.changed() => {}
                _ = tick.tick() => {}
            }
            changes.mark_unchanged();
            listeners.reconcile(&self);
            let is_ready = self.complete_state().is_some();
            listeners.announce(if is_ready { State::Ready } else { State::NotReady });
            self.refresh_upstreams(&listeners.addresses(self.config.port)).await;
        }

        self.drain(&listeners).await;
        let sockets = listeners.close().await;
        self.counters.listeners.store(0, Ordering::Relaxed);
        Ok(sockets)
    }

    /// Notes that the next server will inherit the sockets, so queries can wait in them after [`Self::run`] has ended.
    /// Otherwise the fast path sends clients to their second server.
    pub fn expect_successor(&self) {
        self.has_successor.store(true, Ordering::SeqCst);
    }

    /// Makes queries wait if their clients may be containers that have just started.
    pub fn pending_queries(&self) -> PendingQueries {
        self.held.pending_queries()
    }

    /// Waits until the answers follow the present snapshot, or a later one.
    pub async fn catch_up(&self, snapshots: &watch::Receiver<Arc<Snapshot>>) {
        let mut known = self.known.subscribe();
        // An update that is in progress may have begun with an earlier snapshot.
        for _ in 0..2 {
            let last = known.borrow_and_update().clone();
            if last.is_some_and(|last| Arc::ptr_eq(&last, &snapshots.borrow())) {
                return;
            }
            drop(known.changed().await);
        }
    }

    /// Returns the counters since the start.
    pub fn stats(&self) -> DnsStats {
        self.counters.read()
    }

    /// Returns the current problems, as messages for users. A lack of upstreams counts only once a query has needed one.
    pub fn problems(&self) -> Vec<String> {
        let mut all = self.problems.list();
        if self.counters.forwarded.load(Ordering::Relaxed) > 0 {
            all.extend(self.upstream_problems.list());
        }
        all
    }

    /// Returns true if a query for an outside name has failed in the last minute, because too many were in progress.
    pub fn was_overloaded(&self) -> bool {
        self.forwarder.was_overloaded()
    }

    /// Leaves new queries to the fast path or the next server, and finishes those that have arrived.
    async fn drain(&self, listeners: &Listeners) {
        if self.has_successor.load(Ordering::SeqCst) {
            self.paused.cancel();
            listeners.announce(State::NotReady);
        } else {
            listeners.announce(State::Closing);
            tokio::time::sleep(DRAIN_TIME).await;
        }
        // If an upstream is slower than this, the client repeats its query.
        drop(tokio::time::timeout(IN_FLIGHT_TIMEOUT, self.in_flight.closed()).await);
    }

    /// Returns the zones and the clients, unless either is still incomplete.
    fn complete_state(&self) -> Option<(Arc<Zones>, Arc<NodeClients>)> {
        if !self.has_clients.load(Ordering::SeqCst) {
            return None;
        }
        let zones = self.zones.load_full();
        let clients = self.clients.load_full();
        (zones.is_synced() && !clients.incomplete).then_some((zones, clients))
    }

    /// Calls [`Self::update`] on another thread, so that it does not delay answers. With ten
    /// thousand new tasks it takes a tenth of a second.
    async fn update_aside(self: &Arc<Self>, snapshot: Arc<Snapshot>) -> Result<(), DnsError> {
        let server = Arc::clone(self);
        let updated = tokio::task::spawn_blocking(move || {
            server.update(&snapshot);
            server.known.send_replace(Some(snapshot));
        })
        .await;
        updated.map_err(|e| DnsError::Task(e.into()))
    }

    /// Returns the addresses that clients query once all listeners are bound.
    fn own_addresses(&self) -> BTreeSet<SocketAddr> {
        let zones = self.zones.load();
        let gateways = zones.served().map(|(_, gateway)| gateway);
        let addresses = gateways.chain(self.config.node_address);
        addresses.map(|ip| SocketAddr::from((ip, self.config.port))).collect()
    }

    async fn refresh_upstreams(&self, own: &BTreeSet<SocketAddr>) {
        let object = "upstream resolvers";
        match self.forwarder.refresh(own).await {
            Ok(()) => self.upstream_problems.clear(object),
            Err(problem) => self.upstream_problems.set(object, problem),
        }
    }

    /// Returns true if the answer to a query at the node's address may change once all new containers are known.
    fn may_come_from_newcomer(&self, request: &Request) -> bool {
        let (zones, clients, client) = (self.zones.load(), self.clients.load(), request.src().ip());
        let Some(query) = answer::question(request) else { return false };
        // The client may be on a bridge that is just as new.
        zones
            .at_node(&clients, client, &self.config.allow)
            .map(|scope| scope.in_project_of(client, &clients))
            .is_none_or(|scope| zones.may_have(query.name()) && !scope.knows(query.name()))
    }

    /// Returns `None` if a query's name exists, and otherwise true if the client's project is about to start that service.
    fn is_early(&self, request: &Request) -> Option<bool> {
        let (zones, clients, client) = (self.zones.load(), self.clients.load(), request.src().ip());
        let name = answer::question(request)?.name();
        let scope = zones.at_node(&clients, client, &self.config.allow)?;
        let scope = scope.in_project_of(client, &clients);
        (!scope.knows(name)).then(|| scope.expects(name, &clients.starting_projects))
    }

    /// Returns the reply to a query that arrived at this door. Returns `None` for a client from
    /// outside.
    async fn reply(&self, door: &Door, request: &Request) -> Option<Reply> {
        let (client, asked) = (request.src().ip(), Instant::now());
        let retry_name = self.name_on_unknown_network(door, request);
        let mut reply = self.resolve_when_known(door, request, asked).await?;

        // The agent learns of a network only when the engine reports its first container. Until then, names on that
        // network are forwarded like any other.
        if let Some(name) = retry_name
            && reply.metadata.response_code != ResponseCode::NoError
        {
            let is_task = || self.clients.load().tasks.contains_key(&client);
            // Misses are remembered by the last label, which may be a new network's name. So a client waits once for all
            // names under one search domain.
            Box::pin(self.held.wait_for_name(client, name.trim_to(1), asked, is_task)).await;
            if self.zones.load().may_have(name) {
                reply = Box::pin(self.resolve_when_known(door, request, asked)).await?;
            }
        }

        let qtype = answer::question(request).map(Query::query_type);
        self.counters.reply(qtype, reply.metadata.response_code);
        Some(reply)
    }

    /// Returns a query's name if the client is a container but no known task, and the name is short enough for a service
    /// on a network that this node does not know yet.
    fn name_on_unknown_network<'a>(&self, door: &Door, request: &'a Request) -> Option<&'a Name> {
        let name = answer::question(request)?.name();
        let may_be_on_one = *door == Door::Node
            && name.iter().len() <= MAX_SERVICE_LABELS
            && self.clients.load().is_plain_container(request.src().ip())
            && !self.zones.load().may_have(name);
        may_be_on_one.then_some(name)
    }

    /// Like [`Self::resolve`], but first waits for new containers that may change the answer. The query arrived at `asked`.
    async fn resolve_when_known(
        &self,
        door: &Door,
        request: &Request,
        asked: Instant,
    ) -> Option<Reply> {
        let client = request.src().ip();
        let may_change = *door == Door::Node && self.may_come_from_newcomer(request);
        let is_task = may_change && self.clients.load().tasks.contains_key(&client);
        if may_change && !is_task {
            Box::pin(self.held.wait(client, asked)).await;
        }
        // Compose starts a project's containers in any order, so a caller may ask before its database runs.
        let is_early = may_change && self.is_early(request) == Some(true);
        if is_early {
            let is_known = || self.is_early(request).is_none();
            Box::pin(self.held.wait_for_start(client, asked, is_known)).await;
        }
        let mut reply = self.resolve(door, request).await?;

        // A new container may share a known task's namespace and address. It waits only if the lookup fails, so that
        // the task's forwarded names are not delayed.
        if is_task
            && !is_early
            && reply.metadata.response_code != ResponseCode::NoError
            && let Some(query) = answer::question(request)
        {
            let is_known = || !self.may_come_from_newcomer(request);
            Box::pin(self.held.wait_for_name(client, query.name().clone(), asked, is_known)).await;
            if is_known() {
                reply = Box::pin(self.resolve(door, request)).await?;
            }
        }
        Some(reply)
    }

    /// Like [`Self::reply`], with the clients that are known now.
    async fn resolve(&self, door: &Door, request: &Request) -> Option<Reply> {
        let (zones, clients) = (self.zones.load_full(), self.clients.load_full());
        let (client, allow) = (request.src().ip(), &self.config.allow);
        let scope = match door {
            Door::Network(network) => zones.on(network, client, allow),
            Door::Node => Some(zones.at_node(&clients, client, allow)?),
        };
        let scope = scope.map(|scope| scope.in_project_of(client, &clients));
        let reply = match answer::answer(scope.as_ref(), &self.rotation, request) {
            Action::Reply(reply) => reply,
            // These futures are large. In boxes, they do not slow down the other queries.
            Action::Forward(query) => {
                Box::pin(self.forwarder.forward(request, query, &self.counters)).await
            }
            Action::ForwardOr(query, absent) => {
                Box::pin(self.forwarder.find(request, query, &self.counters))
                    .await
                    .unwrap_or(absent)
            }
        };
        Some(reply)
    }
}
