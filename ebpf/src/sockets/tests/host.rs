//! The node of the tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::Duration,
};

use portolan_model::{MacAddress, NetworkLink, NodeId, Protocol, TaskLink};
use portolan_plane::{BackendState, DataPlane, FrontendSpec, Op, Plan, contract};
use rustix::{
    mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount},
    thread::{UnshareFlags, unshare_unsafe},
};

use super::PORT;
use crate::{EbpfPlane, NodeConfig, OpenOptions, Predecessor, sockets::is_link};

pub(super) const TASKS: [Ipv4Addr; 2] =
    [Ipv4Addr::new(10, 208, 1, 2), Ipv4Addr::new(10, 208, 1, 3)];
/// The virtual address of a service on the tasks' network.
pub(super) const VIP: Ipv4Addr = Ipv4Addr::new(10, 209, 0, 9);
/// Addresses of the node.
pub(super) const OWN: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 11);
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 208, 1, 0);
pub(super) const OWN6: &str = "fd00::11";

pub(super) struct Host {
    pub(super) plane: EbpfPlane,
    pub(super) node_config: NodeConfig,
    pins: PathBuf,
}

/// Runs a test on a thread with namespaces of its own, where the programs on sockets are attached.
pub(super) fn on_host(test: impl FnOnce(&mut Host) + Send) {
    in_namespaces(|bpf, cgroup| {
        ip("link add pt0 type bridge");
        for address in TASKS.into_iter().chain([OWN, GATEWAY, VIP]) {
            ip(&format!("address add {address}/32 dev lo"));
        }
        ip(&format!("address add {OWN6}/128 dev lo"));
        test(&mut Host::new(&bpf.join("portolan"), cgroup));
    });
}

/// Runs a test on a thread with a network and mounts of its own. The test gets the paths of a BPF file system and of
/// the root cgroup.
pub(crate) fn in_namespaces(test: impl FnOnce(&Path, &Path) + Send) {
    let inside = || {
        let dir = tempfile::tempdir().unwrap();
        isolate(UnshareFlags::NEWNS | UnshareFlags::NEWNET);
        mount_change(c"/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC).unwrap();
        let (bpf, cgroup) = (dir.path().join("bpf"), dir.path().join("cgroup"));
        for (kind, at) in [("bpf", &bpf), ("cgroup2", &cgroup)] {
            fs::create_dir(at).unwrap();
            mount(kind, at, kind, MountFlags::empty(), None).unwrap();
        }
        ip("link set lo up");
        test(&bpf, &cgroup);
        for at in [&bpf, &cgroup] {
            unmount(at, UnmountFlags::DETACH).unwrap();
        }
    };
    thread::scope(|scope| scope.spawn(inside).join().unwrap());
}

pub(crate) fn isolate(from: UnshareFlags) {
    // SAFETY: the callers do not unshare the file descriptor table, which is what makes this call unsafe.
    #[expect(unsafe_code, reason = "the change is for this thread alone")]
    unsafe { unshare_unsafe(from) }.expect("root is needed");
}

/// Runs `ip` in the namespace of the calling thread.
pub(crate) fn ip(arguments: &str) {
    let done = Command::new("ip").args(arguments.split(' ')).status();
    assert!(done.unwrap().success(), "ip {arguments}");
}

impl Host {
    fn new(pins: &Path, cgroup: &Path) -> Self {
        let network: portolan_model::NetworkName = portolan_model::INGRESS_NETWORK.parse().unwrap();
        let mac = MacAddress([2, 0, 0, 0, 0, 1]);
        let task = TaskLink {
            task: "t1".parse().unwrap(),
            network: network.clone(),
            link: "pt0".into(),
            mac,
            gateway_mac: mac,
            bridge: 0,
        };
        let node_config = NodeConfig {
            networks: BTreeMap::from([(
                network,
                NetworkLink {
                    link: "pt0".into(),
                    vni: 4096,
                    subnet: "10.208.0.0/12".parse().unwrap(),
                    ranges: BTreeSet::new(),
                    gateway: GATEWAY,
                    mtu: 1450,
                },
            )]),
            underlay: Some(OWN),
            own: BTreeSet::from([OWN.into(), GATEWAY.into(), OWN6.parse().unwrap()]),
            cgroup: Some(cgroup.to_owned()),
            tasks: TASKS.map(|ip| (ip, task.clone())).into(),
            ..NodeConfig::default()
        };
        let mut host = Self { plane: open(pins), node_config, pins: pins.to_owned() };
        host.configure();
        host
    }

    /// Replaces the plane with a build that has other map layouts, and whose programs take over.
    pub(super) fn follow(&mut self) {
        let before = EbpfPlane::pins(&self.pins).unwrap();
        let before = before.first().unwrap().parent().unwrap().to_owned();
        let other = self.pins.join("other");
        fs::rename(before, &other).unwrap();
        self.plane = open(&self.pins);
        assert_eq!(*self.plane.predecessor(), Predecessor::Inherited(other.clone()));
        self.configure();
        for pin in fs::read_dir(&other).unwrap() {
            let pin = pin.unwrap().path();
            if EbpfPlane::is_link(&pin) {
                fs::remove_file(pin).unwrap();
            }
        }
        self.plane.copy_sockets().unwrap();
        fs::remove_dir_all(other).unwrap();
    }

    pub(super) fn configure(&mut self) {
        self.plane.configure(&self.node_config).unwrap();
    }

    /// Returns the names of the socket calls to which programs are attached.
    pub(super) fn hooks(&self) -> Vec<String> {
        let pins = EbpfPlane::pins(&self.pins).unwrap();
        let names = pins.iter().filter_map(|pin| Some(pin.file_name()?.to_str()?.to_owned()));
        names.filter(|name| is_link(name)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Publishes the port for these tasks.
    pub(super) fn serve(&mut self, protocol: Protocol, tasks: &[Ipv4Addr]) {
        self.upsert(contract::spec(PORT, protocol, tasks));
    }

    /// Publishes the port for all tasks, of which one drains.
    pub(super) fn drain(&mut self, protocol: Protocol, task: Ipv4Addr) {
        let mut spec = contract::spec(PORT, protocol, &TASKS);
        for backend in spec.backends.iter_mut().filter(|backend| backend.ip == task) {
            backend.state = BackendState::Draining;
        }
        self.upsert(spec);
    }

    pub(super) fn upsert(&mut self, mut spec: FrontendSpec) {
        for backend in &mut spec.backends {
            backend.node = NodeId::of_name("n1");
        }
        self.apply(Op::Upsert(Arc::new(spec)));
    }

    pub(super) fn remove(&mut self, protocol: Protocol) {
        self.apply(Op::Remove(contract::spec(PORT, protocol, &[]).frontend));
    }

    fn apply(&mut self, op: Op) {
        let failures = self.plane.apply(&Plan { ops: vec![op] });
        assert!(failures.is_empty(), "{failures:?}");
    }

    /// Ejects all backends, as if none had answered.
    pub(super) fn eject_all(&mut self) {
        for index in 0..8 {
            let mut backend = self.plane.maps().backends.get(&index, 0).unwrap();
            backend.ejected = u64::MAX;
            self.plane.maps().backends.set(index, backend, 0).unwrap();
        }
    }

    pub(super) fn count(&self, name: &str) -> u64 {
        let counters = self.plane.counters().unwrap();
        counters.iter().find(|(counter, _)| counter.name == name).unwrap().1
    }
}

fn open(pins: &Path) -> EbpfPlane {
    EbpfPlane::open(&OpenOptions { pins: pins.to_owned(), flows: 1024 }).unwrap()
}

/// Returns a task's TCP server.
pub(crate) fn listen(address: Ipv4Addr, port: u16) -> TcpListener {
    let listener = TcpListener::bind((address, port)).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

/// Returns the number of connections that wait to be accepted, and closes them.
pub(crate) fn accepted(listener: &TcpListener) -> usize {
    listener
        .incoming()
        .take_while(|connection| {
            let again = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
            match connection {
                Ok(_) => true,
                Err(error) => {
                    assert!(again(error), "{error}");
                    false
                }
            }
        })
        .count()
}

/// Returns a datagram socket that waits for no more than 5 seconds.
pub(crate) fn udp(address: &str, port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((address, port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    socket
}
