//! The relay as a plane: it applies plans to sockets and rules.

mod ports;
mod succession;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use portolan_model::{Protocol, ServiceId};
use portolan_plane::{
    BanList, ClientStats, DataPlane, EnginePorts, Failure, FlowView, Frontend, FrontendAddress,
    FrontendSpec, Frontends, Op, OpError, Plan, PlaneKind, PlaneStats, Remainders,
};
use socket2::Socket;
use tokio::{runtime::Handle, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    RelayConfig,
    detour::{self, Held},
    engine::Engine,
    handover::Handover,
    listener::{self, Listener},
    served::{Refusal, Served, Serves, lock},
    vips::{self, Vips},
};

/// The time that the tokio tasks of a removed frontend have to end.
const END_WAIT: Duration = Duration::from_secs(1);

type Table = BTreeMap<Frontend, Arc<Served>>;

/// The userspace proxy.
///
/// Call its methods from a plain thread, not from a task of the runtime: they block, and would panic there. They open
/// sockets in the network namespace of the calling thread. Dropping the relay ends all flows.
#[derive(Debug)]
pub struct Relay {
    engine: Arc<Engine>,
    table: Arc<RwLock<Table>>,
    /// The specs of all frontends in the table.
    specs: Frontends,
    /// The listening sockets of those frontends.
    listeners: BTreeMap<Frontend, Vec<Listener>>,
    /// The number of frontends in the table that have their own sockets.
    ports: usize,
    vips: Vips,
    /// The addresses of the listeners to which a packet filter has to lead the clients.
    transparent: BTreeMap<Frontend, Vec<SocketAddr>>,
    /// The frontends whose ports are bound, each with the token that closes these listeners.
    bound: BTreeMap<Frontend, CancellationToken>,
    engine_ports: EnginePorts,
    /// The ports that Docker holds for Swarm's own mesh.
    dockers: BTreeSet<(Protocol, u16)>,
    ended: CancellationToken,
}

impl Relay {
    /// Creates a relay that serves nothing yet. UDP runs on `runtime`, and TCP on threads that this function starts.
    /// Both connect to backends, so they must run in the node's network namespace.
    ///
    /// # Errors
    /// Fails if the sockets for virtual addresses cannot be opened. They need the capability `CAP_NET_ADMIN`.
    pub fn new(config: RelayConfig, runtime: Handle) -> io::Result<Self> {
        Self::resume(config, runtime, Handover::default(), Arc::default)
    }

    /// Returns the port at 127.0.0.1 that expects the packets for virtual addresses, for TCP and for UDP. Packets
    /// arrive there if a packet filter leads them there by TPROXY, except those with the mark [`REPLY_MARK`]. The relay
    /// resets connections to addresses that it does not serve.
    ///
    /// [`REPLY_MARK`]: crate::REPLY_MARK
    pub fn transparent_port(&self) -> u16 {
        self.vips.port
    }

    /// Returns the nodes whose tasks have not answered since the last call.
    pub fn take_suspects(&self) -> Vec<portolan_model::NodeId> {
        let mut nodes = Vec::new();
        self.engine.quarantine.suspects.retain(|node| {
            nodes.push(*node);
            false
        });
        nodes
    }

    /// Replaces the bans for published ports, and ends the flows of banned clients.
    pub fn set_bans(&self, bans: &Arc<BanList>) {
        self.engine.flows.set_bans(bans);
    }

    /// Counts TCP clients that a port's allow list forbids, and that the kernel has kept from its listener.
    pub fn count_forbidden(&self, dialled: SocketAddr, clients: u64) {
        let table = read(&self.table);
        let addresses = [FrontendAddress::Ip(dialled.ip()), FrontendAddress::Node];
        let served = addresses.into_iter().find_map(|address| {
            table.get(&Frontend { address, port: dialled.port(), protocol: Protocol::Tcp })
        });
        if let Some(served) = served {
            served.count_refusals(Refusal::NotAllowed, clients);
        }
    }

    /// Ends the flows of some clients of published ports.
    pub fn end_flows(&self, is_selected: impl Fn(&Frontend, IpAddr) -> bool) {
        self.engine.flows.end(is_selected);
    }

    /// Returns the recent clients of the published ports.
    pub fn clients(&self) -> Vec<ClientStats> {
        let mut all = self.engine.clients.stats(self.engine.now_ms());
        all.retain(|it| self.specs.contains_key(&it.frontend));
        all
    }

    fn upsert(&mut self, spec: &Arc<FrontendSpec>, held: &mut Held) -> Result<(), OpError> {
        let (frontend, is_swarms) = (&spec.frontend, spec.policy.is_swarms);
        if self.specs.get(frontend).is_some_and(|old| old.policy.is_swarms != is_swarms) {
            self.remove(frontend);
            *held = Held::default();
        }
        if let Some(owner) = self.engine_ports.owner(frontend).filter(|_| !is_swarms) {
            let port = format!("{}/{}", frontend.port, frontend.protocol);
            return Err(OpError::PortOfEngine { port, owner: owner.to_owned() });
        }
        let present = read(&self.table).get(&spec.frontend).cloned();
        if let Some(served) = present {
            served.update(spec);
            self.specs.insert(spec.frontend.clone(), Arc::clone(spec));
            return self.follow_port(&served);
        }
        if vips::address(&spec.frontend).is_some_and(|ip| ip.is_ipv6()) {
            return Err(OpError::Unsupported(format!(
                "{}: virtual addresses are IPv4 only",
                spec.frontend
            )));
        }
        let has_sockets = vips::address(&spec.frontend).is_none();
        let most = self.engine.config.ports;
        if has_sockets && self.ports >= most {
            return Err(OpError::TooManyPorts { most });
        }
        let served = Arc::new(Served::new(spec, &self.ended));
        let port = (frontend.protocol, frontend.port);
        if is_swarms && !self.dockers.contains(&port) && held.contains(frontend) {
            return Err(listener::in_use(frontend));
        }
        let sockets = if is_swarms { detour::open(frontend)? } else { listener::open(frontend)? };
        if let Err(error) = self.listen_on_all(&served, sockets) {
            // A frontend gets all of its sockets or none.
            self.end(&served);
            return Err(error);
        }
        self.insert(Arc::clone(&served));
        self.follow_port(&served)
    }

    fn listen_on_all(&mut self, served: &Arc<Served>, sockets: Vec<Socket>) -> Result<(), OpError> {
        let all = sockets.into_iter().try_for_each(|socket| self.listen(served, socket).map(drop));
        all.map_err(|source| OpError::Kernel {
            operation: format!("watch {}", served.frontend),
            source,
        })
    }

    fn insert(&mut self, served: Arc<Served>) {
        let frontend = served.frontend.clone();
        self.ports += usize::from(vips::address(&frontend).is_none());
        self.specs.insert(frontend.clone(), Arc::clone(&served.route().spec));
        write(&self.table).insert(frontend, served);
    }

    fn listen(&mut self, served: &Arc<Served>, socket: Socket) -> io::Result<Listener> {
        let frontend = served.frontend.clone();
        let closing = if detour::is_transparent(&socket) {
            self.transparent.entry(frontend).or_default().extend(socket.local_addr()?.as_socket());
            served.closing.clone()
        } else {
            self.bound.entry(frontend).or_insert_with(|| served.closing.child_token()).clone()
        };
        let (socket, serves) =
            ((socket, served.frontend.protocol), Serves::One(Arc::clone(served)));
        let listener = Listener::start(&self.engine, socket, serves, (&closing, &served.tasks))?;
        self.listeners.entry(served.frontend.clone()).or_default().push(listener.clone());
        Ok(listener)
    }

    fn remove(&mut self, frontend: &Frontend) {
        self.specs.remove(frontend);
        let removed = write(&self.table).remove(frontend);
        if let Some(served) = removed {
            self.ports -= usize::from(vips::address(frontend).is_none());
            self.end(&served);
        }
    }

    /// Ends a frontend's listeners and flows. Its port is free when this returns.
    fn end(&mut self, served: &Served) {
        self.transparent.remove(&served.frontend);
        self.bound.remove(&served.frontend);
        served.ended.cancel();
        served.tasks.close();
        self.listeners.remove(&served.frontend);
        let ended =
            self.engine.runtime.block_on(async { timeout(END_WAIT, served.tasks.wait()).await });
        if ended.is_err() {
            tracing::warn!(frontend = %served.frontend, "tasks of a removed frontend are slow to stop");
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

impl DataPlane for Relay {
    fn kind(&self) -> PlaneKind {
        PlaneKind::Relay
    }

    fn dump(&self) -> Result<Frontends, OpError> {
        Ok(self.specs.clone())
    }

    fn apply(&mut self, plan: &Plan) -> Vec<Failure> {
        let (mut failures, mut held) = (Vec::new(), Held::default());
        for op in in_order(plan) {
            match op {
                Op::Upsert(spec) => {
                    if let Err(error) = self.upsert(spec, &mut held) {
                        failures.push(Failure { frontend: spec.frontend.clone(), error });
                    }
                }
                Op::Remove(frontend) => self.remove(frontend),
            }
        }
        self.vips.serve(read(&self.table).values());
        let backends = self.specs.values().flat_map(|spec| &spec.backends);
        self.engine.quarantine.retain(backends.map(|backend| backend.ip));
        failures
    }

    fn set_remainders(&mut self, mut remainders: Remainders) {
        for (frontend, served) in &*read(&self.table) {
            served.set_remainder(remainders.remove(frontend));
        }
    }

    fn udp_flows(&self, frontend: &Frontend) -> Vec<[SocketAddr; 2]> {
        let listeners = self.listeners.get(frontend).unwrap_or(&self.vips.listeners);
        let each = listeners.iter().filter_map(|listener| match listener {
            Listener::Udp(listener) => Some(listener.flows_of(frontend)),
            Listener::Tcp(_) => None,
        });
        each.flatten().collect()
    }

    fn stats_of(&self, is_wanted: &dyn Fn(&FrontendSpec) -> bool) -> PlaneStats {
        let frontends = read(&self.table);
        let wanted = frontends.values().filter(|served| is_wanted(&served.spec()));
        let frontends = wanted.map(|served| served.stats(&self.engine.quarantine));
        PlaneStats {
            frontends: frontends.collect(),
            connect_times: *lock(&self.engine.connect_times),
        }
    }

    fn flows(&self, limit: usize) -> Vec<FlowView> {
        self.engine.flows.views(limit)
    }
}

/// Returns the operations of a plan, those of services with few ports first. So if the plan exceeds the limit of
/// ports, a service that publishes thousands of them does not displace small services.
///
/// Removals come last, unless their port moves to another address: the old socket would be in the way of the new one.
fn in_order(plan: &Plan) -> Vec<&Op> {
    let mut sizes: HashMap<&ServiceId, usize> = HashMap::new();
    let mut ports = BTreeSet::new();
    for op in &plan.ops {
        if let Op::Upsert(spec) = op {
            ports.insert((spec.frontend.protocol, spec.frontend.port));
            *sizes.entry(&spec.service).or_default() += 1;
        }
    }
    let mut ops: Vec<&Op> = plan.ops.iter().collect();
    ops.sort_by_key(|op| match op {
        Op::Upsert(spec) => sizes.get(&spec.service).copied().unwrap_or_default(),
        Op::Remove(old) if old.is_published() && ports.contains(&(old.protocol, old.port)) => 0,
        Op::Remove(_) => usize::MAX,
    });
    ops
}

/// Locks the table for reading. Poisoning is impossible, because no code panics while it holds this lock.
fn read(table: &RwLock<Table>) -> std::sync::RwLockReadGuard<'_, Table> {
    table.read().unwrap_or_else(PoisonError::into_inner)
}

fn write(table: &RwLock<Table>) -> std::sync::RwLockWriteGuard<'_, Table> {
    table.write().unwrap_or_else(PoisonError::into_inner)
}
