//! The real decisions, on a world that is small enough to explore. Values are interned and results are cached, so a state is
//! a few numbers.

use std::{
    collections::{BTreeSet, HashMap},
    fmt::Debug,
    sync::Arc,
};

use portolan_model::{PortBinding, Protocol, PublishedPort, Service, ServiceView};
use portolan_plane::AllowLists;

use crate::{allow_table::AllowTable, knowledge::*, linger::LINGER_PERIOD, tables::BANS_TABLE};

/// A set of containers, or of ways by which a forbidden client could get in.
pub(super) type Bits = u8;

/// The containers. The first has an allow list and a port that Docker assigns anew at each boot, the second a named list and
/// a fixed port, and the third no restrictions. Their bits also stand for a stranger's way to the first two, and for a banned
/// client's way to the proxy of the third.
pub(super) const ASSIGNED: Bits = 1;
pub(super) const GUARDED: Bits = 2;
pub(super) const PLAIN: Bits = 4;
/// A stranger's way to the port of a Swarm's service, and a banned client's way through NAT to the bridge.
pub(super) const MESH: Bits = 8;
pub(super) const NAT: Bits = 16;
pub(super) const OF_BANS: Bits = PLAIN | NAT;

const BRIDGE: &str = "podman0";
const LIST: &str = "office";

/// An interned value without its revision.
pub(super) type Id = u16;
pub(super) type Revision = u8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum File<T> {
    Missing,
    Damaged,
    Intact(T),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Filter {
    pub allow: (Id, Revision),
    pub bans: Id,
    pub has_bans: bool,
    pub is_of_earlier_boot: bool,
}

/// The kernel's tables and the agent's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Machine {
    pub allow: (Id, Revision),
    pub bans: Id,
    pub ports: File<(Id, Revision)>,
    pub filter: File<Filter>,
}

/// The containers that the engine runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Engine {
    /// False from a boot until the engine has created its bridge and started its containers.
    pub is_up: bool,
    pub containers: Bits,
    pub has_other_port: bool,
    /// True while the kernel does not list the bridges.
    pub hides_bridges: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Cluster {
    /// The planes have not started.
    Unheard,
    /// The Swarm's service has not arrived.
    Partial,
    Synced,
}

/// The engine's last answer, and whether it is complete and current.
pub(super) type Answer = Option<(Engine, bool)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Memory {
    pub knowledge: Id,
    pub revision: Revision,
    pub inherited_revision: Revision,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Output {
    pub ports: (Id, Revision),
    pub allow: (Id, Revision),
    pub at_boot: (Id, Revision),
    pub bans: Id,
    /// True if the tables must not be touched. Those above are then empty.
    pub is_frozen: bool,
}

/// The table that does not exist.
pub(super) const NO_TABLE: Id = 0;

pub(super) struct Agents {
    now: Instant,
    /// The cluster's records without and with the Swarm's service.
    snapshots: [Snapshot; 2],
    tables: Interner<Vec<Chain>>,
    ports: Interner<ContainerPorts>,
    knowledge: Interner<Knowledge>,
    starts: HashMap<(Machine, bool), (Memory, bool)>,
    decisions: HashMap<(Memory, Engine, Answer, Cluster), (Memory, Output)>,
    waits: HashMap<(Memory, Engine, Answer, Cluster), Memory>,
    settled: HashMap<(Id, Engine), bool>,
    closed: HashMap<(Id, bool), Bits>,
    booted: HashMap<Id, Id>,
}

struct Interner<T> {
    values: Vec<T>,
    ids: HashMap<String, Id>,
}

impl<T: Debug + Clone> Interner<T> {
    fn new() -> Self {
        Self { values: Vec::new(), ids: HashMap::new() }
    }

    fn id(&mut self, value: T) -> Id {
        *self.ids.entry(format!("{value:?}")).or_insert_with(|| {
            self.values.push(value);
            Id::try_from(self.values.len() - 1).unwrap()
        })
    }

    fn get(&self, id: Id) -> T {
        self.values[usize::from(id)].clone()
    }
}

impl Agents {
    pub(super) fn new() -> Self {
        let partial = Snapshot::clone(&portolan_fixtures::context().snapshot);
        let service = Service {
            allow: vec!["192.0.2.0/24".parse().unwrap()],
            docker_ports: vec![PublishedPort::new(5432, 5432, Protocol::Tcp)],
            spec_version: Service::FIRST_OF_SWARM,
            ..Service::new("db".parse().unwrap())
        };
        let mut synced = partial.clone();
        let id = service.id.clone();
        synced.services.insert(id, ServiceView::unserved(Arc::new(service), BTreeSet::new()));

        let mut tables = Interner::new();
        assert_eq!(tables.id(Vec::new()), NO_TABLE);
        Self {
            now: Instant::now(),
            snapshots: [partial, synced],
            tables,
            ports: Interner::new(),
            knowledge: Interner::new(),
            starts: HashMap::new(),
            decisions: HashMap::new(),
            waits: HashMap::new(),
            settled: HashMap::new(),
            closed: HashMap::new(),
            booted: HashMap::new(),
        }
    }

    /// Starts an agent, which may be unable to read the tables. Also returns whether it reports a gap.
    pub(super) fn start(&mut self, machine: Machine, can_read: bool) -> (Memory, bool) {
        if let Some(known) = self.starts.get(&(machine, can_read)) {
            return *known;
        }
        let tables =
            [(TABLE, self.table(machine.allow)), (BANS_TABLE, self.tables.get(machine.bans))];
        let found = Found {
            kernel: can_read
                .then(|| tables.into_iter().filter(|(_, chains)| !chains.is_empty()).collect()),
            ports: stored(machine.ports, |(id, revision)| {
                let mut ports = self.ports.get(id);
                ports.revision = revision.into();
                ports
            }),
            filter: stored(machine.filter, |filter| {
                let closed = Closed {
                    allow_at_boot: self.table(filter.allow),
                    bans: self.tables.get(filter.bans),
                    ..Closed::default()
                };
                let tables = Vec::from_iter(filter.has_bans.then(|| BANS_TABLE.to_owned()));
                StoredFilter::new(&closed, tables, Some(filter.is_of_earlier_boot.into()))
            }),
            boot: Some(0),
        };
        let knowledge = Knowledge::new(&found);
        // `FilterState::Inherited` reports the tables that cannot be read.
        let reports = !can_read
            || !found.missing_tables().is_empty()
            || knowledge.containers == Containers::Lost;
        let started = (self.remember(knowledge), reports);
        self.starts.insert((machine, can_read), started);
        started
    }

    pub(super) fn decide(
        &mut self,
        memory: Memory,
        engine: Engine,
        answer: Answer,
        cluster: Cluster,
    ) -> (Memory, Output) {
        let key = (memory, engine, answer, cluster);
        if let Some(known) = self.decisions.get(&key) {
            return *known;
        }
        let mut knowledge = self.recall(memory);
        let closed = self.show(&mut knowledge, (engine, answer, cluster), self.now);
        let is_frozen = closed.is_none();
        let closed = closed.unwrap_or_default();

        let file = serde_json::to_string(&knowledge.ports).unwrap();
        let mut ports: ContainerPorts = serde_json::from_str(&file).unwrap();
        ports.revision = 0;
        let memory = self.remember(knowledge);
        let output = Output {
            ports: (self.ports.id(ports), memory.revision),
            allow: self.table_id(closed.allow),
            at_boot: self.table_id(closed.allow_at_boot),
            bans: self.tables.id(closed.bans),
            is_frozen,
        };
        self.decisions.insert(key, (memory, output));
        (memory, output)
    }

    /// Lets the timers for ended containers and bridges expire.
    pub(super) fn wait(
        &mut self,
        memory: Memory,
        engine: Engine,
        answer: Answer,
        cluster: Cluster,
    ) -> Memory {
        let key = (memory, engine, answer, cluster);
        if let Some(known) = self.waits.get(&key) {
            return *known;
        }
        let mut knowledge = self.recall(memory);
        for now in [self.now, self.now + LINGER_PERIOD] {
            self.show(&mut knowledge, (engine, answer, cluster), now);
        }
        let memory = self.remember(knowledge);
        self.waits.insert(key, memory);
        memory
    }

    /// Returns true if an agent that learns everything ends up with the tables of a fresh start.
    pub(super) fn settles(&mut self, memory: Memory, engine: Engine) -> bool {
        let key = (memory.knowledge, engine);
        if let Some(known) = self.settled.get(&key) {
            return *known;
        }
        let nothing = Found {
            kernel: Some(KernelTables::new()),
            filter: Stored::Missing,
            ports: Stored::Missing,
            boot: Some(0),
        };
        let agents = [self.knowledge.get(memory.knowledge), Knowledge::new(&nothing)];
        let [own, fresh] = agents.map(|mut knowledge| {
            let all = (engine, Some((engine, true)), Cluster::Synced);
            self.show(&mut knowledge, all, self.now);
            let mut closed = self.show(&mut knowledge, all, self.now + LINGER_PERIOD).unwrap();
            take_revision(&mut closed.allow);
            take_revision(&mut closed.allow_at_boot);
            (closed, knowledge.containers, knowledge.ports.is_lost)
        });
        self.settled.insert(key, own == fresh);
        own == fresh
    }

    /// Returns `ports.json` as it looks after a boot. The current boot always has the number 0.
    pub(super) fn after_boot(&mut self, file: Id) -> Id {
        *self.booted.entry(file).or_insert_with(|| {
            let mut ports = self.ports.get(file);
            ports.listed_in_boot = ports.listed_in_boot.map(|_| 1);
            self.ports.id(ports)
        })
    }

    /// Returns the ways that a table closes.
    pub(super) fn closes(&mut self, table: Id, engine: Engine) -> Bits {
        *self.closed.entry((table, engine.has_other_port)).or_insert_with(|| {
            let chains = self.tables.get(table);
            // `nft` refuses the whole table if a rule names a set that it lacks.
            let sets = AllowTable::new(chains.clone(), &AllowLists::default()).definition();
            let sets = sets.map(|table| table.sets).unwrap_or_default();
            let has_list = sets.iter().any(|set| set.name.ends_with(LIST));
            let has = |chain: &str, word: &str, verdict: &str| {
                let mut rules =
                    chains.iter().filter(|it| it.name == chain).flat_map(|it| &it.rules);
                rules.any(|rule| rule.contains(word) && rule.ends_with(verdict))
            };
            let port = |container| ports(container, engine).0.to_string();
            let ways = [
                (ASSIGNED, has("lists", &port(ASSIGNED), "drop")),
                (ASSIGNED, has("reassigned_ports", "dport 81 ", "drop")),
                (
                    GUARDED,
                    has("lists", &port(GUARDED), "drop") && has("lists", LIST, "drop") && has_list,
                ),
                (MESH, has("lists", "5432", "drop")),
                (PLAIN, has("proxied", &port(PLAIN), "refuse") && has("input", "@", "proxied")),
                (NAT, has("forward", BRIDGE, "published") && has("published", "dnat", "refuse")),
            ];
            ways.iter().filter(|(_, is_closed)| *is_closed).fold(0, |all, (way, _)| all | way)
        })
    }

    fn show(
        &self,
        knowledge: &mut Knowledge,
        (engine, answer, cluster): (Engine, Answer, Cluster),
        now: Instant,
    ) -> Option<Closed> {
        let listed = answer.iter().flat_map(|(listed, _)| {
            let all = [ASSIGNED, GUARDED, PLAIN].into_iter();
            all.filter(|it| listed.containers & it != 0).map(|it| sandbox(it, *listed))
        });
        let inventory = Inventory {
            all: Arc::new(listed.collect()),
            is_complete: answer.is_some(),
            is_current: answer.is_some_and(|(_, is_current)| is_current),
            ..Inventory::default()
        };
        let is_synced = cluster == Cluster::Synced;
        let planes = PlanesStatus { is_synced, has_ipvs: true, ..PlanesStatus::default() };
        let bridge = ForeignBridge {
            name: BRIDGE.to_owned(),
            addresses: Vec::new(),
            has_only_containers: true,
        };
        let seen = Observed {
            snapshot: &self.snapshots[usize::from(is_synced)],
            inventory: &inventory,
            is_engine_absent: !engine.is_up,
            planes: (cluster != Cluster::Unheard).then_some(&planes),
            bridges: (!engine.hides_bridges)
                .then(|| if engine.is_up { std::slice::from_ref(&bridge) } else { &[] }),
            resolver: None,
            first_ephemeral: 32_768,
            now,
        };
        knowledge.decide(&seen).closed
    }

    fn recall(&self, memory: Memory) -> Knowledge {
        let mut knowledge = self.knowledge.get(memory.knowledge);
        knowledge.ports.revision = memory.revision.into();
        knowledge.inherited_revision = memory.inherited_revision.into();
        knowledge
    }

    fn remember(&mut self, mut knowledge: Knowledge) -> Memory {
        let revision = std::mem::take(&mut knowledge.ports.revision).try_into().unwrap();
        let inherited_revision =
            std::mem::take(&mut knowledge.inherited_revision).try_into().unwrap();
        Memory { knowledge: self.knowledge.id(knowledge), revision, inherited_revision }
    }

    fn table(&self, (id, revision): (Id, Revision)) -> Vec<Chain> {
        with_revision(self.tables.get(id), revision.into())
    }

    fn table_id(&mut self, mut chains: Vec<Chain>) -> (Id, Revision) {
        let revision = take_revision(&mut chains).try_into().unwrap();
        (self.tables.id(chains), revision)
    }
}

fn stored<T, V>(file: File<T>, value: impl FnOnce(T) -> V) -> Stored<V> {
    match file {
        File::Missing => Stored::Missing,
        File::Damaged => Stored::Damaged(String::new()),
        File::Intact(contents) => Stored::Intact(value(contents)),
    }
}

/// Returns a container's published port and its own.
fn ports(container: Bits, engine: Engine) -> (u16, u16) {
    match container {
        ASSIGNED => (40_000 + u16::from(engine.has_other_port), 81),
        _ => (8080 + u16::from(container), 80),
    }
}

fn sandbox(container: Bits, engine: Engine) -> sandboxes::Sandbox {
    let (port, target) = ports(container, engine);
    let mut sandbox = portolan_fixtures::sandbox(&format!("c{container}"), container, None);
    let address = Some([0; 4].into());
    sandbox.bindings.on_node =
        vec![PortBinding { protocol: Protocol::Tcp, port, address, has_listener: true }];
    if container == ASSIGNED {
        sandbox.bindings.assigned = vec![PublishedPort::new(port, target, Protocol::Tcp)];
    }
    if container != PLAIN {
        sandbox.restrictions.allow = vec!["192.0.2.0/24".parse().unwrap()];
    }
    if container == GUARDED {
        sandbox.restrictions.allow_lists = vec![LIST.to_owned()];
    }
    sandbox
}
