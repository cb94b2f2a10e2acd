//! Clusters of agents with tasks, and methods to query them.

mod docker;
mod machine;
mod theft;
mod wait;

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use portolan_testbed::{
    Lab, Namespace, Node, Output, Process, Signal, binary, http_get, wait_until,
};
use serde_json::Value;

use crate::{Plane, answers::whoami_server};
use machine::{Machine, machines};

pub(crate) use docker::{which, words};
pub use machine::Machines;
pub use wait::rows;

/// The deadline for things that must happen but may take a while.
pub const PATIENCE: Duration = Duration::from_mins(1);
/// The file of an installed program in a node's directory, see [`Cluster::install`].
const PROGRAM: &str = "portolan";
/// The port of `/metrics` and the status page, on the underlay address of each node.
pub const HTTP_PORT: u16 = 7947;

/// The options of a cluster.
#[derive(Debug, Clone)]
pub struct Options {
    /// The number of nodes, which are called n1, n2 and so on.
    pub nodes: usize,
    /// The software on the nodes besides the agent.
    pub machines: Machines,
    /// The plane of all nodes.
    pub plane: Plane,
    /// The MTU of the underlay, in bytes.
    pub mtu: u32,
    /// Additional arguments of every `portolan agent`.
    pub args: Vec<String>,
    /// A program and its arguments, which start every agent. If empty, agents are started directly.
    pub under: Vec<String>,
    /// True if agents get the shared key, and the addresses of other nodes to join.
    pub shared_key: bool,
}

impl Options {
    /// Creates options for this many nodes without other software, with the relay alone.
    pub fn nodes(nodes: usize) -> Self {
        Self {
            nodes,
            machines: Machines::Bare,
            plane: Plane::Relay,
            mtu: 1500,
            args: Vec::new(),
            under: Vec::new(),
            shared_key: true,
        }
    }

    /// Sets the software on the nodes.
    #[must_use]
    pub fn on(mut self, machines: Machines) -> Self {
        self.machines = machines;
        self
    }

    /// Sets the plane.
    #[must_use]
    pub fn plane(mut self, plane: Plane) -> Self {
        self.plane = plane;
        self
    }

    /// Sets the MTU of the underlay. The default is 1500 bytes.
    #[must_use]
    pub fn mtu(mut self, mtu: u32) -> Self {
        self.mtu = mtu;
        self
    }

    /// Starts every agent through another program. `words` are the program and its arguments. The agent's command line
    /// follows them.
    #[must_use]
    pub fn under(mut self, words: Vec<String>) -> Self {
        self.under = words;
        self
    }

    /// Adds arguments for every agent.
    #[must_use]
    pub fn args(mut self, args: &[&str]) -> Self {
        self.args.extend(args.iter().map(|a| (*a).to_owned()));
        self
    }
}

/// A machine of the cluster and its agent.
struct Member {
    // Dropped first, so that the agent is killed before its machine is removed.
    agent: Option<Process>,
    plane: Plane,
    machine: Machine,
}

/// A running cluster. Drop kills the agents and removes everything.
pub struct Cluster {
    // Dropped first, so that agents are killed before their namespaces are removed.
    members: Vec<Member>,
    options: Options,
    /// The nodes whose engine the test makes differ from what the agent assumes.
    altered_engines: Vec<usize>,
    /// The client's machine.
    pub client: Node,
    /// The lab of all machines.
    pub lab: Lab,
}

/// A task and its namespace.
pub struct Task {
    /// The task's program, if the cluster started it.
    pub program: Option<Process>,
    /// The task's namespace.
    pub netns: Namespace,
    /// The task's node, counted from 0.
    pub node: usize,
    /// The task's id.
    pub id: String,
    /// The network and address of each endpoint.
    pub endpoints: Vec<(String, String)>,
}

impl Task {
    /// Returns the task's address on a network.
    pub fn address(&self, network: &str) -> Result<&str> {
        let found = self.endpoints.iter().find(|(name, _)| name == network);
        let (_, address) =
            found.with_context(|| format!("task {} is not on {network}", self.id))?;
        Ok(address)
    }

    /// Removes the task's namespace and everything that runs there, like the removal of a container. No agent is told.
    pub fn remove(self) -> Result<()> {
        // An open `Process` would keep the namespace alive.
        drop(self.program);
        self.netns.remove()
    }
}

impl Cluster {
    /// Starts a cluster. Waits until every node is ready and knows all others.
    pub fn start(prefix: &str, options: Options) -> Result<Self> {
        let mut cluster = Self::prepare(prefix, options)?;
        for node in 0..cluster.members.len() {
            cluster.start_agent(node)?;
        }
        cluster.wait_ready()?;
        Ok(cluster)
    }

    /// Starts a cluster, and applies a stack file on n1.
    pub fn with_stack(prefix: &str, options: Options, stack: &str) -> Result<Self> {
        let cluster = Self::start(prefix, options)?;
        cluster.apply(0, stack)?;
        Ok(cluster)
    }

    /// Like [`Cluster::with_stack`]. Also starts a task of the service `web` on each of these nodes, and waits until
    /// all nodes serve them. The task on n1 has the label `a1`, and so on.
    pub fn with_web<const N: usize>(
        prefix: &str,
        options: Options,
        stack: &str,
        nodes: [usize; N],
    ) -> Result<(Self, [Task; N])> {
        let mut cluster = Self::with_stack(prefix, options, stack)?;
        let tasks =
            nodes.iter().map(|node| cluster.whoami(&format!("a{}", node + 1), *node, "web"));
        let tasks = tasks.collect::<Result<Vec<_>>>()?;
        cluster.wait_served("web", N)?;
        Ok((cluster, tasks.try_into().ok().context("not one task for each node")?))
    }

    /// Creates the machines of a cluster without starting agents.
    pub fn prepare(prefix: &str, options: Options) -> Result<Self> {
        let lab = Lab::unique(prefix)?.with_mtu(options.mtu);
        let client = lab.client("c1")?;
        let machines = machines(&lab, options.machines, options.nodes)?;
        let members = machines.into_iter().map(|machine| Member {
            agent: None,
            plane: options.plane,
            machine,
        });
        let members = members.collect();
        let cluster = Self { members, options, altered_engines: Vec::new(), client, lab };
        for i in 0..cluster.members.len() {
            cluster.write_key(i, &"6b".repeat(32))?;
        }
        Ok(cluster)
    }

    /// Writes a node's gossip key of 64 hexadecimal digits.
    pub fn write_key(&self, node: usize, key: &str) -> Result<()> {
        let path = self.file(node, "key");
        fs::write(&path, format!("{key}\n")).with_context(|| path.display().to_string())?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        Ok(())
    }

    /// Returns true if the agents get the shared key.
    pub fn has_shared_key(&self) -> bool {
        self.options.shared_key
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns true if there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns a node's machine. Nodes are counted from 0.
    pub fn node(&self, node: usize) -> &Node {
        self.members[node].machine.node()
    }

    /// Returns a node's plane.
    pub fn plane(&self, node: usize) -> Plane {
        self.members[node].plane
    }

    /// Sets a node's plane. It applies from the agent's next start on.
    pub fn set_plane(&mut self, node: usize, plane: Plane) {
        self.members[node].plane = plane;
    }

    /// Returns the directory in which a node's fast path is pinned. The agent mounts a BPF file system there.
    pub fn bpf_dir(&self, node: usize) -> PathBuf {
        self.file(node, "bpf")
    }

    /// Returns the directory in [`Cluster::bpf_dir`] that contains the pins of a node's fast path.
    ///
    /// # Errors
    /// Fails if nothing is pinned.
    pub fn layout_dir(&self, node: usize) -> Result<PathBuf> {
        for layout in fs::read_dir(self.bpf_dir(node))? {
            let layout = layout?.path();
            if layout.join("flows").exists() {
                return Ok(layout);
            }
        }
        bail!("nothing is pinned")
    }

    /// Returns true if tasks have to see the client's own address on connections to this address.
    pub fn keeps_client_addresses(&self, to: SocketAddr) -> bool {
        let own = self.members.iter().find(|m| m.machine.node().ipv4() == to.ip());
        let plane = own.map_or(self.options.plane, |member| member.plane);
        plane == Plane::Ebpf && to.is_ipv4() && !to.ip().is_loopback()
    }

    /// Returns the path of a file in a node's directory. The directory is removed with the node.
    pub fn file(&self, node: usize, name: &str) -> PathBuf {
        self.members[node].machine.dir().join(name)
    }

    /// Installs a version of `portolan` on a node. Nodes without one use the program under test.
    ///
    /// # Errors
    /// Fails if the file cannot be copied.
    pub fn install(&self, node: usize, program: &Path) -> Result<()> {
        let installed = self.file(node, PROGRAM);
        let part = installed.with_extension("part");
        fs::copy(program, &part).with_context(|| program.display().to_string())?;
        // A running program's file cannot be written to, but replaced.
        fs::rename(part, installed).map_err(Into::into)
    }

    /// Returns the path of a node's `portolan`.
    pub fn program(&self, node: usize) -> Result<PathBuf> {
        let installed = self.file(node, PROGRAM);
        if installed.exists() { Ok(installed) } else { binary() }
    }

    /// Starts a node's agent, with the state of its last run.
    pub fn start_agent(&mut self, node: usize) -> Result<()> {
        self.start_agent_with(node, &[])
    }

    /// Starts a node's agent with additional arguments.
    pub fn start_agent_with(&mut self, node: usize, args: &[&str]) -> Result<()> {
        let machine = &self.members[node].machine;
        let mut command = match self.options.under.split_first() {
            None => machine.command(&self.program(node)?),
            Some((program, words)) => {
                let mut command = machine.command(program.as_ref());
                command.args(words).arg(self.program(node)?);
                command
            }
        };
        command.arg("agent");
        // The programs of `Options::under` find the node's directory by this first option.
        if self.options.shared_key {
            command.arg("--key-file").arg(self.file(node, "key"));
        }
        command
            .arg("--state-dir")
            .arg(self.file(node, "state"))
            .arg("--socket")
            .arg(self.file(node, "agent.sock"))
            .args(["--http", &format!("0.0.0.0:{HTTP_PORT}")]);
        // Add these flags only if the caller did not, because a flag may appear only once.
        let given =
            |flag: &str| args.contains(&flag) || self.options.args.iter().any(|a| a == flag);
        if !given("--plane") {
            command.args(["--plane", self.plane(node).word()]);
        }
        if self.options.machines == Machines::Bare && !given("--docker") {
            // The machine's own Docker engine is not part of the test.
            command.arg("--no-docker");
        }
        if !given("--bpf-dir") {
            command.arg("--bpf-dir").arg(self.bpf_dir(node));
        }
        // In a Swarm the agent gets these settings from the engine.
        if self.options.machines != Machines::Swarm && !given("--name") {
            command.args(["--name", self.node(node).label()]);
        }
        if self.options.machines != Machines::Swarm && !given("--advertise") {
            command.args(["--advertise", &self.node(node).ipv4().to_string()]);
            let others = (0..self.len()).filter(|i| *i != node).take(3);
            let join: Vec<_> = others.map(|i| self.node(i).ipv4().to_string()).collect();
            if !join.is_empty() && self.options.shared_key {
                command.args(["--join", &join.join(",")]);
            }
        }
        command.args(&self.options.args).args(args);
        let agent = self.node(node).spawn(&mut command)?;
        self.members[node].agent = Some(agent);
        Ok(())
    }

    /// Returns a node's agent, which must be running.
    pub fn agent(&mut self, node: usize) -> Result<&mut Process> {
        let agent = self.members[node].agent.as_mut();
        agent.with_context(|| format!("n{} has no agent", node + 1))
    }

    /// Restarts a node's agent in place with SIGHUP, and waits until all agents are ready.
    pub fn reload(&mut self, node: usize) -> Result<()> {
        let agent = self.agent(node)?;
        let before = agent.log_text()?.len();
        agent.signal(Signal::HUP)?;
        wait_until(PATIENCE, "the agent starts again", || {
            Ok(agent.log_text()?[before..].contains("portolan starts").then_some(()))
        })?;
        self.wait_ready()
    }

    /// Kills a node's agent, as a crash would.
    pub fn kill_agent(&mut self, node: usize) -> Result<()> {
        self.refuse_false_alarm(node)?;
        let mut agent = self.members[node].agent.take().context("no agent")?;
        agent.kill()?;
        Ok(())
    }

    /// Stops a node's agent with SIGTERM, as an operator would.
    pub fn stop_agent(&mut self, node: usize, within: Duration) -> Result<()> {
        self.refuse_false_alarm(node)?;
        let mut agent = self.members[node].agent.take().context("no agent")?;
        agent.terminate(within)?;
        Ok(())
    }

    /// Runs `portolan ARGS` against a node's agent, and accepts any exit status.
    pub fn try_cli(&self, node: usize, args: &[&str]) -> Result<Output> {
        let (program, socket) = (self.program(node)?, self.file(node, "agent.sock"));
        let mut line = vec![text(&program), "--socket".to_owned(), text(&socket)];
        line.extend(args.iter().map(|a| (*a).to_owned()));
        self.node(node).output(line)
    }

    /// Runs `portolan ARGS` against a node's agent. The command must succeed.
    pub fn cli(&self, node: usize, args: &[&str]) -> Result<String> {
        let output = self.try_cli(node, args)?;
        ensure!(
            output.status.success(),
            "n{}: portolan {args:?}: {}\n{}{}",
            node + 1,
            output.status,
            output.stdout,
            output.stderr
        );
        Ok(output.stdout)
    }

    /// Runs `portolan ARGS --format json` against a node's agent.
    pub fn json(&self, node: usize, args: &[&str]) -> Result<Value> {
        let mut args = args.to_vec();
        args.extend(["--format", "json"]);
        let text = self.cli(node, &args)?;
        serde_json::from_str(&text).with_context(|| format!("portolan {args:?} printed {text}"))
    }

    /// Applies a stack file on a node.
    pub fn apply(&self, node: usize, stack: &str) -> Result<String> {
        let path = self.file(node, "stack.yml");
        fs::write(&path, stack)?;
        self.cli(node, &["apply", "-f", &text(&path)])
    }

    /// Creates a namespace and registers it as a task of a service on a node. The caller starts the task's program.
    pub fn task(&mut self, label: &str, node: usize, service: &str) -> Result<Task> {
        let netns = self.lab.task(label)?;
        self.add_task(netns, node, service)
    }

    /// Registers a namespace as a task of a service on a node. A program may already run there.
    pub fn add_task(&self, netns: Namespace, node: usize, service: &str) -> Result<Task> {
        let path = text(&netns.path());
        let row = self.json(node, &["task", "add", service, "--netns", &path])?;
        let id = row["id"].as_str().context("no id")?.to_owned();
        let endpoints = row["endpoints"].as_array().context("no endpoints")?;
        let part = |e: &Value, i: usize| e[i].as_str().unwrap_or_default().to_owned();
        let endpoints = endpoints.iter().map(|e| (part(e, 0), part(e, 1))).collect();
        Ok(Task { program: None, netns, node, id, endpoints })
    }

    /// Creates a task that runs `portolan whoami` on port 80, TCP and UDP.
    pub fn whoami(&mut self, label: &str, node: usize, service: &str) -> Result<Task> {
        let netns = self.lab.task(label)?;
        let program = whoami_server(&netns, label, 80)?;
        let task = self.add_task(netns, node, service)?;
        Ok(Task { program: Some(program), ..task })
    }

    /// Drains a task, waits until it has ended, and removes its namespace with everything that runs there.
    pub fn retire(&self, task: Task) -> Result<()> {
        self.cli(task.node, &["task", "drain", &task.id])?;
        self.wait_for(task.node, "the end of a drain", &["tasks"], |rows| {
            let mut rows = rows.as_array().into_iter().flatten();
            rows.all(|row| row["id"] != *task.id)
        })?;
        task.remove()
    }

    /// Returns the number of packets that a node's VXLAN link has received. The programs of the fast path take others out
    /// of the tunnel before that.
    pub fn unpacked_by_kernel(&self, node: usize) -> Result<u64> {
        let shown = self.node(node).output(["ip", "-s", "-j", "link", "show", "ptvx"])?.stdout;
        let links: Value = serde_json::from_str(&shown)?;
        let packets = links.pointer("/0/stats64/rx/packets").and_then(Value::as_u64);
        packets.context("no counter")
    }

    /// Returns the sum of a metric on a node, over all samples whose lines contain all `labels`.
    pub fn metric(&self, node: usize, name: &str, labels: &[&str]) -> Result<f64> {
        let samples = self.samples(node, name)?;
        let all =
            samples.iter().filter(|(line, _)| labels.iter().all(|label| line.contains(label)));
        Ok(all.map(|(_, value)| value).sum())
    }

    /// Returns the packet counters of a node's fast path by reason, without those that are zero.
    pub fn fast_path_counters(&self, node: usize) -> Result<BTreeMap<String, u64>> {
        let samples = self.samples(node, "portolan_fast_path_packets_total")?;
        let reason = |labels: &str| labels.split('"').nth(1).unwrap_or_default().to_owned();
        let counted = samples.iter().map(|(labels, value)| (reason(labels), *value as u64));
        Ok(counted.filter(|(_, count)| *count > 0).collect())
    }

    /// Returns the labels and values of a metric.
    fn samples(&self, node: usize, name: &str) -> Result<Vec<(String, f64)>> {
        let target = format!("{}/metrics", self.node(node).at(HTTP_PORT));
        let body = http_get(&self.client, &target)?.body;
        let sample = |line: &str| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            let named = labels.is_empty() || labels.starts_with('{');
            Some((labels.to_owned(), value.parse().ok().filter(|_| named)?))
        };
        Ok(body.lines().filter_map(sample).collect())
    }

    /// Returns the hash of all records on a node.
    pub fn table_hash(&self, node: usize) -> Result<String> {
        let status = self.json(node, &["status"])?;
        Ok(status["table_hash"].as_str().context("no table hash")?.to_owned())
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
