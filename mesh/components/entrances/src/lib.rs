//! The entrances of this node, and the restrictions at each of them.
//!
//! An *entrance* is a way by which a client reaches a container: an IP version, a protocol, an address and a port, with what
//! carries it. `list.rs` derives all of them from the planes and the engine. `verdict.rs` says if a restriction holds at one.
//! The rules (`filter.rs`, `ban_scope.rs`), the problems and `explain` (`report.rs`) all read that list.
//!
//! `knowledge.rs` decides what stays closed at Docker's ports, and this file gathers its input. The component `clients` writes
//! the bans' tables from that decision, and `boot` stores it. The planes apply restrictions to their own flows.

mod allow_table;
mod ban_scope;
mod bridges;
mod containers;
mod early_flows;
mod filter;
mod handshakes;
mod interim;
mod knowledge;
mod linger;
mod list;
mod local_services;
mod owner;
mod reassignment;
mod report;
mod status;
mod stored;
mod tables;
#[cfg(test)]
mod tests;
mod verdict;

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use allow_lists::NamedLists;
use base::{
    Inputs, Tasks,
    cache::{self, Stored},
    publish,
};
use forwarding::{
    Forwarding,
    overlay::OverlayStatus,
    planes::{PlaneHandle, PlanesStatus},
};
use portolan_docker::{EngineLink, EngineView};
use portolan_model::Snapshot;
use portolan_netfilter::{RELAY_TABLE, Table};
use portolan_overlay::{ForeignBridge, LinkTable};
use portolan_plane::{AllowLists, EnginePorts};
use sandboxes::{Inventory, Sandboxes};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep},
};

use containers::ContainerPorts;
use early_flows::EarlyFlows;
use filter::Rules;
use handshakes::Handshakes;
use interim::Interim;
use knowledge::{Containers, Decision, Found, Knowledge, Observed};
use list::Entrance;
use tables::{Filter, FilterState};

pub use allow_table::{AllowTable, TABLE};
pub use ban_scope::BAN_SETS;
pub use knowledge::{InheritedBans, LedgerState};
pub use report::Report;
pub use status::Status;
pub use stored::StoredFilter;
pub use tables::{BANS_TABLE, Closed};
pub use verdict::BanStatus;

/// The name of the component's tasks.
pub const TASK: &str = "the entrances";
/// The file in the state directory with the ports that the engine publishes.
const FILE: &str = "ports.json";
/// The interval at which a failed write is retried, and a failed restoration is reported.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the agent looks for new ports while a long list loads.
const INTERIM_INTERVAL: Duration = Duration::from_millis(50);

/// The handle to this component.
#[derive(Debug, Clone)]
pub struct Entrances {
    /// The latest state. It is `None` until the planes have started, and the engine has answered or failed to.
    pub status: watch::Receiver<Option<Arc<Status>>>,
    /// The latest decision. While it is `None`, the tables in the kernel and their stored copy must stay as they are.
    pub closed: watch::Receiver<Option<Arc<Closed>>>,
    /// The tables that the last agent needed, and that were missing from the kernel when this one started.
    pub missing_tables: Vec<String>,
}

impl Entrances {
    /// Reads what the last agent left, and adds the component's tasks. `boot` changes when the machine boots.
    pub fn new(
        inputs: &Inputs,
        sandboxes: &Sandboxes,
        forwarding: &Forwarding,
        named_lists: &NamedLists,
        boot: Option<u32>,
        tasks: &mut Tasks,
    ) -> Self {
        let state_dir = &inputs.config.state_dir;
        let found = block_in_place(|| find(state_dir, boot));
        let knowledge = Knowledge::new(&found);
        let (file, writer) = cache::writer(vec![state_dir.join(FILE)], knowledge.ports.clone());
        let mut follower = Follower {
            inputs: inputs.clone(),
            inventory: sandboxes.inventory.clone(),
            planes: forwarding.plane.status(),
            plane: forwarding.plane.clone(),
            overlay: forwarding.overlay.status(),
            engine: inputs.docker.clone(),
            lists: named_lists.lists(),
            named_lists: named_lists.clone(),
            engine_ports: EnginePorts::default(),
            link_table: forwarding.overlay.link_table(),
            bridges: None,
            first_ephemeral: first_ephemeral_port(),
            early_flows: block_in_place(|| EarlyFlows::new(found.ports.value())),
            knowledge,
            interim: Interim::new(),
            file,
            status: watch::Sender::new(None),
            closed: watch::Sender::new(None),
            listeners: watch::Sender::default(),
        };
        let entrances = Self {
            status: follower.status.subscribe(),
            closed: follower.closed.subscribe(),
            missing_tables: found.missing_tables(),
        };

        // After a boot, the planes must not bind a port before the engine has started its container.
        follower.leave_engine_ports();
        tasks.add_endless(TASK, writer);
        let listeners = follower.listeners.subscribe();
        let plane = forwarding.plane.clone();
        tasks.add_endless(TASK, Handshakes::run(listeners, named_lists.lists(), plane));
        tasks.add_endless(TASK, follower.run(Filter::new()));
        entrances
    }
}

/// Removes the component's tables and file. Call this after [`TASK`] has ended.
pub fn clean(state_dir: &Path) -> Result<(), String> {
    let tables = Table::new(&[TABLE, interim::TABLE, early_flows::TABLE, RELAY_TABLE]).remove();
    tables.map_err(|error| error.to_string()).and(cache::remove(&state_dir.join(FILE)))
}

fn find(state_dir: &Path, boot: Option<u32>) -> Found {
    let kernel = tables::read_kernel().inspect_err(|error| {
        tracing::warn!(%error, "cannot read the previous agent's restrictions on Docker's ports; leaving them unchanged for now");
    });
    let ports = Stored::read(&state_dir.join(FILE));
    if let Stored::Damaged(reason) = &ports {
        tracing::warn!("{reason}");
    }
    Found { kernel: kernel.ok(), filter: StoredFilter::read(state_dir), ports, boot }
}

/// Returns the lowest port that Docker assigns by itself. If that is unknown, it may be any.
fn first_ephemeral_port() -> u16 {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    range.split_whitespace().next().and_then(|first| first.parse().ok()).unwrap_or(1)
}

/// The task that keeps the list and the packet filter up to date.
struct Follower {
    inputs: Inputs,
    inventory: watch::Receiver<Inventory>,
    planes: watch::Receiver<Option<PlanesStatus>>,
    plane: PlaneHandle,
    /// Changes when the node's interfaces do.
    overlay: watch::Receiver<OverlayStatus>,
    link_table: LinkTable,
    engine: Option<watch::Receiver<EngineView>>,
    lists: watch::Receiver<AllowLists>,
    named_lists: NamedLists,
    /// The ports that the planes were last told to leave to the engine.
    engine_ports: EnginePorts,
    /// `None` if they have to be read again.
    bridges: Option<Vec<ForeignBridge>>,
    first_ephemeral: u16,
    knowledge: Knowledge,
    interim: Interim,
    early_flows: EarlyFlows,
    file: watch::Sender<ContainerPorts>,
    status: watch::Sender<Option<Arc<Status>>>,
    closed: watch::Sender<Option<Arc<Closed>>>,
    /// The ports for [`Handshakes`].
    listeners: watch::Sender<Vec<Entrance>>,
}

/// A decision, with the inputs that the status needs too.
struct Look {
    snapshot: Arc<Snapshot>,
    inventory: Inventory,
    have_planes_started: bool,
    decision: Decision,
}

impl Follower {
    async fn run(mut self, mut filter: Filter) {
        loop {
            let begun = Instant::now();
            let is_current = block_in_place(|| self.update(&mut filter));
            // The list of a large cluster is derived once for many changes.
            sleep(begun.elapsed().min(Duration::from_millis(100))).await;
            if is_current && self.wait_for_change(&filter).await.is_err() {
                return;
            }
        }
    }

    /// Decides, writes the packet filter and publishes the result. Returns false if there is a later decision by then.
    fn update(&mut self, filter: &mut Filter) -> bool {
        let Look { snapshot, inventory, have_planes_started, decision } = self.look();
        let Decision { entrances, rules, has_inherited, containers, closed } = decision;
        let lists = self.lists.borrow_and_update().clone();
        let mut is_current = true;
        if let Some(closed) = closed {
            let before = self.status.borrow().clone().unwrap_or_default();
            let is_switch = list::switches_lists(&before.list, &entrances);
            let wanted = AllowTable::new(closed.allow, &lists);
            if filter.may_be_slow(&wanted) {
                is_current = self.cover_during(&rules, || filter.apply(wanted, is_switch));
            } else {
                filter.apply(wanted, is_switch);
            }
            let result = match &filter.state {
                FilterState::Failed(reason) => Err(reason.clone()),
                FilterState::Current | FilterState::Inherited => Ok(()),
            };
            if result.is_ok() {
                self.interim.follow((!has_inherited).then_some(rules), is_current);
            }
            if result.is_ok()
                && is_current
                && have_planes_started
                && containers == Containers::Listed
            {
                self.cut_off_early_flows(&lists);
            }
            self.named_lists.confirm_filter(lists, result);
        }
        publish(&self.file, self.knowledge.ports.clone());

        let awaits_engine = !inventory.is_complete
            && self.is_engine_expected()
            && self.knowledge.ports.is_empty()
            && containers != Containers::Lost
            && self.status.borrow().is_none();
        if have_planes_started && !awaits_engine {
            let status = Status {
                list: entrances,
                on_host_network: containers::on_host_network(&inventory, &snapshot),
                unknown_ports: self.knowledge.ports.unknown(),
                bridge_subnets: containers::bridge_subnets(&inventory),
                filter: filter.state.clone(),
                containers,
                is_pending: false,
            };
            publish(&self.status, Some(Arc::new(status)));
        }
        is_current
    }

    /// Runs `write` on another thread, and restricts the ports that `loading` lacks. Returns false if the inputs
    /// changed meanwhile.
    fn cover_during(&mut self, loading: &Rules, write: impl FnOnce() + Send) -> bool {
        let (is_writing, has_ended) = mpsc::channel::<()>();
        let (mut later, mut is_covered) = (None, false);
        thread::scope(|scope| {
            scope.spawn(|| {
                write();
                drop(is_writing);
            });
            while has_ended.recv_timeout(INTERIM_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let changes = [
                    self.inventory.has_changed(),
                    self.planes.has_changed(),
                    self.inputs.snapshots.has_changed(),
                ];
                if changes.into_iter().flatten().any(|has_changed| has_changed) {
                    (later, is_covered) = (Some(self.look().decision.rules), false);
                }
                if !is_covered {
                    let lists = self.lists.borrow().clone();
                    self.interim.cover(later.as_ref().unwrap_or(loading), loading, &lists);
                    is_covered = true;
                }
            }
        });
        later.is_none()
    }

    /// Reads the latest inputs, and tells the planes and the writers of other tables what follows from them.
    fn look(&mut self) -> Look {
        let snapshot = Arc::clone(&self.inputs.snapshots.borrow_and_update());
        let (inventory, has_new_inventory) = {
            let inventory = self.inventory.borrow_and_update();
            (inventory.clone(), inventory.has_changed())
        };
        let has_new_interfaces = self.overlay.borrow_and_update().has_changed();
        if has_new_inventory || has_new_interfaces || self.bridges.is_none() {
            // The overlay reports it if the kernel does not list its interfaces.
            self.bridges = self.link_table.foreign_bridges(self.inputs.config.advertise).ok();
        }
        let known =
            self.engine.as_mut().and_then(|engine| engine.borrow_and_update().known.clone());
        let present = known.map(|state| state.wanted.local_services.clone()).unwrap_or_default();
        let now = Instant::now();
        self.knowledge.ports.local_services.update(&present, inventory.is_definitive(), now);

        let is_engine_absent = self
            .engine
            .as_ref()
            .is_some_and(|engine| matches!(engine.borrow().link, EngineLink::Absent(_)));
        let (decision, have_planes_started) = {
            // The planes' thread waits while this is borrowed, so `nft` runs afterwards.
            let planes = self.planes.borrow_and_update();
            let seen = Observed {
                snapshot: &snapshot,
                inventory: &inventory,
                is_engine_absent,
                planes: planes.as_ref(),
                bridges: self.bridges.as_deref(),
                resolver: self.inputs.config.dns_address,
                first_ephemeral: self.first_ephemeral,
                now,
            };
            (self.knowledge.decide(&seen), planes.is_some())
        };
        self.leave_engine_ports();
        if let Some(closed) = &decision.closed {
            publish(&self.closed, Some(Arc::new(closed.clone())));
        }
        publish(&self.listeners, handshakes::restricted_listeners(&decision.entrances));
        Look { snapshot, inventory, have_planes_started, decision }
    }

    fn cut_off_early_flows(&mut self, lists: &AllowLists) {
        let node = {
            let overlay = self.overlay.borrow();
            overlay.node_network.as_ref().or(overlay.partial_network.as_ref()).cloned()
        };
        if let Some(node) = node {
            self.early_flows.cut_off(&self.knowledge.ports, lists, &node);
        }
    }

    fn leave_engine_ports(&mut self) {
        let ports = self.knowledge.ports.engine_ports();
        if ports != self.engine_ports {
            self.plane.set_engine_ports(ports.clone());
            self.engine_ports = ports;
        }
    }

    /// Returns true if the engine is about to list its containers.
    fn is_engine_expected(&self) -> bool {
        let link = self.inputs.docker.as_ref().map(|engine| engine.borrow().link.clone());
        matches!(link, Some(EngineLink::Connecting | EngineLink::Up))
    }

    async fn wait_for_change(&mut self, filter: &Filter) -> Result<(), watch::error::RecvError> {
        loop {
            let is_starting = self.status.borrow().is_none() || self.bridges.is_none();
            let has_timers = is_starting || filter.is_active() || self.knowledge.ports.has_ended();
            tokio::select! {
                changed = self.inputs.snapshots.changed() => return changed,
                changed = self.inventory.changed() => {
                    self.bridges = None;
                    return changed;
                }
                Ok(()) = self.overlay.changed() => {
                    self.bridges = None;
                    return Ok(());
                }
                changed = self.planes.changed() => return changed,
                changed = self.lists.changed() => return changed,
                Some(()) = async { self.engine.as_mut()?.changed().await.ok() } => return Ok(()),
                () = sleep(CHECK_INTERVAL), if has_timers => {}
            }
            if is_starting || filter.needs_update() || self.knowledge.ports.has_ended() {
                return Ok(());
            }
        }
    }
}
