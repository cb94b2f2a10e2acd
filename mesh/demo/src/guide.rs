//! Suggests commands to try, and opens ports through which the user reaches the namespaces.

use std::{
    env, fmt,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::Result;
use portolan_testbed::{Forward, Node, Protocol};

use super::{
    cluster::{Agent, Cluster},
    plan::{HOST_PORT, Plan, STATUS_PORT, WEB_PORT},
};

/// The preferred ports on 127.0.0.1 are these plus the node's number: node 1 has 18081 and 17941.
const WEB_BASE: u16 = 18_080;
const STATUS_BASE: u16 = 17_940;

/// Commands for the user. Dropping the guide closes the forwarded ports.
#[derive(Debug)]
pub(super) struct Guide {
    nodes: Vec<ForwardedPorts>,
    client: String,
    client_address: Ipv4Addr,
    task: String,
    host_node: SocketAddr,
    program: PathBuf,
    socket: PathBuf,
    stack: PathBuf,
}

/// The forwarded ports of one node.
#[derive(Debug)]
struct ForwardedPorts {
    name: String,
    at: SocketAddr,
    tcp: Forward,
    udp: Forward,
    status: Forward,
}

impl Guide {
    /// Forwards ports to each node.
    pub(super) fn open(cluster: &Cluster, plan: &Plan) -> Result<Self> {
        let numbered = (1_u16..).zip(cluster.agents());
        let nodes = numbered.map(|(number, agent)| ForwardedPorts::open(cluster, agent, number));
        let host = cluster.agents().iter().find(|agent| plan.host_task(agent.name()).is_some());
        let first = cluster.agents().first();
        let task = cluster.tasks().first();
        Ok(Self {
            nodes: nodes.collect::<Result<_>>()?,
            client: cluster.client().name().to_owned(),
            client_address: cluster.client().ipv4(),
            task: task.map(|task| task.namespace().to_owned()).unwrap_or_default(),
            host_node: host.map_or_else(|| (Ipv4Addr::LOCALHOST, 0).into(), |a| a.at(HOST_PORT)),
            program: as_typed(cluster.program()),
            socket: first.map(|agent| agent.socket().to_owned()).unwrap_or_default(),
            stack: cluster.stack_file(),
        })
    }
}

impl ForwardedPorts {
    fn open(cluster: &Cluster, agent: &Agent, number: u16) -> Result<Self> {
        let (web, status) = (agent.at(WEB_PORT), agent.at(STATUS_PORT));
        let open = |base, target, protocol| {
            forward(cluster, agent.node(), base + number, target, protocol)
        };
        Ok(Self {
            name: agent.name().to_owned(),
            at: web,
            tcp: open(WEB_BASE, web, Protocol::Tcp)?,
            udp: open(WEB_BASE, web, Protocol::Udp)?,
            status: open(STATUS_BASE, status, Protocol::Tcp)?,
        })
    }
}

/// Forwards this port of 127.0.0.1 or, if it is taken, any free one.
fn forward(
    cluster: &Cluster,
    to: &Node,
    port: u16,
    target: SocketAddr,
    protocol: Protocol,
) -> Result<Forward> {
    let open =
        |port| cluster.lab().forward((Ipv4Addr::LOCALHOST, port).into(), to, target, protocol);
    open(port).or_else(|_| open(0))
}

/// Returns the path of a program relative to the current directory, if it is below it.
fn as_typed(program: &Path) -> PathBuf {
    let here = env::current_dir().unwrap_or_default();
    program.strip_prefix(here).unwrap_or(program).to_owned()
}

impl fmt::Display for Guide {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, task, host_node, .. } = self;
        let (program, socket, stack) =
            (self.program.display(), self.socket.display(), self.stack.display());
        writeln!(f, "From your own shell, on 127.0.0.1:\n")?;
        for ForwardedPorts { name, tcp, udp, status, .. } in &self.nodes {
            writeln!(
                f,
                "  {name:<4} curl http://{}   udp {}   status page http://{}",
                tcp.local_addr(),
                udp.local_addr(),
                status.local_addr(),
            )?;
        }
        writeln!(
            f,
            "\nFrom the client, as root (every node answers, and the tasks take turns):\n"
        )?;
        for node in self.nodes.iter().take(1) {
            writeln!(f, "  ip netns exec {client} curl http://{}", node.at)?;
            writeln!(f, "  echo hi | ip netns exec {client} socat -t2 - UDP:{}", node.at)?;
        }
        writeln!(
            f,
            "  ip netns exec {client} curl http://{host_node}   (host mode: only this node answers)"
        )?;
        writeln!(f, "\nWith the first node's agent, as root:\n")?;
        writeln!(
            f,
            "  {program} --socket {socket} status   (or map, nodes, networks, services, tasks)"
        )?;
        writeln!(f, "  {program} --socket {socket} apply -f {stack}   (after editing the file)")?;
        writeln!(f, "  {program} --socket {socket} top   (the busiest ports and clients)")?;
        writeln!(
            f,
            "  {program} --socket {socket} ban {} --for 30s   (blocks the client on every node)",
            self.client_address
        )?;
        writeln!(f, "\nFrom a task, by service name:\n")?;
        write!(f, "  ip netns exec {task} curl http://web")
    }
}
