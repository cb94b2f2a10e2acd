//! The network namespaces of the benchmark: a client, and two nodes with an agent and two tasks each.
//!
//! ```text
//! client c1 --- entry node n1 ===VXLAN=== n2 --- tasks "remote" and "fast-remote"
//!                    \-- tasks "local" and "fast-local"
//! ```
//!
//! The reference is direct routing through two other nodes, which have no agents. Direct routing also exists through the
//! agents' nodes, to show what agents cost the traffic of others. It has its own VXLAN link. The overlay does not admit
//! traffic that other programs forward, so a few additional rules permit the DNAT. The link and the rules exist during
//! the runs of all contenders. The gate has a cluster of its own, because it turns on connection tracking for good.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use anyhow::{Context, Result};
use portolan_e2e::{Cluster, Options, Plane};
use portolan_testbed::{Lab, Namespace, Node, Process, nginx};
use serde_json::Value;

use crate::{contender::Contender, datagrams::Sink, peers, traffic::Traffic};

/// The entry node, to which the client connects.
const ENTRY: usize = 0;
/// The node of the remote task.
const FAR: usize = 1;

/// The remote task's address for direct routing.
const DIRECT_TASK: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 2);
/// The largest packet that fits into VXLAN on an underlay of 1500 bytes.
const MTU: u32 = 1450;
const BRIDGE: &str = "ptbr4096";

/// A running cluster, with other proxies beside the agent of the entry node.
pub(crate) struct Layout {
    // The fields are dropped in this order: programs before their namespaces.
    _peers: Vec<Process>,
    remote: Server,
    local: Server,
    fast_remote: Server,
    fast_local: Server,
    cluster: Cluster,
    plain: Plain,
    gated: Gated,
    /// The entry node's own address on the overlay.
    gateway: Ipv4Addr,
}

/// A task and its servers.
pub(crate) struct Server {
    _programs: Vec<Process>,
    /// Counts the incoming datagrams.
    pub(crate) sink: Arc<Sink>,
    /// The address to which proxies and DNAT send.
    address: Ipv4Addr,
    netns: Namespace,
}

/// Two nodes without agents, and a client.
struct Plain {
    // The fields are dropped in this order.
    server: Server,
    client: Node,
    entry: Node,
    _far: Node,
    _lab: Lab,
}

/// A cluster whose entry node has a rule that only the kernel can apply.
struct Gated {
    // The fields are dropped in this order.
    server: Server,
    cluster: Cluster,
}

impl Layout {
    /// Starts everything, and waits until it serves.
    pub(crate) fn build() -> Result<Self> {
        let mut cluster = Cluster::start("bench", Options::nodes(2).plane(Plane::Ebpf))?;
        cluster.apply(ENTRY, &stack())?;
        let remote = Server::of(&mut cluster, "remote", FAR)?;
        let local = Server::of(&mut cluster, "local", ENTRY)?;
        let fast_remote = Server::of(&mut cluster, "fast-remote", FAR)?;
        let fast_local = Server::of(&mut cluster, "fast-local", ENTRY)?;
        for service in ["remote", "local", "fast-remote", "fast-local"] {
            cluster.wait_healthy_everywhere(service, 1)?;
        }
        let gateway = gateway(&cluster, ENTRY)?;
        let (client, entry, far) = (&cluster.client, cluster.node(ENTRY), cluster.node(FAR));
        route_directly(client, entry, far, &remote.netns)?;
        // A source port remains in use for a minute after its connection has ended. So each proxy has its own source
        // address. This one belongs to the relay, which uses it for a sixteenth of its connections.
        let [a, b, c, _] = gateway.octets();
        let own = Ipv4Addr::new(a, b, c, 254);
        let peers = vec![
            peers::haproxy(entry, remote.address)?,
            peers::nginx_stream(entry, remote.address, own)?,
        ];
        let (plain, gated) = (Plain::build()?, Gated::build()?);
        Ok(Self {
            _peers: peers,
            remote,
            local,
            fast_remote,
            fast_local,
            cluster,
            plain,
            gated,
            gateway,
        })
    }

    /// Returns the address to which a contender's clients send this traffic.
    pub(crate) fn frontend(&self, contender: Contender, traffic: Traffic) -> SocketAddr {
        match contender {
            Contender::Direct | Contender::DirectTracked | Contender::DirectBeside => {
                (DIRECT_TASK, traffic.task_port()).into()
            }
            _ => self.entry(contender).at(contender.port(traffic)),
        }
    }

    /// Sets up the parts that must exist only during a contender's own runs. The NAT rules are such a part: while
    /// they exist, the kernel tracks the connections of all contenders.
    pub(crate) fn begin(&self, contender: Contender) -> Result<()> {
        let entry = self.entry(contender);
        match contender {
            Contender::Nft => peers::nft_up(entry, self.server(contender).address, self.gateway),
            Contender::DirectTracked => peers::docker_rules_up(entry),
            _ => Ok(()),
        }
    }

    /// Removes the parts that [`Self::begin`] has set up.
    pub(crate) fn end(&self, contender: Contender) -> Result<()> {
        match contender {
            Contender::Nft | Contender::DirectTracked => peers::rules_down(self.entry(contender)),
            _ => Ok(()),
        }
    }

    /// Returns the machine from which a contender's clients connect.
    pub(crate) fn client(&self, contender: Contender) -> &Node {
        if contender.has_agents() { &self.cluster(contender).client } else { &self.plain.client }
    }

    /// Returns the node to which a contender's clients connect, or through which they reach the task.
    pub(crate) fn entry(&self, contender: Contender) -> &Node {
        if contender.has_agents() { self.cluster(contender).node(ENTRY) } else { &self.plain.entry }
    }

    /// Returns the task to which a contender forwards.
    pub(crate) fn server(&self, contender: Contender) -> &Server {
        match contender {
            Contender::FastRemote => &self.fast_remote,
            Contender::FastLocal => &self.fast_local,
            Contender::Gate => &self.gated.server,
            Contender::RelayLocal => &self.local,
            _ if !contender.has_agents() => &self.plain.server,
            _ => &self.remote,
        }
    }

    fn cluster(&self, contender: Contender) -> &Cluster {
        if contender == Contender::Gate { &self.gated.cluster } else { &self.cluster }
    }
}

impl Gated {
    fn build() -> Result<Self> {
        let mut cluster = Cluster::start("bench-gate", Options::nodes(2).plane(Plane::Ebpf))?;
        let entry = cluster.node(ENTRY);
        entry.set_sysctl("net.ipv4.conf.eth0.forwarding", "1")?;
        run(entry, "iptables-nft -A FORWARD -m mark --mark 7 -p tcp --dport 1:50000 -j DROP")?;
        run(entry, "iptables-nft -A FORWARD -m mark --mark 7 -p udp --dport 1:50000 -j DROP")?;
        cluster.apply(ENTRY, &stack())?;
        let server = Server::of(&mut cluster, "fast-remote", FAR)?;
        cluster.wait_healthy_everywhere("fast-remote", 1)?;
        cluster.wait_for(ENTRY, "clients take the gate", &["status"], |status| {
            status.to_string().contains("take the gate")
        })?;
        Ok(Self { server, cluster })
    }
}

impl Plain {
    fn build() -> Result<Self> {
        let lab = Lab::unique("bench-plain")?;
        let (entry, far, client) = (lab.node("n1")?, lab.node("n2")?, lab.client("c1")?);
        let task = lab.task("task")?;
        route_directly(&client, &entry, &far, &task)?;
        let server = Server::start(task, DIRECT_TASK)?;
        Ok(Self { server, client, entry, _far: far, _lab: lab })
    }
}

impl Server {
    /// Starts a task of a service.
    fn of(cluster: &mut Cluster, service: &str, node: usize) -> Result<Self> {
        let task = cluster.task(&format!("{service}-task"), node, service)?;
        let address = task.address("ingress")?.parse()?;
        Self::start(task.netns, address)
    }

    fn start(netns: Namespace, address: Ipv4Addr) -> Result<Self> {
        let mut iperf = netns.command("iperf3");
        iperf.args(["--server", "--port", &Traffic::Bulk.task_port().to_string()]);
        let programs = vec![
            nginx(&netns, Traffic::Http.task_port(), "hello")?,
            netns.spawn(&mut iperf)?.listening(Traffic::Bulk.task_port())?,
        ];
        Ok(Self {
            _programs: programs,
            sink: Sink::start(&netns, Traffic::Datagrams.task_port())?,
            address,
            netns,
        })
    }
}

fn stack() -> String {
    let ports = |contender: Contender| {
        let published = Traffic::ALL.map(|traffic| {
            let (port, task) = (contender.port(traffic), traffic.task_port());
            match traffic {
                Traffic::Datagrams => format!("'{port}:{task}/udp'"),
                Traffic::Bulk | Traffic::Http => format!("'{port}:{task}'"),
            }
        });
        published.join(", ")
    };
    let service = |name: &str, plane: &str, contender: Contender| {
        let ports = ports(contender);
        format!("  {name}:\n    ports: [{ports}]\n    x-portolan: {{ plane: {plane} }}\n")
    };
    [
        "services:\n".to_owned(),
        service("remote", "relay", Contender::RelayRemote),
        service("local", "relay", Contender::RelayLocal),
        service("fast-remote", "ebpf", Contender::FastRemote),
        service("fast-local", "ebpf", Contender::FastLocal),
    ]
    .concat()
}

/// Returns a node's gateway on the ingress network, the first address of its slice.
fn gateway(cluster: &Cluster, node: usize) -> Result<Ipv4Addr> {
    let rows = cluster.node(node).run(["ip", "-json", "-4", "address"])?;
    let links: Value = serde_json::from_str(&rows.stdout)?;
    let bridge = links
        .as_array()
        .into_iter()
        .flatten()
        .find(|link| link["ifname"] == BRIDGE)
        .context("the overlay has no bridge")?;
    let addresses = bridge["addr_info"].as_array().context("no addresses")?;
    let texts = addresses.iter().filter_map(|a| a["local"].as_str());
    let first = texts.filter_map(|text| text.parse().ok()).min();
    first.context("the bridge has no address")
}

/// Lets a node check the source of packets, as Ubuntu, Debian 13 and RHEL do.
fn check_sources(node: &Node) -> Result<()> {
    node.set_sysctl("net.ipv4.conf.all.rp_filter", "2")
}

/// Creates a path from a client to a task through two nodes, without any agent: a separate VXLAN link between the nodes,
/// and routes.
fn route_directly(client: &Node, entry: &Node, far: &Node, task: &Namespace) -> Result<()> {
    for (node, other, own) in [(entry, far, "10.99.1.1"), (far, entry, "10.99.1.2")] {
        let (here, there) = (node.ipv4(), other.ipv4());
        check_sources(node)?;
        run(
            node,
            &format!(
                "ip link add direct type vxlan id 77 local {here} remote {there} dstport 4790 dev eth0"
            ),
        )?;
        run(node, &format!("ip address add {own}/30 dev direct"))?;
        run(node, "ip link set direct up")?;
        for link in ["eth0", "direct"] {
            node.set_sysctl(&format!("net.ipv4.conf.{link}.forwarding"), "1")?;
        }
    }
    run(client, &format!("ip route add 10.99.0.0/24 via {}", entry.ipv4()))?;
    let client = client.ipv4();
    run(entry, "ip route add 10.99.0.0/24 via 10.99.1.2")?;
    run(far, &format!("ip route add {client} via 10.99.1.1"))?;

    run(
        far,
        &format!(
            "ip link add direct-task mtu {MTU} type veth peer name direct netns {}",
            task.name()
        ),
    )?;
    run(far, "ip address add 10.99.0.1/24 dev direct-task")?;
    run(far, "ip link set direct-task up")?;
    far.set_sysctl("net.ipv4.conf.direct-task.forwarding", "1")?;
    run(task, &format!("ip link set direct mtu {MTU} up"))?;
    run(task, &format!("ip address add {DIRECT_TASK}/24 dev direct"))?;
    run(task, &format!("ip route add {client} via 10.99.0.1"))
}

fn run(inside: &Namespace, line: &str) -> Result<()> {
    inside.run(line.split(' ')).map(drop)
}
