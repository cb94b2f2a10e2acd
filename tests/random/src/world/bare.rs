//! The world of network namespaces, in which an operator applies stack files and adds tasks.

use std::{
    collections::BTreeMap,
    env, fs,
    net::IpAddr,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, SmallDisk, rows};
use portolan_testbed::{Namespace, Node, Process, Signal, binary};
use serde_json::json;

use super::{ACTION_TIMEOUT, SERVER, World, add_namespace, declaration, host};
use crate::{
    model::{
        Absence, Client, NODES, Name, Server, Service, Setup, State, Step, Table, Target, Task,
        TaskId, Transition,
    },
    places::Places,
};

/// The time for which an update leaves a service without a task.
const UPDATE_GAP: Duration = Duration::from_millis(1500);
/// Starts an agent that sees the file `boot` of its node as the id of the kernel's boot, and finds the test's `nft` first.
const LAUNCHER: &str = r#"boot=${4%/state}/boot
[ ! -e "$boot" ] || mount --bind "$boot" /proc/sys/kernel/random/boot_id
PATH=$0:$PATH exec "$@""#;
const SLOW_NFT: &str = "#!/bin/sh\nsleep 0.15\nPATH=${PATH#*:} exec nft \"$@\"\n";

/// The namespaces on the nodes.
#[derive(Default)]
pub(super) struct Sandboxes {
    tasks: BTreeMap<TaskId, Sandbox>,
    /// The IDs that the agents have given to the tasks.
    ids: BTreeMap<TaskId, String>,
    containers: BTreeMap<usize, Sandbox>,
    /// The attached namespace, and its ID.
    attached: Option<(Namespace, String)>,
    /// The network of each node before its first agent.
    pristine: [String; NODES],
    boots: u32,
    /// The state directories, if they can be filled.
    disks: Vec<SmallDisk>,
}

/// A server and its namespace.
struct Sandbox {
    // Dropped first, because it keeps the namespace open.
    _server: Process,
    home: Home,
}

enum Home {
    Namespace(Namespace),
    /// A machine beside the nodes.
    Machine(Node),
}

impl Home {
    fn namespace(&self) -> &Namespace {
        match self {
            Self::Namespace(namespace) => namespace,
            Self::Machine(machine) => machine,
        }
    }
}

/// Creates the machines, without agents.
pub(super) fn machines(setup: &Setup, folder: &Path) -> Result<Cluster> {
    let programs = folder.join("bin");
    fs::create_dir(&programs)?;
    if setup.slow_nft {
        fs::write(programs.join("nft"), SLOW_NFT)?;
        fs::set_permissions(programs.join("nft"), fs::Permissions::from_mode(0o755))?;
    }
    let under = [
        "unshare",
        "--mount",
        "--propagation",
        "slave",
        "sh",
        "-c",
        LAUNCHER,
        &programs.to_string_lossy(),
    ];
    let options = Options::nodes(NODES).under(under.map(str::to_owned).into());
    Cluster::prepare("model", Options { shared_key: false, ..options })
}

impl World {
    /// Founds the cluster on the first node, and joins the others with tokens.
    pub(super) fn found_cluster(&mut self, state: &State) -> Result<()> {
        for node in 0..NODES {
            self.boot(state, node)?;
            if self.setup.small_disks {
                // A reboot moves the state directory, so that cannot be the mount point.
                let disk = self.folder.path().join(format!("disk{node}"));
                self.bare.disks.push(SmallDisk::mount(&disk, "8m")?);
                symlink(disk, self.cluster.file(node, "state"))?;
            }
            if self.setup.previous.contains(&node) {
                let previous = env::var_os("PORTOLAN_PREVIOUS")
                    .context("the trace needs PORTOLAN_PREVIOUS")?;
                self.cluster.install(node, &PathBuf::from(previous))?;
            }
        }
        self.start_agent(state, 0, "--new-cluster")?;
        (1..NODES).try_for_each(|node| self.join(state, node))
    }

    /// Gives a machine everything that it has before its agent starts.
    fn boot(&mut self, state: &State, node: usize) -> Result<()> {
        let machine = self.cluster.node(node);
        // Without a mount of the machine, the fast path would end with the agent's mount namespace.
        fs::create_dir(self.cluster.bpf_dir(node))?;
        machine.run([
            "mount",
            "-t",
            "bpf",
            "bpf",
            &self.cluster.bpf_dir(node).to_string_lossy(),
        ])?;
        let mut container_home = None;
        if self.setup.docker.contains(&node) {
            let home = Home::Namespace(self.cluster.lab.task(&format!("plain{}", node + 1))?);
            host::imitate_docker(machine, home.namespace())?;
            container_home = Some(home);
        }
        // A machine loads its firewall before Docker publishes a port.
        self.prepare_host(state, node)?;
        if let Some(home) = container_home {
            host::publish_docker_port(self.cluster.node(node))?;
            let container = self.serve_in(home, &Server::Container(node).to_string(), 80)?;
            self.bare.containers.insert(node, container);
        }
        self.bare.pristine[node] = host::network_state(self.cluster.node(node))?;
        Ok(())
    }

    fn join(&mut self, state: &State, node: usize) -> Result<()> {
        let token = self
            .wait("the first node gives a token", || self.cluster.cli(0, &["join-token", "-q"]))?;
        self.start_agent(state, node, &format!("--join-token {token}"))
    }

    fn start_agent(&mut self, state: &State, node: usize, more: &str) -> Result<()> {
        let plane = if state.nodes[node].is_relay { "relay" } else { "auto" };
        let hold = if self.setup.hold { "10m" } else { "0" };
        let ipv6 = if self.setup.ipv6_auto { "auto" } else { "declared" };
        let line = format!(
            "--plane {plane} --zone {} --hold {hold} --ipv6-clients {ipv6} --direct-server-return={} --dns-upstream {} {more}",
            State::zone(node),
            self.setup.direct_server_return,
            self.cluster.client.ipv4(),
        );
        self.cluster.start_agent_with(node, &line.split_whitespace().collect::<Vec<_>>())
    }

    pub(super) fn act_in_namespaces(&mut self, change: Transition) -> Result<()> {
        let Transition { before, step, after } = change;
        match *step {
            Step::Create(name, _) | Step::Set(name, _) | Step::Unset(name, _) => self
                .cluster
                .apply(0, &declaration::stack_file(name, &after.services[&name]).to_string())
                .map(drop),
            Step::SetOnWorker(name, setting) | Step::SetWithMistake(name, setting) => {
                let mut service = before.services[&name].clone();
                service.settings.insert(setting.key(), setting);
                self.apply_in_vain(name, &service, matches!(step, Step::SetWithMistake(..)))
            }
            Step::Remove(name) => {
                self.cluster.cli(0, &["rm", &name.to_string()])?;
                let own = before.tasks.keys().filter(|id| id.service() == name);
                own.into_iter().try_for_each(|id| self.wait_gone(*id))
            }
            Step::StartTask(id, task) => self.add_task(id, task),
            Step::RemoveTask(id) => self.end_task(id, "rm"),
            Step::DrainTask(id) => self.end_task(id, "drain"),
            Step::LoseTask(id) => {
                // The clients' sockets keep the namespace alive, so its links would not go by themselves.
                // The agent may be quicker with the second link.
                self.namespace_of(id).output([
                    "sh",
                    "-c",
                    "ip -br link | grep -o '^pt[0-9]*' | xargs -rn1 ip link delete",
                ])?;
                self.bare.tasks.remove(&id);
                self.wait_gone(id)
            }
            Step::Update(name) => {
                let (&id, &task) =
                    after.tasks.iter().find(|(id, _)| id.service() == name).context("no task")?;
                self.end_task(id, "drain")?;
                #[expect(
                    clippy::disallowed_methods,
                    reason = "this is the gap in which clients come"
                )]
                thread::sleep(UPDATE_GAP);
                self.start_server(id, task)?;
                self.add_task(id, task)
            }
            Step::TamperInTask(id, damage) => host::tamper(
                &self.namespace_of(id).path(),
                Table::All,
                damage,
                host::TASK_RESTORATION,
            ),
            Step::FillDisk(node, true) => self.bare.disks[node].fill(),
            Step::FillDisk(node, false) => {
                self.bare.disks[node].free()?;
                self.wait("the agent has saved everything", || {
                    let status = self.json(node, "status")?;
                    let mut codes = rows(&status["findings"]).filter_map(|it| it["code"].as_str());
                    ensure!(!codes.any(|code| code.ends_with("_not_saved")), "{status}");
                    Ok(())
                })
            }
            Step::Attach(node) => {
                let namespace = self.cluster.lab.task("attached")?;
                let row =
                    self.json(node, &format!("attach app --netns {}", namespace.path().display()))?;
                self.bare.attached =
                    Some((namespace, row["id"].as_str().context("no ID")?.to_owned()));
                Ok(())
            }
            Step::Detach => {
                let (node, (_namespace, id)) =
                    before.attached.zip(self.bare.attached.take()).context("no attachment")?;
                self.cluster.cli(node, &["detach", &id]).map(drop)
            }
            _ => self.act_on_agent(change),
        }
    }

    fn act_on_agent(&mut self, Transition { before, step, after }: Transition) -> Result<()> {
        match *step {
            Step::Reload(node) => self.reload(node),
            Step::Upgrade(node) => {
                self.cluster.install(node, &binary()?)?;
                self.reload(node)
            }
            Step::Restart(node) | Step::Crash(node) | Step::SwitchPlane(node) => {
                let signal = match step {
                    Step::Restart(_) => Signal::QUIT,
                    Step::Crash(_) => Signal::KILL,
                    _ => Signal::TERM,
                };
                self.cluster.agent(node)?.signal(signal)?;
                self.cluster.agent(node)?.wait(ACTION_TIMEOUT)?;
                self.start_agent(after, node, "")
            }
            Step::DamageFile(node, file, is_deleted) => {
                self.cluster.kill_agent(node)?;
                let path = self.cluster.file(node, "state").join(Step::RESTRICTION_FILES[file]);
                // A node that never had a ban has no files for them.
                if path.exists() {
                    if is_deleted { fs::remove_file(path)? } else { fs::write(path, "{\n")? }
                }
                self.start_agent(after, node, "")
            }
            Step::DamageList(node, damage) => {
                self.cluster.kill_agent(node)?;
                host::damage_list(&self.cluster.file(node, "state"), damage)?;
                self.start_agent(after, node, "")
            }
            Step::Halt(node, Absence::Killed) => self.cluster.kill_agent(node),
            Step::Halt(node, _) => {
                self.cluster.cli(node, &["leave"])?;
                self.cluster.agent(node)?.wait(ACTION_TIMEOUT).map(drop)
            }
            Step::Resume => {
                self.start_agent(after, before.away.as_ref().context("no node is away")?.node, "")
            }
            Step::Reboot(node) => self.reboot(after, node),
            Step::Reinstall(node) => {
                self.leave_clean(before, node)?;
                self.bare.tasks.retain(|id, _| id.node() != node);
                self.cluster.cli(0, &["node", "remove", &format!("n{}", node + 1)])?;
                self.join(after, node)
            }
            _ => Ok(()),
        }
    }

    /// Applies a stack file that has a mistake, or else applies it on a restricted worker. Fails unless it is refused.
    fn apply_in_vain(&self, name: Name, service: &Service, has_mistake: bool) -> Result<()> {
        let mut stack = declaration::stack_file(name, service);
        if has_mistake {
            stack["services"][name.to_string()]["x-portolan"]["alow"] = json!(["192.0.2.0/24"]);
        }
        let file = self.folder.path().join("refused.yml");
        fs::write(&file, stack.to_string())?;
        let (node, code) = if has_mistake { (0, 2) } else { (NODES - 1, 1) };
        let output = self.try_cli(node, &format!("apply -f {}", file.display()))?;
        ensure!(
            output.status.code() == Some(code),
            "the stack file is not refused with {code}: {output:?}"
        );
        Ok(())
    }

    fn reload(&mut self, node: usize) -> Result<()> {
        let log = self.cluster.agent(node)?.log().to_owned();
        let starts =
            || Ok::<_, anyhow::Error>(fs::read_to_string(&log)?.matches("portolan starts").count());
        let earlier = starts()?;
        self.cluster.agent(node)?.signal(Signal::HUP)?;
        self.wait("the agent starts again", || {
            (starts()? > earlier).then_some(()).context("it has not started")
        })
    }

    fn reboot(&mut self, state: &State, node: usize) -> Result<()> {
        self.cluster.kill_agent(node)?;
        let own = state.tasks.iter().filter(|(id, task)| id.node() == node && !task.is_external);
        let own: Vec<(TaskId, Task)> = own.map(|(id, task)| (*id, *task)).collect();
        self.bare.tasks.retain(|id, _| own.iter().all(|(other, _)| id != other));
        self.bare.containers.remove(&node);
        let attached =
            self.bare.attached.take_if(|_| state.attached == Some(node)).map(|(_, id)| id);
        if node == 0 {
            self.vpn = None;
        }
        self.cluster.replace_machine(node)?;

        self.bare.boots += 1;
        fs::write(self.cluster.file(node, "boot"), format!("{:08x}", self.bare.boots))?;
        self.cluster.cli(node, &["boot", &self.cluster.file(node, "state").to_string_lossy()])?;
        self.boot(state, node)?;
        own.into_iter().try_for_each(|(id, task)| self.start_server(id, task))?;
        if let Some(id) = attached {
            self.bare.attached = Some((self.cluster.lab.task("attached")?, id));
        }
        self.start_agent(state, node, "")
    }

    /// Removes Portolan from a node. Fails if the node is not as it was before its first agent.
    pub(super) fn leave_clean(&mut self, state: &State, node: usize) -> Result<()> {
        let [state_dir, bpf_dir] = ["state", "bpf"].map(|name| self.cluster.file(node, name));
        let line = format!(
            "leave --clean --state-dir {} --bpf-dir {}",
            state_dir.display(),
            bpf_dir.display()
        );
        self.try_cli(node, &line)?.success()?;
        if state.has_agent(node) {
            self.cluster.agent(node)?.wait(ACTION_TIMEOUT)?;
        }
        host::is_as_before(self.cluster.node(node), &self.bare.pristine[node])?;
        let own = self
            .bare
            .tasks
            .iter()
            .filter(|(id, _)| id.node() == node && !state.tasks[id].is_external);
        for (id, sandbox) in own {
            let left = sandbox
                .home
                .namespace()
                .run(["sh", "-c", "ip -br link | grep -v ^lo; nft list tables"])?
                .stdout;
            ensure!(left.is_empty(), "{id} still has {left}");
        }
        Ok(())
    }

    /// Creates a task's namespace, and starts its server.
    pub(super) fn start_server(&mut self, id: TaskId, task: Task) -> Result<()> {
        let home = if task.is_external {
            Home::Machine(
                self.cluster.lab.client(&format!("c{}", 10 + 10 * id.service() as usize + id.1))?,
            )
        } else {
            Home::Namespace(self.cluster.lab.task(&id.to_string().replace('.', "-"))?)
        };
        let sandbox = self.serve_in(home, &id.to_string(), if task.is_mute { 81 } else { 80 })?;
        self.bare.tasks.insert(id, sandbox);
        Ok(())
    }

    pub(super) fn namespace_of(&self, id: TaskId) -> &Namespace {
        self.bare.tasks[&id].home.namespace()
    }

    fn serve_in(&self, home: Home, name: &str, port: u16) -> Result<Sandbox> {
        let mut command = home.namespace().command(SERVER);
        let server = home.namespace().spawn(command.arg(self.folder.path()).env("NAME", name))?;
        Ok(Sandbox { _server: server.listening(port)?, home })
    }

    fn add_task(&mut self, id: TaskId, task: Task) -> Result<()> {
        let place = match &self.bare.tasks[&id].home {
            Home::Namespace(namespace) => format!("--netns {}", namespace.path().display()),
            Home::Machine(machine) => format!("--address {}", machine.ipv4()),
        };
        let row = self.json(
            id.node(),
            &format!("task add {} {place} --weight {}", id.service(), task.weight),
        )?;
        self.bare.ids.insert(id, row["id"].as_str().with_context(|| row.to_string())?.to_owned());
        Ok(())
    }

    fn end_task(&mut self, id: TaskId, verb: &str) -> Result<()> {
        self.cluster.cli(id.node(), &["task", verb, &self.bare.ids[&id]])?;
        self.wait_gone(id)
    }

    /// Waits until a task's node lists it no more, and removes its namespace.
    fn wait_gone(&mut self, id: TaskId) -> Result<()> {
        self.wait(&format!("{id} is gone"), || {
            let tasks = self.json(id.node(), "tasks")?;
            ensure!(rows(&tasks).all(|row| row["id"] != self.bare.ids[&id]), "{tasks}");
            Ok(())
        })?;
        self.bare.tasks.remove(&id);
        Ok(())
    }

    pub(super) fn locate_in_namespaces(&self, state: &State, places: &mut Places) -> Result<()> {
        let tasks = self
            .bare
            .tasks
            .iter()
            .map(|(id, sandbox)| (Client::Task(*id), sandbox.home.namespace()));
        let containers = self
            .bare
            .containers
            .iter()
            .map(|(node, sandbox)| (Client::Container(*node), sandbox.home.namespace()));
        let attached = state
            .attached
            .map(Client::Attached)
            .zip(self.bare.attached.as_ref().map(|(namespace, _)| namespace));
        for (client, namespace) in tasks.chain(containers).chain(attached) {
            add_namespace(places, client, &namespace.path())?;
        }
        let node = state.nodes_with_agent().next().context("no node has an agent")?;
        let on_app = |endpoints| {
            rows(endpoints).find(|endpoint| endpoint[0] == "app")?[1].as_str()?.parse().ok()
        };
        let (tasks, services) = (self.json(node, "tasks")?, self.json(node, "services")?);
        for id in state.tasks.keys() {
            let row = rows(&tasks).find(|row| row["id"] == self.bare.ids[id]);
            places.addresses.extend(
                row.and_then(|row| on_app(&row["endpoints"])).map(|ip| (Target::Task(*id), ip)),
            );
        }
        let drained = state
            .running()
            .filter(|(id, task)| state.nodes[id.node()].is_drained && !task.is_external);
        for (id, _) in drained {
            places.addresses.insert(Target::Task(id), self.address_inside(id, node)?);
        }
        for name in state.services.keys() {
            let row = rows(&services).find(|row| row["name"] == name.to_string());
            places.addresses.extend(
                row.and_then(|row| on_app(&row["vips"])).map(|ip| (Target::Vip(*name), ip)),
            );
        }
        Ok(())
    }

    /// Reads a task's address on `app` from its namespace, because no command lists a drained task.
    fn address_inside(&self, id: TaskId, node: usize) -> Result<IpAddr> {
        let networks = self.json(node, "networks")?;
        let subnet =
            rows(&networks).find(|row| row["name"] == "app").and_then(|row| row["subnet"].as_str());
        let listed = self
            .namespace_of(id)
            .run(["ip", "-br", "address", "show", "to", subnet.context("no network")?])?
            .stdout;
        let address = listed.split([' ', '/']).find_map(|word| word.parse().ok());
        address.with_context(|| format!("{id} has no address on app"))
    }

    /// Returns the addresses to which a task's resolver resolves a name.
    pub(crate) fn resolve(&self, caller: TaskId, name: &str) -> Result<Vec<IpAddr>> {
        let namespace = self.namespace_of(caller);
        let tasks = self.json(caller.node(), "tasks")?;
        let own = rows(&tasks).find(|row| row["id"] == self.bare.ids[&caller]);
        // No command lists a drained task. Its resolver is still the gateway of any of its networks.
        let routes = namespace.run(["ip", "-4", "route"])?.stdout;
        let gateway = routes.split_whitespace().skip_while(|word| *word != "via").nth(1);
        let Some(resolver) = own.map_or(gateway, |row| row["resolver"].as_str()) else {
            return Ok(Vec::new());
        };
        let printed = namespace
            .output(["dig", "+short", "+time=1", "+tries=1", &format!("@{resolver}"), name])?
            .stdout;
        // The other lines describe an error, after which there is no address.
        Ok(printed.lines().filter_map(|line| line.parse().ok()).collect())
    }
}
