//! Nodes with the overlay and the fast path, as the agent sets them up.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_ebpf::{EbpfPlane, NodeConfig, OpenOptions};
use portolan_model::{
    MacAddress, NetworkLink, NetworkView, Node as NodeRecord, NodeId, NodeState, Protocol, Slice,
    Snapshot, claims, ipv6_of,
};
use portolan_netfilter::Watch;
use portolan_overlay::{
    AttachEndpoint, Attachment, Config, DEFAULT_PORT, NetnsRef, Overlay, PortRange,
};
use portolan_plane::{Backend, DataPlane, FrontendAddress, FrontendSpec, Op, Plan, contract};
use portolan_testbed::{Lab, Namespace, Node};
use rustix::{
    mount::{MountFlags, MountPropagationFlags, mount, mount_change},
    thread::{UnshareFlags, unshare_unsafe},
};

/// A task on each of two nodes.
pub(crate) const TASKS: [(usize, &str); 2] = [(1, "10.208.1.2"), (2, "10.208.2.2")];
pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(10, 208, 255, 1);

type Job = Box<dyn FnOnce(&mut Inside) + Send>;

/// The objects on a node's thread.
pub(crate) struct Inside {
    pub(crate) overlay: Overlay,
    /// `None` while no agent runs.
    pub(crate) plane: Option<EbpfPlane>,
    pub(crate) pins: PathBuf,
    pub(crate) node_config: NodeConfig,
}

impl Inside {
    pub(crate) fn plane(&mut self) -> &mut EbpfPlane {
        self.plane.as_mut().unwrap()
    }

    pub(crate) fn configure(&mut self) {
        let node_config = self.node_config.clone();
        self.plane().configure(&node_config).unwrap();
    }

    /// Opens the fast path again, as a new agent does.
    pub(crate) fn open(&mut self) {
        self.plane = Some(EbpfPlane::open(&options(&self.pins)).unwrap());
    }
}

/// Returns the options with which the tests open the fast path.
pub(crate) fn options(pins: &Path) -> OpenOptions {
    OpenOptions { pins: pins.to_owned(), flows: 65_536 }
}

/// A thread in a node's network namespace, with a BPF file system of its own.
pub(crate) struct NodeThread {
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl NodeThread {
    fn start(node: &Node) -> Result<Self> {
        let (jobs, todo) = mpsc::channel::<Job>();
        let config = Config {
            underlay: node.ipv4().into(),
            data_path_port: DEFAULT_PORT,
            node_address: None,
            resolver_port: None,
            public_address: None,
            gossip_port: None,
            vip_sockets: None,
        };
        let work = move || {
            let dir = tempfile::tempdir().unwrap();
            private_bpffs(dir.path()).unwrap();
            let (overlay, pins) =
                (Overlay::open(config, Watch::default()).unwrap(), dir.path().join("portolan"));
            let mut inside =
                Inside { overlay, plane: None, pins, node_config: NodeConfig::default() };
            inside.open();
            for job in todo {
                job(&mut inside);
            }
            // Only this thread has the mount, which would keep the directory busy until the thread ends.
            let _ = rustix::mount::unmount(dir.path(), rustix::mount::UnmountFlags::DETACH);
        };
        Ok(Self { jobs: Some(jobs), thread: Some(node.enter(|| Ok(thread::spawn(work)))?) })
    }

    pub(crate) fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Inside) -> T + Send + 'static,
    ) -> T {
        let (done, result) = mpsc::channel();
        let job = Box::new(move |inside: &mut Inside| done.send(job(inside)).unwrap());
        self.jobs.as_ref().unwrap().send(job).unwrap();
        result.recv().expect("the job panicked")
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        self.jobs.take();
        let ended = self.thread.take().unwrap().join();
        if !thread::panicking() {
            ended.unwrap();
        }
    }
}

/// Mounts a BPF file system that only the calling thread sees, so that nothing of the machine is touched.
pub(crate) fn private_bpffs(at: &Path) -> Result<()> {
    // SAFETY: the call is unsafe only if it unshares the file descriptor table, which it does not.
    #[expect(unsafe_code, reason = "the change is for this thread alone")]
    unsafe {
        unshare_unsafe(UnshareFlags::NEWNS)?;
    }
    mount_change(c"/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    mount("bpf", at, "bpf", MountFlags::empty(), None)?;
    Ok(())
}

/// Some nodes, and the snapshot that all of them know.
pub(crate) struct Cluster {
    pub(crate) threads: Vec<NodeThread>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) lab: Lab,
    world: Snapshot,
}

impl Cluster {
    pub(crate) fn new(count: usize) -> Result<Self> {
        Self::build(Lab::unique("bp")?, count)
    }

    pub(crate) fn build(lab: Lab, count: usize) -> Result<Self> {
        let nodes = (1..=count).map(|n| lab.node(&format!("n{n}"))).collect::<Result<Vec<_>>>()?;
        let mut world = Snapshot::empty(id(1));
        world.synced = true;
        let network = claims::ingress_network();
        let mut slices = BTreeMap::new();
        for (at, node) in nodes.iter().enumerate() {
            let record = NodeRecord {
                name: node.label().to_owned(),
                underlay: node.ipv4().into(),
                state: NodeState::Up,
                version: String::new(),
                fast_path: false,
                ipv6: false,
                ranges: Vec::new(),
                peers: Vec::new(),
                max_records: None,
                capabilities: None,
                boot: None,
                is_cordoned: false,
                ingress_calls: None,
                addresses: Vec::new(),
                unserved: Vec::new(),
                local: None,
                encryption: None,
                zone: None,
            };
            world.nodes.insert(id(at + 1), Arc::new(record));
            let prefix = format!("10.208.{}.0/24", at + 1).parse()?;
            slices.insert(id(at + 1), vec![Slice { prefix, claimed_ms: 1 }]);
        }
        let view = NetworkView {
            network: Arc::new(network.clone()),
            declared_by: BTreeSet::new(),
            slices,
            problems: Vec::new(),
        };
        world.networks.insert(network.name, view);
        let threads = nodes.iter().map(NodeThread::start).collect::<Result<Vec<_>>>()?;
        let cluster = Self { threads, nodes, lab, world };
        for n in 1..=count {
            cluster.begin(n).with_context(|| format!("node {n}"))?;
        }
        Ok(cluster)
    }

    fn begin(&self, n: usize) -> Result<()> {
        let snapshot = Snapshot { me: id(n), ..self.world.clone() };
        let network = claims::ingress_network();
        let underlay = self.nodes[n - 1].ipv4();
        let peers = (1..)
            .zip(&self.nodes)
            .filter(|(m, _)| *m != n)
            .map(|(m, node)| (id(m), node.ipv4()))
            .collect();
        let own = BTreeSet::from([underlay.into(), self.nodes[n - 1].ipv6().into()]);
        let gateway = format!("10.208.{n}.0").parse()?;
        let outside = BTreeSet::from([self.nodes[n - 1].underlay().to_owned()]);
        self.threads[n - 1].run(move |inside| {
            let failures = inside.overlay.reconcile(&snapshot);
            ensure!(failures.is_empty(), "{failures:#?}");
            let config = NetworkLink {
                link: "ptvx".to_owned(),
                vni: network.vni,
                subnet: network.subnet,
                ranges: [network.subnet].into(),
                gateway,
                mtu: inside.overlay.mtu(),
            };
            inside.node_config = NodeConfig {
                networks: BTreeMap::from([(network.name, config)]),
                underlay: Some(underlay),
                outside,
                own,
                peers,
                tasks: BTreeMap::new(),
                ..NodeConfig::default()
            };
            inside.configure();
            Ok(())
        })
    }

    /// Creates a task on node `n` with this address. The fast path reaches it.
    pub(crate) fn task(&self, n: usize, name: &str, address: &str) -> Result<Namespace> {
        let task = self.lab.task(name)?;
        let ip: Ipv4Addr = address.parse()?;
        let network = claims::ingress_network();
        let gateway: Ipv4Addr = format!("10.208.{n}.0").parse()?;
        let served = [Protocol::Tcp, Protocol::Udp].map(|protocol| PortRange {
            protocol,
            first: 80,
            last: 80,
        });
        let request = Attachment {
            id: name.parse()?,
            netns: NetnsRef::Path(task.path()),
            endpoints: vec![AttachEndpoint {
                udp: BTreeSet::new(),
                udp_timeout: portolan_model::UdpTimeout::Default,
                delivery: portolan_overlay::DeliveryRequest::default(),
                ipv6: served.into(),
                network: network.name.clone(),
                vni: network.vni,
                subnet: network.subnet,
                own_range: network.own_range,
                gateway,
                address: ip,
                mac: MacAddress::of_address(ip),
            }],
        };
        self.threads[n - 1].run(move |inside| inside.overlay.attach(&request))?;
        let mut node = self.threads[n - 1].run(|inside| inside.overlay.node_network())?;
        let entry = node.tasks.remove(&ip).context("no link of the task")?;
        self.threads[n - 1].run(move |inside| {
            inside.node_config.tasks.insert(ip, entry);
            inside.configure();
        });
        Ok(task)
    }

    /// Publishes a port on all nodes, with tasks at these addresses.
    pub(crate) fn publish(&self, port: u16, protocol: Protocol, tasks: &[(usize, &str)]) {
        for n in 1..=self.nodes.len() {
            self.serve(n, spec(n, port, protocol, tasks));
        }
    }

    pub(crate) fn serve(&self, n: usize, spec: FrontendSpec) {
        let plan = Plan { ops: vec![Op::Upsert(Arc::new(spec))] };
        let failures = self.threads[n - 1].run(move |inside| inside.plane().apply(&plan));
        assert!(failures.is_empty(), "{failures:?}");
    }

    /// Returns a counter of node `n`.
    pub(crate) fn counter(&self, n: usize, name: &'static str) -> u64 {
        self.threads[n - 1].run(move |inside| {
            let counters = inside.plane().counters().unwrap();
            counters.iter().find(|(counter, _)| counter.name == name).expect(name).1
        })
    }
}

/// Returns the frontend of a port as node `n` sees it.
pub(crate) fn spec(
    n: usize,
    port: u16,
    protocol: Protocol,
    tasks: &[(usize, &str)],
) -> FrontendSpec {
    let addresses: Vec<Ipv4Addr> = tasks.iter().map(|(_, ip)| ip.parse().unwrap()).collect();
    let mut spec = contract::spec(port, protocol, &addresses);
    let places = tasks.iter().zip(addresses);
    for (backend, ((at, _), ip)) in spec.backends.iter_mut().zip(places) {
        *backend = Backend {
            ipv6: Some(ipv6_of(claims::ingress_network().vni, ip)),
            node: id(*at),
            local: *at == n,
            far: false,
            awaits_ipv6: false,
            ..backend.clone()
        };
    }
    spec.backends.sort();
    spec
}

pub(crate) fn id(n: usize) -> NodeId {
    NodeId::of_name(&format!("n{n}"))
}

/// Returns the frontend of [`VIP`] as the first node sees it.
pub(crate) fn vip(task: (usize, &str)) -> FrontendSpec {
    let mut spec = spec(1, 0, Protocol::Tcp, &[task]);
    spec.frontend.address = FrontendAddress::Vip(claims::ingress_network().name, VIP.into());
    spec.backends[0].port = 0;
    spec
}

/// Opens a connection from inside a namespace.
pub(crate) fn connect(from: &Namespace, to: SocketAddr) -> Result<TcpStream> {
    from.enter(|| {
        let stream = TcpStream::connect_timeout(&to, Duration::from_secs(5))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        Ok(stream)
    })
}

/// Answers a task's datagrams at port 80, until the test's process ends.
pub(crate) fn answer(
    task: &Namespace,
    reply: impl Fn(&[u8]) -> Vec<u8> + Send + 'static,
) -> Result<()> {
    let socket = task.enter(|| Ok(UdpSocket::bind("0.0.0.0:80")?))?;
    thread::spawn(move || {
        let mut datagram = vec![0; 65_536];
        while let Ok((length, from)) = socket.recv_from(&mut datagram) {
            let _ = socket.send_to(&reply(&datagram[..length]), from);
        }
    });
    Ok(())
}

/// Opens a UDP socket that waits a second for an answer.
pub(crate) fn udp(client: &Namespace, port: u16) -> Result<UdpSocket> {
    let socket = client.enter(|| Ok(UdpSocket::bind(("0.0.0.0", port))?))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    Ok(socket)
}
