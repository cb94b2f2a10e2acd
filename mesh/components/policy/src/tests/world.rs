//! A worker of a Swarm with a fake kernel. Its manager is n2, and the callers run on n3.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use portolan_api::{CallVerdict, Code};
use portolan_fixtures::{node, sandbox};
use portolan_model::{
    Catalog, CompiledPolicy, Container, Directory, NodeId, NodeState, Record, Rules, Scope,
    Service, Snapshot, Subnet,
};
use portolan_overlay::TcpSocket;
use sandboxes::{Inventory, Netns, NetnsError, Sandbox};
use tokio::time::Instant;

use crate::{
    enforcer::Enforcer,
    explain::Calls,
    inspect::{FilterState, NodeFilters, SandboxFilter},
    kernel::{Contents, FilterOrigin, Kernel},
    memory::Memory,
    status::Status,
};

pub(super) const CALLERS: [&str; 2] = ["api", "admin"];

#[derive(Default)]
pub(super) struct FakeKernel {
    /// The filters by inode, each with the JSON of its origin.
    pub filters: Mutex<BTreeMap<u64, (CompiledPolicy, String)>>,
    pub read_fault: Option<NetnsError>,
    pub write_fault: Option<NetnsError>,
    pub forwards: bool,
    pub connections: Mutex<Vec<TcpSocket>>,
}

impl Kernel for FakeKernel {
    fn is_unkept(&self, netns: &Netns) -> bool {
        self.write_fault.is_some() && self.has_filter(netns) != Ok(true)
    }

    fn has_filter(&self, netns: &Netns) -> Result<bool, NetnsError> {
        self.read_fault
            .clone()
            .map_or(Ok(self.filters.lock().unwrap().contains_key(&netns.inode)), Err)
    }

    fn origin(&self, netns: &Netns) -> Result<Option<FilterOrigin>, NetnsError> {
        Ok(serde_json::from_str(&self.filters.lock().unwrap()[&netns.inode].1).ok())
    }

    fn set_filter(
        &self,
        netns: &Netns,
        contents: Option<&Contents>,
        _: Option<&Contents>,
    ) -> Result<(), NetnsError> {
        self.write_fault.clone().map_or(Ok(()), Err)?;
        let mut filters = self.filters.lock().unwrap();
        filters.remove(&netns.inode);
        filters.extend(contents.map(|it| {
            (netns.inode, (it.policy.clone(), serde_json::to_string(&it.origin).unwrap()))
        }));
        Ok(())
    }

    fn has_forwarded(&self, _: &Netns) -> bool {
        self.forwards
    }

    fn connections(&self, _: &Netns) -> Result<Vec<TcpSocket>, NetnsError> {
        Ok(self.connections.lock().unwrap().clone())
    }

    fn abort(&self, _: &Netns, cookies: &[u64]) -> Result<usize, NetnsError> {
        Ok(self
            .connections
            .lock()
            .unwrap()
            .extract_if(.., |open| cookies.contains(&open.cookie))
            .count())
    }
}

pub(super) struct World {
    pub kernel: FakeKernel,
    pub enforcer: Enforcer,
    pub status: Status,
    /// The manager's records by service.
    pub records: BTreeMap<&'static str, Record>,
    pub has_manager: bool,
    /// False while the node hears no other one.
    pub has_peers: bool,
    pub is_synced: bool,
    pub tasks: BTreeMap<&'static str, Sandbox>,
    pub callers: BTreeMap<&'static str, Container>,
    /// A number that rises with each declaration and each container.
    serial: u8,
    now: Instant,
}

pub(super) fn no_memory() -> NetnsError {
    NetnsError::Failed("no memory".into())
}

pub(super) fn only_from(name: &str) -> Rules {
    Rules { from: Some(vec![name.to_owned()]), ..Rules::default() }
}

impl World {
    /// Returns a cluster in which only `api` may call the task of `db`.
    pub(super) fn new() -> Self {
        let now = Instant::now();
        let mut world = Self {
            kernel: FakeKernel::default(),
            enforcer: Enforcer::new(Memory::default(), now),
            status: Status::default(),
            records: BTreeMap::new(),
            has_manager: true,
            has_peers: true,
            is_synced: true,
            tasks: BTreeMap::new(),
            callers: BTreeMap::new(),
            serial: 1,
            now,
        };
        for name in CALLERS {
            world.move_caller(name);
        }
        world.declare("db", Some("api"));
        world.start("db");
        assert_eq!((world.allowed("db"), world.problems()), (vec!["api"], String::new()));
        world
    }

    fn container(&mut self, name: &str) -> Sandbox {
        self.serial += 1;
        let mut made = sandbox(&format!("{name}{}", self.serial), self.serial, None);
        let (record, scope) = (made.record.as_mut().unwrap(), Scope::of_docker("back"));
        (record.names, record.addresses[0].0) = (vec![name.to_owned()], scope.clone());
        made.network.subnets.push(Subnet {
            scope,
            address: "172.17.0.0/24".parse().unwrap(),
            gateway: None,
            is_ingress: false,
        });
        made
    }

    /// Replaces a caller by one with another address.
    pub(super) fn move_caller(&mut self, name: &'static str) {
        let record = self.container(name).record.unwrap();
        self.callers.insert(name, record);
        self.step();
    }

    /// Replaces the task of a service.
    pub(super) fn start(&mut self, name: &'static str) {
        let mut task = Sandbox { swarm_rules: Some(Rules::default()), ..self.container(name) };
        task.record.as_mut().unwrap().service = name.parse().ok();
        task.record.as_mut().unwrap().started_ms = base::now_ms();
        self.tasks.insert(name, task);
        self.step();
    }

    /// Declares a service that Portolan serves only while it has rules.
    pub(super) fn declare(&mut self, name: &'static str, from: Option<&str>) {
        self.serial += 1;
        let service = Service {
            spec_version: Service::FIRST_OF_SWARM + (u64::from(self.serial) << 20),
            rules: from.map(only_from),
            ..Service::new(name.parse().unwrap())
        };
        self.records.insert(
            name,
            if from.is_some() { Record::Service(service) } else { Record::Unserved(service) },
        );
        self.step();
    }

    pub(super) fn change(&mut self, name: &str, change: impl FnOnce(&mut Service)) {
        if let Some(Record::Service(it) | Record::Unserved(it)) = self.records.get_mut(name) {
            change(it);
            it.spec_version += 1;
        }
        self.step();
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.records.retain(|id, it| *id != name || matches!(it, Record::Service(_)));
        self.change(name, |it| it.removed = true);
    }

    /// Starts a new agent. It runs once before the engine has answered.
    pub(super) fn restart(&mut self, keeps_state: bool) {
        let saved = serde_json::to_string(&self.enforcer.memory).unwrap();
        self.enforcer = Enforcer::new(
            serde_json::from_str(if keeps_state { &saved } else { "{}" }).unwrap(),
            self.now,
        );
        self.enforcer.step(
            &self.kernel,
            &Snapshot::empty(NodeId::of_name("n1")),
            &Inventory::default(),
            self.now,
        );
        self.step();
    }

    fn snapshot(&self) -> Snapshot {
        let mut catalog = Catalog::new(NodeId::of_name("n1"));
        let mut add = |name, records: Vec<Record>| {
            catalog.set_owner(
                NodeId::of_name(name),
                true,
                records.into_iter().chain([node(name, NodeState::Up)]),
            )
        };
        add(
            "n1",
            self.tasks.values().filter_map(|it| it.record.clone()).map(Record::Container).collect(),
        );
        if self.has_peers {
            add("n3", self.callers.values().cloned().map(Record::Container).collect());
        }
        if self.has_peers && self.has_manager {
            add("n2", self.records.values().cloned().collect());
        }
        catalog.snapshot(self.is_synced)
    }

    pub(super) fn step(&mut self) {
        let inventory = Inventory {
            all: Arc::new(self.tasks.values().cloned().collect()),
            is_complete: true,
            is_current: true,
            ..Inventory::default()
        };
        self.status = self.enforcer.step(&self.kernel, &self.snapshot(), &inventory, self.now);
    }

    /// Lets time pass without news. The enforcer runs only when it has asked for it.
    pub(super) fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(at) = self.enforcer.next_check().filter(|at| *at <= end) {
            assert!(at > self.now, "the enforcer spins");
            self.now = at;
            self.step();
        }
        self.now = end;
    }

    /// Opens a connection from each caller.
    pub(super) fn connect_callers(&self) {
        let connections = (0..).zip(CALLERS).map(|(cookie, caller)| TcpSocket {
            cookie,
            local: [172, 17, 0, 250].into(),
            peer: self.callers[caller].addresses[0].1,
            port: 80,
            is_incoming: true,
            volume: [0; 3],
            rtt_us: 0,
        });
        *self.kernel.connections.lock().unwrap() = connections.collect();
    }

    pub(super) fn connected(&self) -> Vec<&'static str> {
        self.kernel
            .connections
            .lock()
            .unwrap()
            .iter()
            .map(|open| CALLERS[open.cookie as usize])
            .collect()
    }

    /// Returns the callers that reach the task of a service.
    pub(super) fn allowed(&self, name: &str) -> Vec<&'static str> {
        let filters = self.kernel.filters.lock().unwrap();
        let grants = filters
            .get(&self.tasks[name].netns.as_ref().unwrap().inode)
            .and_then(|it| it.0.from.as_ref());
        let passes =
            |ip: IpAddr| grants.is_none_or(|all| all.iter().any(|it| it.known.contains(&ip)));
        CALLERS.into_iter().filter(|it| passes(self.callers[it].addresses[0].1)).collect()
    }

    pub(super) fn problems(&self) -> String {
        crate::problems(&self.snapshot(), &self.status, &[], &[].into())
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    pub(super) fn reports(&self, name: &str, code: Code) -> bool {
        self.status.problems.iter().any(|it| it.is(code) && it.subject == format!("task {name}"))
    }

    /// Explains a call to port 80. The callers' node has no filters.
    pub(super) fn explain(&self, from: &str, to: &str) -> CallVerdict {
        let snapshot = self.snapshot();
        let directory = Directory::of(&snapshot);
        let calls = Calls::parse(&snapshot, &directory, from, &format!("{to}:80")).unwrap();
        let open = |id| {
            (
                id,
                SandboxFilter {
                    state: FilterState::Open(None),
                    rules: None,
                    gateways: Vec::new(),
                    published: [].into(),
                    is_behind_ipvs: false,
                    subnets: Vec::new(),
                    has_own_netns: true,
                },
            )
        };
        let answers = calls.requests().into_iter().map(|(node, request)| {
            let answer = if node == snapshot.me {
                request.answer(&self.kernel, &self.status, true)
            } else {
                NodeFilters {
                    sandboxes: request.sandboxes.into_iter().map(open).collect(),
                    serves_vips: true,
                    routes_bridges: false,
                }
            };
            (node, Ok(answer))
        });
        calls.verdicts(&answers.collect()).remove(0)
    }
}
