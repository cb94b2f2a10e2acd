//! The demo's namespaces and the processes in them.

use std::{
    env, fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use portolan_api::{Applied, NetworkRow, NodeRow, PlaneRow, ServiceRow, Status, TaskRow};
use portolan_testbed::{Lab, Namespace, Node, Process, Protocol, Signal, http_get, output_within};
use serde::de::{DeserializeOwned, IgnoredAny};

use super::{
    plan::{Plan, PlannedTask, STACK, STATUS_PORT, TARGET_PORT, WEB_PORT},
    progress::Notes,
    stop::Stop,
};

/// The prefix of the namespaces: `pt-demo-n1`.
pub(super) const PREFIX: &str = "demo";
/// The time limit for each step.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that the kernel may take to load the fast path. It verifies the programs of all agents
/// at the same time.
const LOADING: Duration = Duration::from_mins(2);
/// The time that the agents have to leave. After it they are killed.
const LEAVING: Duration = Duration::from_secs(8);

/// The nodes, tasks and client of the demo. Fields are dropped in order: processes before their
/// namespaces, and the lab last.
#[derive(Debug)]
pub(super) struct Cluster {
    tasks: Vec<Task>,
    agents: Vec<Agent>,
    client: Node,
    program: PathBuf,
    lab: Lab,
}

/// A node and its agent.
#[derive(Debug)]
pub(super) struct Agent {
    process: Option<Process>,
    socket: PathBuf,
    node: Node,
}

/// A running task.
#[derive(Debug)]
pub(super) struct Task {
    process: Process,
    id: String,
    pub planned: PlannedTask,
    /// The network and address of each endpoint.
    pub endpoints: Vec<(String, IpAddr)>,
    pub namespace: Namespace,
}

impl Cluster {
    /// Removes what an earlier demo left behind, and creates the namespaces.
    pub(super) fn new(plan: &Plan) -> Result<Self> {
        let program = env::current_exe().context("cannot find the portolan binary")?;
        let lab = Lab::new(PREFIX)?;
        let join = |name: &String| -> Result<Agent> {
            let node = lab.node(name)?;
            Ok(Agent { process: None, socket: node.dir().join("admin.sock"), node })
        };
        let agents = plan.nodes.iter().map(join).collect::<Result<_>>()?;
        Ok(Self { tasks: Vec::new(), agents, client: lab.client("c1")?, program, lab })
    }

    pub(super) fn agents(&self) -> &[Agent] {
        &self.agents
    }

    pub(super) fn tasks(&self) -> &[Task] {
        &self.tasks
    }

    pub(super) fn client(&self) -> &Node {
        &self.client
    }

    pub(super) fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Returns the path of this program, for commands to try.
    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the path of the stack file.
    pub(super) fn stack_file(&self) -> PathBuf {
        self.lab.switch().dir().join("demo.yml")
    }

    /// Returns the ids of all processes that were started.
    pub(super) fn pids(&self) -> Vec<u32> {
        let agents = self.agents.iter().filter_map(|agent| agent.process.as_ref());
        agents.chain(self.tasks.iter().map(|task| &task.process)).map(Process::pid).collect()
    }

    /// Starts the agents with a common key. Each one joins all the others.
    pub(super) fn start_agents(&mut self) -> Result<()> {
        let key_file = self.lab.switch().dir().join("key");
        let mut keygen = Command::new(&self.program);
        output_within(clean(keygen.arg("keygen").arg(&key_file)), STEP_TIMEOUT)?.success()?;
        let addresses: Vec<String> =
            self.agents.iter().map(|a| a.node.ipv4().to_string()).collect();
        for agent in &mut self.agents {
            let own = agent.node.ipv4().to_string();
            let others: Vec<&str> =
                addresses.iter().filter(|a| **a != own).map(String::as_str).collect();
            let dir = agent.node.dir();
            let mut command = agent.node.command(&self.program);
            clean(&mut command)
                .args(["agent", "--name", agent.node.label(), "--advertise", &own])
                .args(["--http", &format!("0.0.0.0:{STATUS_PORT}")])
                .arg("--key-file")
                .arg(&key_file)
                .arg("--state-dir")
                .arg(dir.join("state"))
                .arg("--socket")
                .arg(&agent.socket)
                .args(["--plane", "auto", "--no-docker"])
                .arg("--bpf-dir")
                .arg(dir.join("bpf"));
            if !others.is_empty() {
                command.args(["--join", &others.join(",")]);
            }
            agent.process = Some(agent.node.spawn(&mut command)?);
        }
        Ok(())
    }

    /// Waits until every agent is ready.
    pub(super) fn wait_ready(&self, stop: &Stop, notes: &mut Notes) -> Result<()> {
        self.wait_each(STEP_TIMEOUT, stop, notes, "is ready", |agent| {
            let answer = http_get(&agent.node, &format!("127.0.0.1:{STATUS_PORT}/readyz"))?;
            if answer.status != 200 {
                bail!("{}", answer.body.trim());
            }
            Ok(())
        })
    }

    /// Waits until every agent sees all members as alive.
    pub(super) fn wait_members(&self, stop: &Stop, notes: &mut Notes) -> Result<()> {
        self.wait_each(STEP_TIMEOUT, stop, notes, "knows all members", |agent| {
            let nodes: Vec<NodeRow> = self.call(agent, &["nodes"])?;
            let alive = nodes.iter().filter(|node| node.membership == "alive").count();
            if alive < self.agents.len() {
                bail!("{alive} of {} are alive", self.agents.len());
            }
            Ok(())
        })
    }

    /// Applies the stack file on the first node.
    pub(super) fn apply(&self) -> Result<()> {
        let file = self.stack_file();
        fs::write(&file, STACK).with_context(|| file.display().to_string())?;
        let file = file.to_string_lossy();
        let first = self.agents.first().context("no node")?;
        let applied: Applied = self.call(first, &["apply", "-f", &file])?;
        if !applied.problems.is_empty() {
            bail!("{}", applied.problems.join("; "));
        }
        Ok(())
    }

    /// Starts each task in a new namespace, and adds it to its node's agent.
    pub(super) fn start_tasks(
        &mut self,
        plan: &Plan,
        stop: &Stop,
        notes: &mut Notes,
    ) -> Result<()> {
        self.wait_each(STEP_TIMEOUT, stop, notes, "knows the services", |agent| {
            let services: Vec<ServiceRow> = self.call(agent, &["services"])?;
            let known = |task: &PlannedTask| services.iter().any(|s| s.name == task.service);
            match plan.tasks.iter().find(|task| !known(task)) {
                Some(task) => bail!("{} is still missing", task.service),
                None => Ok(()),
            }
        })?;
        for planned in &plan.tasks {
            notes.show(&planned.label);
            let task = self.start_task(planned)?;
            self.tasks.push(task);
        }
        Ok(())
    }

    fn start_task(&self, planned: &PlannedTask) -> Result<Task> {
        let namespace = self.lab.task(&planned.label)?;
        let port = TARGET_PORT.to_string();
        let mut command = namespace.command(&self.program);
        clean(&mut command).args(["whoami", "--http", &port, "--udp", &port]);
        let process = namespace.spawn(&mut command)?;
        let process = process.listening(TARGET_PORT)?.bound(Protocol::Udp, TARGET_PORT)?;
        let on = |agent: &&Agent| agent.name() == planned.node;
        let agent = self.agents.iter().find(on).context("no such node")?;
        let (path, slot) = (namespace.path(), planned.slot.to_string());
        let path = path.to_string_lossy();
        let add = ["task", "add", planned.service, "--netns", &path, "--slot", &slot];
        let row: TaskRow = self.call(agent, &add)?;
        let networks: Vec<NetworkRow> = self.call(agent, &["networks"])?;
        if let Some(gateway) = gateway(&networks, agent.name()) {
            namespace.set_resolver(gateway, &[], &[])?;
        }
        Ok(Task {
            process,
            id: row.id,
            planned: planned.clone(),
            endpoints: row.endpoints,
            namespace,
        })
    }

    /// Removes all tasks of a service, calls `meanwhile`, and starts new ones.
    pub(super) fn replace_tasks<T>(
        &mut self,
        service: &str,
        meanwhile: impl FnOnce(&Self) -> T,
    ) -> Result<T> {
        let old: Vec<Task> =
            self.tasks.extract_if(.., |it| it.planned.service == service).collect();
        let plans: Vec<PlannedTask> = old.iter().map(|it| it.planned.clone()).collect();
        for task in old {
            let on = |agent: &&Agent| agent.name() == task.planned.node;
            let agent = self.agents.iter().find(on).context("no such node")?;
            self.call::<IgnoredAny>(agent, &["task", "rm", &task.id])?;
        }
        let result = meanwhile(self);
        for (at, planned) in plans.iter().enumerate() {
            self.tasks.insert(at, self.start_task(planned)?);
        }
        Ok(result)
    }

    /// Waits until `check` succeeds for every node, one after the other. Shows its last error
    /// meanwhile.
    pub(super) fn wait_each(
        &self,
        within: Duration,
        stop: &Stop,
        notes: &mut Notes,
        what: &str,
        check: impl Fn(&Agent) -> Result<()>,
    ) -> Result<()> {
        for agent in &self.agents {
            let what = format!("{} {what}", agent.name());
            stop.wait_until(within, &what, || {
                if !agent.is_running() {
                    return Ok(Some(Err(anyhow!("the agent on {} stopped", agent.name()))));
                }
                if let Err(error) = check(agent) {
                    notes.show(&format!("until {what}: {error:#}"));
                    return Err(error);
                }
                Ok(Some(Ok(())))
            })??;
        }
        Ok(())
    }

    /// Waits until the kernel has loaded or refused the fast path on every node, and each node
    /// serves its published ports on its fastest working plane. If the kernel takes too long, the
    /// relay continues to serve them.
    pub(super) fn wait_planes(&self, stop: &Stop, notes: &mut Notes) -> Result<()> {
        let loaded = self.wait_each(LOADING, stop, notes, "has loaded its fast path", |agent| {
            let status: Status = self.call(agent, &["status"])?;
            match status.planes.iter().find(|plane| plane.loading) {
                Some(plane) => bail!("{}", plane.reason),
                None => Ok(()),
            }
        });
        if loaded.is_err() && self.agents.iter().all(Agent::is_running) && !stop.is_requested() {
            return Ok(());
        }
        loaded?;
        self.wait_each(STEP_TIMEOUT, stop, notes, "serves its ports", |agent| {
            let status: Status = self.call(agent, &["status"])?;
            let plane = plane_of(&status);
            let elsewhere = status.ports.iter().find(|port| {
                port.frontend.starts_with(&format!("*:{WEB_PORT}/")) && port.plane != plane.plane
            });
            match elsewhere {
                Some(port) => bail!(
                    "{}: {}",
                    port.frontend,
                    port.plane_reason.as_deref().unwrap_or("not yet")
                ),
                None => Ok(()),
            }
        })
    }

    /// Returns the fastest working plane of a node. The reason is always that of the fast path.
    pub(super) fn plane(&self, agent: &Agent) -> Result<PlaneRow> {
        Ok(plane_of(&self.call(agent, &["status"])?))
    }

    /// Runs a command of this program against an agent, and parses its output.
    pub(super) fn call<T: DeserializeOwned>(&self, agent: &Agent, args: &[&str]) -> Result<T> {
        let mut command = Command::new(&self.program);
        clean(&mut command)
            .arg("--socket")
            .arg(&agent.socket)
            .args(args)
            .args(["--format", "json"]);
        let output = output_within(&mut command, STEP_TIMEOUT)?.success()?;
        serde_json::from_str(&output.stdout).with_context(|| {
            format!("`{}` printed unexpected output: {}", output.command, output.stdout)
        })
    }

    /// Makes all agents leave at the same time, and removes everything.
    pub(super) fn stop(mut self) {
        let deadline = Instant::now() + LEAVING;
        for agent in &self.agents {
            // Ignore errors: an agent that does not leave is killed with its namespace.
            agent.process.as_ref().and_then(|process| process.signal(Signal::TERM).ok());
        }
        for agent in &mut self.agents {
            let left = deadline.saturating_duration_since(Instant::now());
            agent.process.as_mut().and_then(|process| process.wait(left).ok());
        }
    }
}

impl Agent {
    /// Returns the node's name.
    pub(super) fn name(&self) -> &str {
        self.node.label()
    }

    pub(super) fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the path of the admin socket.
    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Returns the node's address on the underlay, with a port.
    pub(super) fn at(&self, port: u16) -> SocketAddr {
        self.node.at(port)
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.as_ref().is_some_and(Process::is_running)
    }

    /// Returns the last lines of its log, for messages.
    pub(super) fn log_tail(&self) -> String {
        match &self.process {
            Some(process) => process.log_tail(),
            None => format!("{} has no agent yet", self.name()),
        }
    }
}

impl Task {
    /// Returns the name of its namespace.
    pub(super) fn namespace(&self) -> &str {
        self.namespace.name()
    }
}

/// Returns the fastest working plane of a node. The reason is always that of the fast path.
fn plane_of(status: &Status) -> PlaneRow {
    let of = |plane: &str| status.planes.iter().find(|row| row.plane == plane);
    let (relay, ebpf) = (of("relay"), of("ebpf"));
    let reason = ebpf.map(|row| row.reason.clone()).unwrap_or_default();
    match ebpf.filter(|row| row.serving).or(relay) {
        Some(row) => PlaneRow { reason, ..row.clone() },
        None => {
            PlaneRow { plane: String::new(), serving: false, loading: false, reason, frontends: 0 }
        }
    }
}

/// Returns the address at which a node answers DNS queries of tasks on the network `default`. It is
/// the first address of the node's slice.
fn gateway(networks: &[NetworkRow], node: &str) -> Option<IpAddr> {
    let network = networks.iter().find(|network| network.name == "default")?;
    let (_, slices) = network.slices.iter().find(|(name, _)| name == node)?;
    slices.first()?.split('/').next()?.parse().ok()
}

/// Removes the user's `PORTOLAN_*` variables from the environment of a command.
fn clean(command: &mut Command) -> &mut Command {
    for (key, _) in env::vars_os() {
        if key.to_string_lossy().starts_with("PORTOLAN_") {
            command.env_remove(key);
        }
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateway_is_the_first_address_of_the_node_s_slice() {
        let network = |name: &str, slice: &str| NetworkRow {
            name: name.to_owned(),
            vni: 4097,
            subnet: "10.235.16.0/20".to_owned(),
            internal: false,
            slices: vec![("n2".to_owned(), vec![slice.to_owned()])],
            endpoints: 0,
            problems: Vec::new(),
        };
        let networks = [network("ingress", "10.208.1.0/24"), network("default", "10.235.16.64/26")];
        assert_eq!(gateway(&networks, "n2"), Some([10, 235, 16, 64].into()));
        assert_eq!(gateway(&networks, "n1"), None);
    }
}
