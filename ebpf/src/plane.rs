//! The plane: writes the wanted frontends and the node's configuration into the maps.

mod adopt;
mod allow;
mod backends;
mod bans;
mod caretaker;
mod carrier;
mod choice;
mod clients;
mod floods;
mod gate;
mod holds;
mod lease;
mod life;
mod names;
mod node_config;
mod open;
mod port_tests;
mod proof;
mod replay;
mod served;
mod sweep;
#[cfg(test)]
mod tests;
mod totals;
mod verdicts;
mod views;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
};

use aya::Ebpf;
use ipnetwork::Ipv4Network;
use portolan_model::{Card, Protocol, TaskId};
use portolan_plane::{
    Backend, BanList, DataPlane, Failure, FlowView, Frontend, FrontendAddress, FrontendSpec,
    Frontends, Op, OpError, Plan, PlaneKind, PlaneStats, Unavailable,
};

use crate::{
    COUNTERS, Counter, EbpfError, NodeConfig,
    error::Doing,
    flow_table::{FlowTable, MAPS},
    layout::{Address, BackendValue, NameClient, Task, address},
    links::{self, FROM_MESH, FROM_OUTSIDE, FROM_TASK},
    maps::Maps,
    pins::TO_OUTSIDE,
    reset::Resets,
    sockets::{self, Sockets},
};
use allow::Lists;
use choice::Choice;
use holds::Holds;
use proof::Proofs;
use replay::Replays;
use served::Served;
use sweep::Sweep;
use totals::Totals;
use verdicts::Rechecks;

pub use caretaker::Caretaker;
pub use gate::Intake;
pub use lease::Lease;
pub use names::{NameScope, Names};
pub use open::{OpenOptions, Predecessor};
pub use proof::Proof;
pub use sweep::Swept;
pub use verdicts::{GatedFlow, Verdicts};

/// The eBPF plane.
pub struct EbpfPlane {
    pins: PathBuf,
    object: Ebpf,
    maps: Maps,
    sockets: Sockets,
    node_config: NodeConfig,
    written: Written,
    served: BTreeMap<Frontend, Served>,
    /// The specifications of the served frontends, as they were given.
    specs: Frontends,
    lists: Lists,
    /// The number of frontends at each published port, by its place in the map `published`.
    ports: BTreeMap<(u32, u64), usize>,
    /// The words of the map `shared_ports` that are not 0, or `None` until the first lease.
    shared_ports: Option<BTreeMap<u32, u64>>,
    /// The index of each network in the kernel's array, by VNI.
    places: BTreeMap<u32, u32>,
    /// The address ranges in the kernel's trie, each with the VNI of its network.
    ranges: BTreeSet<(u32, Ipv4Network)>,
    /// The free indexes in the kernel's arrays.
    free_frontends: Free,
    free_backends: Free,
    /// Separate handles to the maps of flows, for reading in slices.
    table: FlowTable,
    sweep: Sweep,
    rechecks: Rechecks,
    /// The bans in the map, or `None` if that is not known.
    bans: Option<Arc<BanList>>,
    /// The names in the map, or `None` if they are not known.
    names: Option<Arc<Names>>,
    /// The part of [`NodeConfig::onward_ports`] that is in the maps.
    onward_ports: BTreeSet<(Protocol, u16)>,
    /// Choices that no frontend refers to any more, by frontend, with their generations. A program may still be using
    /// one, so the next sweep removes them.
    outdated: BTreeMap<u32, Vec<(u32, Choice)>>,
    totals: Totals,
    holds: Holds,
    replays: Replays,
    resets: Resets,
    proofs: Proofs,
    predecessor: Predecessor,
    /// The pins of programs that someone had detached, since [`EbpfPlane::take_detached`] was last called.
    detached: Vec<PathBuf>,
}

/// What the kernel has of the parts of the configuration that grow with the node's tasks. `None` means that it has to
/// be read.
#[derive(Default)]
struct Written {
    attached: links::Attached,
    links: Option<BTreeMap<u32, u32>>,
    tasks: Option<BTreeMap<Address, Task>>,
    name_clients: Option<BTreeMap<[u8; 4], NameClient>>,
}

/// The backends whose places may have changed with the configuration.
#[derive(Debug)]
enum Moved {
    All,
    /// The tasks of this node that have these addresses.
    Local(BTreeSet<Address>),
}

/// The place of a backend. Network 0 means that it is out of reach.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct BackendLocation {
    /// The task's node, host order; 0 is this one.
    node: u32,
    /// The network's index in the kernel's array.
    network: u32,
    ifindex: u32,
    macs: [u8; 12],
}

impl BackendLocation {
    fn of(value: &BackendValue) -> Self {
        Self { node: value.node, network: value.network, ifindex: value.ifindex, macs: value.macs }
    }
}

impl EbpfPlane {
    /// Configures the plane. Writes the configuration into the maps, attaches the programs to the given links and to no
    /// others, and repairs links that someone detached. Call this before the first plan is applied, and now and
    /// then.
    ///
    /// # Errors
    /// All errors that occurred. Everything else is done.
    pub fn configure(&mut self, node_config: &NodeConfig) -> Result<(), Vec<EbpfError>> {
        self.written = Written::default();
        self.node_config = node_config.clone();
        self.drop_vanished_links();
        self.apply_node_config()
    }

    /// Does the same as [`Self::configure`], but trusts that the programs are still on their links, and that no other
    /// program has changed the tasks' entries. So its system calls do not grow with the node's tasks. Call this at each
    /// change.
    ///
    /// # Errors
    /// All errors that occurred. Everything else is done.
    pub fn follow(&mut self, node_config: &NodeConfig) -> Result<(), Vec<EbpfError>> {
        self.written.attached.forget_replaced(&node_config.indexes);
        self.node_config = node_config.clone();
        self.apply_node_config()
    }

    fn apply_node_config(&mut self) -> Result<(), Vec<EbpfError>> {
        // The link of a task that ends disappears before the configuration says so, at any moment. So does the WireGuard link.
        // An error would cost the node's other tasks the fast path.
        loop {
            let result = self.follow_node_config();
            if result.is_ok() || !self.drop_vanished_links() {
                return result;
            }
        }
    }

    /// Returns true if the configuration had links that are gone.
    fn drop_vanished_links(&mut self) -> bool {
        let before = self.node_config.tasks.len();
        self.node_config.tasks.retain(|_, task| !crate::netdev::is_gone(&task.link));
        let wireguard =
            self.node_config.wireguard.take_if(|(link, _)| crate::netdev::is_gone(link));
        self.node_config.tasks.len() < before || wireguard.is_some()
    }

    fn follow_node_config(&mut self) -> Result<(), Vec<EbpfError>> {
        let mut errors = Vec::new();
        let moved = self.write_node_config().unwrap_or_else(|error| {
            errors.push(error);
            Moved::All
        });
        errors.extend(self.place_again(&moved).into_iter().map(EbpfError::Failed));
        errors.extend(self.settle_links());
        self.settle_sockets();
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Attaches the programs to the configured links, and to no others. Returns the errors.
    fn settle_links(&mut self) -> Vec<EbpfError> {
        let node_config = &self.node_config;
        let tasks = node_config.tasks.values().map(|task| task.link.clone());
        let overlay = node_config.networks.values().map(|network| network.link.clone());
        let gate = node_config.gate.iter().map(|gate| gate.far_end.clone());
        // The program on the way out costs all traffic something, and only published UDP ports need it.
        let has_udp = self.served.keys().any(sockets::needs_udp_hooks);
        let forwards = |link: &&String| node_config.cards.get(*link).is_some_and(Card::forwards);
        let exits = node_config.uplinks.iter().filter(|link| has_udp && forwards(link));
        let wanted = BTreeMap::from([
            (FROM_OUTSIDE, node_config.outside.iter().cloned().chain(gate).collect()),
            (TO_OUTSIDE, exits.cloned().collect()),
            (
                FROM_MESH,
                overlay.chain(node_config.wireguard.clone().map(|(link, _)| link)).collect(),
            ),
            (FROM_TASK, tasks.collect()),
        ]);
        let attached = &mut self.written.attached;
        links::follow(
            &mut self.object,
            links::has_tcx(),
            &self.pins,
            &wanted,
            attached,
            &mut self.detached,
        )
    }

    /// Writes the frontends again whose backends may have moved. Returns the errors.
    fn place_again(&mut self, moved: &Moved) -> Vec<OpError> {
        let specs = self.served.values().map(|served| &served.spec);
        let specs: Vec<_> = match moved {
            Moved::All => specs.cloned().collect(),
            Moved::Local(addresses) if addresses.is_empty() => Vec::new(),
            Moved::Local(addresses) => {
                let has_moved =
                    |backend: &Backend| backend.local && addresses.contains(&address(backend.ip));
                specs.filter(|spec| spec.backends.iter().any(has_moved)).cloned().collect()
            }
        };
        specs.iter().filter_map(|spec| self.upsert(spec).err()).collect()
    }

    /// Configures and attaches the programs on sockets. If this fails, the relay serves the node's own processes, and
    /// [`Self::check_sockets`] returns the reason. Everything else works.
    fn settle_sockets(&mut self) {
        self.sockets.settle(
            &self.node_config,
            &sources(&self.served, &self.node_config, &self.places),
            self.served.keys().any(sockets::needs_udp_hooks),
            &self.pins,
            self.predecessor.pins(),
            &mut self.detached,
        );
    }

    /// Checks that processes of the node itself reach tasks without the relay, as of the last [`Self::configure`].
    ///
    /// # Errors
    /// The reason why they do not, in the words of a user. Everything else works as usual.
    pub fn check_sockets(&self) -> Result<(), Unavailable> {
        let lost = self.sockets.lost();
        lost.map_or(Ok(()), |why| Err(Unavailable(why.to_owned())))
    }

    /// Returns the pins of programs that someone had detached, since the last call. [`Self::configure`] has attached
    /// these programs again.
    pub fn take_detached(&mut self) -> Vec<PathBuf> {
        std::mem::take(&mut self.detached)
    }

    #[cfg(test)]
    pub(crate) fn maps(&mut self) -> &mut Maps {
        &mut self.maps
    }

    /// Returns all counters, with their values since the maps were created.
    ///
    /// # Errors
    /// The kernel's array cannot be read.
    pub fn counters(&self) -> Result<Vec<(Counter, u64)>, OpError> {
        self.counters_that(|_| true)
    }

    /// Returns the nodes whose tasks have left a client without an answer since the last call. If the map cannot be read, a
    /// later call has them.
    pub fn take_suspects(&mut self) -> Vec<portolan_model::NodeId> {
        let all =
            crate::maps::read(&self.maps.suspects, "the unreachable backends").unwrap_or_default();
        let nodes = all.iter().filter_map(|(node, backend)| {
            let _ = self.maps.suspects.remove(node);
            Some(portolan_model::NodeId::from_bytes(
                self.maps.backend_labels.get(backend, 0).ok()?.node,
            ))
        });
        nodes.collect()
    }

    fn counters_that(
        &self,
        wanted: impl Fn(&Counter) -> bool,
    ) -> Result<Vec<(Counter, u64)>, OpError> {
        let wanted = (0..).zip(COUNTERS).filter(|(_, counter)| wanted(counter));
        let read = wanted.map(|(at, counter)| {
            let values = self.maps.counters.get(&at, 0).doing("read the counters")?;
            Ok((*counter, values.iter().sum()))
        });
        read.collect()
    }

    /// Returns the maps of the flow table: name, number of entries at the last sweep, and size.
    pub fn flow_table(&self) -> Vec<(&'static str, usize, u32)> {
        let entries = MAPS.into_iter().zip(self.sweep.entries);
        entries.zip(self.table.sizes).map(|((map, entries), size)| (map, entries, size)).collect()
    }
}

impl DataPlane for EbpfPlane {
    fn kind(&self) -> PlaneKind {
        PlaneKind::Ebpf
    }

    fn dump(&self) -> Result<Frontends, OpError> {
        Ok(self.specs.clone())
    }

    fn apply(&mut self, plan: &Plan) -> Vec<Failure> {
        let adds_first_udp_port = plan.ops.iter().any(|op| sockets::needs_udp_hooks(op.frontend()))
            && !self.served.keys().any(sockets::needs_udp_hooks);
        let mut failures = Vec::new();
        for op in &plan.ops {
            let done = match op {
                Op::Upsert(spec) => self.upsert(spec),
                Op::Remove(frontend) => self.remove(frontend),
            };
            failures
                .extend(done.err().map(|error| Failure { frontend: op.frontend().clone(), error }));
        }
        if adds_first_udp_port && self.node_config.cards.values().any(Card::forwards) {
            // The next call of `configure` reports the errors.
            drop(self.settle_links());
        }
        failures
    }

    fn left_to_relay(&self, frontend: &Frontend) -> Option<String> {
        let served = self.served.get(frontend)?;
        served.choice.slots.is_empty().then(|| {
            let active = served.spec.backends.iter().filter(|backend| choice::takes_flows(backend));
            let mut lost = active.filter(|backend| self.place(frontend, backend).is_none());
            lost.next().map_or_else(
                || "no available tasks".to_owned(),
                |backend| format!("the fast path cannot reach {}", backend.name),
            )
        })
    }

    fn beyond_reach(&self, frontend: &Frontend) -> Vec<TaskId> {
        self.served.get(frontend).map(|served| served.beyond_reach.clone()).unwrap_or_default()
    }

    fn own_addresses(&self) -> BTreeSet<IpAddr> {
        self.node_config.own.clone()
    }

    fn leave_udp_flows(&mut self, flows: &[[std::net::SocketAddr; 2]]) {
        self.note_foreign(flows);
    }

    fn stats_of(&self, is_wanted: &dyn Fn(&FrontendSpec) -> bool) -> PlaneStats {
        self.read_stats(is_wanted)
    }

    fn flows(&self, limit: usize) -> Vec<FlowView> {
        self.live_flows(limit)
    }
}

/// Returns the addresses from which the node connects to tasks, by the index of the tasks' network.
fn sources<'a>(
    served: &'a BTreeMap<Frontend, Served>,
    node_config: &NodeConfig,
    places: &BTreeMap<u32, u32>,
) -> BTreeMap<u32, &'a [Ipv4Addr]> {
    let sources = served.values().filter_map(|served| served.spec.sources.as_ref());
    let places = sources.filter_map(|sources| {
        let (_, network) = node_config.network_of(sources.within.network())?;
        Some((*places.get(&network.vni)?, &sources.addresses[..]))
    });
    places.collect()
}

/// Returns the address of a frontend in the programs' maps, or `None` for an IPv6 VIP.
fn key_address(frontend: &Frontend) -> Option<Address> {
    match frontend.address {
        FrontendAddress::Node => Some(Address::default()),
        FrontendAddress::Ip(ip) | FrontendAddress::Vip(_, ip @ IpAddr::V4(_)) => Some(address(ip)),
        FrontendAddress::Vip(..) => None,
    }
}

/// An allocator of numbers that gives the smallest free one.
#[derive(Debug, Default)]
struct Free {
    taken: BTreeSet<u32>,
    /// All numbers below this one are taken.
    from: u32,
}

impl Free {
    fn take(&mut self, limit: u32) -> Option<u32> {
        let number = (self.from..limit).find(|number| !self.taken.contains(number))?;
        self.taken.insert(number);
        self.from = number + 1;
        Some(number)
    }

    fn mark(&mut self, number: u32) {
        self.taken.insert(number);
    }

    fn release(&mut self, number: u32) {
        self.taken.remove(&number);
        self.from = self.from.min(number);
    }
}
