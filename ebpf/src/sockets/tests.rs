//! Tests with real sockets, on a node whose tasks are addresses of its own. They check who gets connections and
//! datagrams, and which addresses processes see. They need root. Each test has a network namespace and a BPF file
//! system of its own. It attaches its programs to the machine's root cgroup, where they leave every other namespace
//! alone.

mod life;
mod tcp;
mod udp;

use std::{
    collections::BTreeSet,
    fs,
    net::*,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use portolan_model::{NetworkLink, Protocol};
use portolan_plane::{BackendState, DataPlane, FrontendSpec, Op, Plan, contract};

use crate::{ABI, EbpfPlane, NodeConfig, OpenOptions, Predecessor, pins, testing::*};

const PORT: u16 = 8080;
const TASKS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 208, 1, 2), Ipv4Addr::new(10, 208, 1, 3)];
/// The virtual address of a service on the tasks' network.
const VIP: Ipv4Addr = Ipv4Addr::new(10, 209, 0, 9);
/// Addresses of the node.
const OWN: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 11);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 208, 1, 0);
const OWN6: &str = "fd00::11";

struct Host {
    plane: EbpfPlane,
    node_config: NodeConfig,
    pins: PathBuf,
}

/// Runs a test on a thread with namespaces of its own, where the programs on sockets are attached.
fn on_host(test: impl FnOnce(&mut Host) + Send) {
    in_namespaces(|bpf, cgroup| {
        ip("link add pt0 type bridge");
        for address in TASKS.into_iter().chain([OWN, GATEWAY, VIP]) {
            ip(&format!("address add {address}/32 dev lo"));
        }
        ip(&format!("address add {OWN6}/128 dev lo"));
        test(&mut Host::new(&bpf.join("portolan"), cgroup));
    });
}

impl Host {
    fn new(pins: &Path, cgroup: &Path) -> Self {
        let network = NetworkLink { gateway: GATEWAY, ..network("pt0", 4096, [10, 208, 0, 0], 12) };
        let node_config = NodeConfig {
            networks: [(ingress(), network)].into(),
            underlay: Some(OWN),
            own: BTreeSet::from([OWN.into(), GATEWAY.into(), OWN6.parse().unwrap()]),
            cgroup: Some(cgroup.to_owned()),
            tasks: TASKS.map(|ip| (ip, task_link(ingress(), "pt0", 1))).into(),
            ..NodeConfig::default()
        };
        let mut host = Self { plane: open(pins), node_config, pins: pins.to_owned() };
        host.configure();
        host
    }

    /// Replaces the plane with a build that has other map layouts, and whose programs take over.
    fn follow(&mut self) {
        let other = self.pins.join("v0");
        fs::rename(self.pins.join(ABI), &other).unwrap();
        self.plane = open(&self.pins);
        assert_eq!(*self.plane.predecessor(), Predecessor::Inherited(other.clone()));
        self.configure();
        self.plane.take_over().unwrap();
        assert!(!other.exists());
    }

    fn configure(&mut self) {
        self.plane.configure(&self.node_config).unwrap();
    }

    /// Returns the names of the socket calls to which programs are attached.
    fn hooks(&self) -> Vec<String> {
        let pins = pins::list(&self.pins).into_iter().filter(|pin| super::rank(pin).is_some());
        pins.map(|pin| pin.file_name().unwrap().to_string_lossy().into_owned()).collect()
    }

    /// Publishes the port for these tasks.
    fn serve(&mut self, protocol: Protocol, tasks: &[Ipv4Addr]) {
        self.upsert(contract::spec(PORT, protocol, tasks));
    }

    /// Publishes the port for all tasks, of which one drains.
    fn drain(&mut self, protocol: Protocol, task: Ipv4Addr) {
        let mut spec = contract::spec(PORT, protocol, &TASKS);
        for backend in spec.backends.iter_mut().filter(|backend| backend.ip == task) {
            backend.state = BackendState::Draining;
        }
        self.upsert(spec);
    }

    fn upsert(&mut self, spec: FrontendSpec) {
        self.apply(Op::Upsert(Arc::new(spec)));
    }

    fn remove(&mut self, protocol: Protocol) {
        self.apply(Op::Remove(contract::spec(PORT, protocol, &[]).frontend));
    }

    fn apply(&mut self, op: Op) {
        let failures = self.plane.apply(&Plan { ops: vec![op] });
        assert!(failures.is_empty(), "{failures:?}");
    }

    /// Ejects all backends, as if none had answered.
    fn eject_all(&mut self) {
        for index in 0..8 {
            let mut backend = self.plane.maps().backends.get(&index, 0).unwrap();
            backend.ejected = u64::MAX;
            self.plane.maps().backends.set(index, backend, 0).unwrap();
        }
    }

    fn count(&self, name: &str) -> u64 {
        let counters = self.plane.counters().unwrap();
        counters.iter().find(|(counter, _)| counter.name == name).unwrap().1
    }
}

fn open(pins: &Path) -> EbpfPlane {
    EbpfPlane::open(&OpenOptions { pins: pins.to_owned(), flows: 1024 }).unwrap()
}

fn dial(to: &str) -> std::io::Result<TcpStream> {
    TcpStream::connect(to.parse::<SocketAddr>().unwrap())
}
