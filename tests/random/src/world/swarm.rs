//! The world of a real Swarm, on which `portolan swarm install` has run.
//!
//! The model places the tasks: a service runs one replica on each node that has its name as a label.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, installation, rows};
use portolan_testbed::wait_until;
use serde_json::Value;

use super::{SERVER, World, add_namespace, declaration, host};
use crate::{
    model::{
        Absence, Client, Group, NODES, Name, Server, Service, Setting, Setup, State, Step, Table,
        Target, TaskId, Transition,
    },
    places::{self, DOCKER_PORT, Places},
};

const IMAGE: &str = "server:test";
const AGENT: &str = "portolan_agent";
/// The time after which a task that could run and still has no node is taken to be stuck.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the Swarm, and installs Portolan.
pub(super) fn machines(setup: &Setup) -> Result<Cluster> {
    let cluster = installation::installed_swarm("model")?;
    let has_ipvs = cluster.node(0).output(["test", "-e", "/proc/net/ip_vs"])?.status.success();
    ensure!(
        has_ipvs == setup.has_modules,
        "the trace is for a kernel with{} IPVS",
        if has_ipvs { "out" } else { "" }
    );
    cluster.load_programs(&[SERVER], &[(IMAGE, r#"{"Cmd":["server","/shared"]}"#)])?;
    Ok(cluster)
}

impl World {
    pub(super) fn prepare_swarm(&mut self, state: &State) -> Result<()> {
        // Docker's scheduler may count a rejected task against its node for as long as the history has it.
        self.manage("swarm update --dispatcher-heartbeat 3s --task-history-limit 1")?;
        self.manage("network create -d overlay app")?;
        for node in 0..NODES {
            self.prepare_host(state, node)?;
            self.manage(&format!(
                "node update --label-add zone={} n{}",
                State::zone(node),
                node + 1
            ))?;
            self.run_container(node)?;
        }
        Ok(())
    }

    pub(super) fn act_on_swarm(
        &mut self,
        Transition { before, step, after }: Transition,
    ) -> Result<()> {
        let ended =
            |id: TaskId| self.containers(id.node()).map(|all| all.get(&id.to_string()).map(pid));
        match *step {
            Step::Create(name, _) => self.create_service(name, &after.services[&name])?,
            Step::Set(name, _) | Step::Unset(name, _) => {
                let (old, new) = (
                    declaration::labels(&before.services[&name]),
                    declaration::labels(&after.services[&name]),
                );
                let removed = old
                    .keys()
                    .filter(|key| !new.contains_key(*key))
                    .map(|key| format!("--label-rm {key} "));
                let added = new.iter().map(|(key, value)| format!("--label-add {key}={value} "));
                self.manage(&format!(
                    "service update -d {}{name}",
                    removed.chain(added).collect::<String>()
                ))?;
            }
            Step::Remove(name) => {
                self.manage(&format!("service rm {name}"))?;
                before
                    .tasks
                    .keys()
                    .filter(|id| id.service() == name)
                    .try_for_each(|id| self.place(*id, false))?;
            }
            Step::StartTask(id, _) | Step::RemoveTask(id) | Step::LoseTask(id) => {
                self.place(id, after.tasks.contains_key(&id))?;
                // With the old number of tasks still running, the Swarm could choose another one to end.
                if !after.tasks.contains_key(&id) {
                    self.wait_containers(after)?;
                }
                // A needless update could strand the pending task, and `renew_pending_tasks` would then end a hold.
                let [old, new] = [before, after].map(|state| state.services[&id.service()].wanted);
                if old != new {
                    self.manage(&format!("service scale -d {}={new}", id.service()))?;
                }
            }
            Step::KillTask(id) => {
                let old = ended(id)?.context("no container")?;
                self.signal(id.node(), &id.to_string(), "KILL")?;
                self.wait_replaced(id.node(), &id.to_string(), old)?;
            }
            Step::Update(name) | Step::RollingUpdate(name) => {
                let own = after.tasks.keys().filter(|id| id.service() == name);
                let old = own.map(|id| Ok((*id, ended(*id)?.context("no container")?)));
                let old: Vec<(TaskId, u64)> = old.collect::<Result<_>>()?;
                self.manage(&format!("service update -d --force {name}"))?;
                for (id, process) in old {
                    self.wait_replaced(id.node(), &id.to_string(), process)?;
                }
            }
            Step::Reboot(node) => {
                self.cluster.reboot_swarm_node(node)?;
                self.cluster.docker(node, "start plain")?;
            }
            Step::TamperInTask(id, damage) => {
                host::tamper(
                    &netns(ended(id)?.context("no container")?),
                    Table::All,
                    damage,
                    host::TASK_RESTORATION,
                )?;
            }
            Step::Rerun(node) => {
                self.cluster.docker(node, "rm -f plain")?;
                self.run_container(node)?;
            }
            Step::Reload(node) => self.reload_container(node)?,
            Step::Restart(node) | Step::Crash(node) => {
                let old = self.signal(
                    node,
                    AGENT,
                    if *step == Step::Crash(node) { "KILL" } else { "QUIT" },
                )?;
                self.wait_replaced(node, AGENT, old)?;
            }
            Step::Halt(node, Absence::DockerStopped) => {
                self.cluster.engine_mut(node)?.stop().map(drop)?;
            }
            Step::Halt(node, _) => {
                self.manage(&format!("node update --availability drain n{}", node + 1))?;
            }
            Step::Resume => {
                let away = before.away.as_ref().context("no node is away")?;
                if away.absence == Absence::DockerStopped {
                    self.cluster.engine_mut(away.node)?.start_again()?;
                    self.cluster.docker(away.node, "start plain")?;
                } else {
                    self.manage(&format!("node update --availability active n{}", away.node + 1))?;
                }
            }
            _ => return Ok(()),
        }
        if matches!(step, Step::StartTask(..) | Step::Resume | Step::Reboot(_)) {
            after.services.keys().try_for_each(|name| self.renew_pending_tasks(after, *name))?;
        }
        self.wait_containers(after)
    }

    /// Replaces the pending tasks of a service if they get no node although there is one. Docker may never schedule a
    /// task whose service was updated while it waited.
    fn renew_pending_tasks(&self, state: &State, name: Name) -> Result<()> {
        let due = state.running().filter(|(id, _)| id.service() == name).count();
        let line = format!(
            "service ps -f desired-state=running -f desired-state=ready --format {{{{.Node}}}} {name}"
        );
        let scheduled =
            || self.wait(&line, || Ok(self.cluster.docker(0, &line)?.split_whitespace().count()));
        if wait_until(SCHEDULING_TIMEOUT, "all tasks have nodes", || {
            Ok((scheduled()? >= due).then_some(()))
        })
        .is_ok()
        {
            return Ok(());
        }
        self.manage(&format!("service scale {name}={}", scheduled()?))?;
        self.manage(&format!("service scale -d {name}={}", state.services[&name].wanted))
    }

    fn create_service(&self, name: Name, service: &Service) -> Result<()> {
        let mut options = vec![
            format!("--name {name} --replicas 0 --replicas-max-per-node 1 --constraint node.labels.{name}==yes"),
            format!("--mount type=bind,src={},dst=/shared", self.folder.path().display()),
            "--network app --env BINDS_ADDRESSES=1 --env NAME={{.Service.Name}}.{{.Node.Hostname}} --stop-grace-period 2s --restart-delay 1s".to_owned(),
        ];
        for port in declaration::ports(name, service) {
            let fields = port.as_object().into_iter().flatten();
            let fields: Vec<String> =
                fields.map(|(key, value)| format!("{key}={}", declaration::text(value))).collect();
            options.push(format!("--publish {}", fields.join(",")));
        }
        options.extend(
            declaration::labels(service)
                .iter()
                .map(|(key, value)| format!("--label {key}={value}")),
        );
        if service.has(Setting::Dnsrr) {
            options.push("--endpoint-mode dnsrr".to_owned());
        }
        if service.has(Setting::DockerHealth) {
            options.push(
                "--health-cmd 'server /shared check' --health-interval 2s --health-retries 2"
                    .to_owned(),
            );
        }
        self.manage(&format!("service create -d --no-resolve-image {} {IMAGE}", options.join(" ")))
    }

    fn place(&self, id: TaskId, is_wanted: bool) -> Result<()> {
        let value = if is_wanted { "yes" } else { "no" };
        self.manage(&format!("node update --label-add {}={value} n{}", id.service(), id.node() + 1))
    }

    fn run_container(&self, node: usize) -> Result<()> {
        let friends = [Group::Friends, Group::Vpn].map(places::ranges).concat().join(",");
        let label = if State::guards_container(node) {
            format!("-l portolan.allow={friends}")
        } else {
            String::new()
        };
        let line = format!(
            "run -d --name plain --stop-timeout 1 -p {DOCKER_PORT}:80 -p {DOCKER_PORT}:80/udp -v {}:/shared -e NAME={} {label} {IMAGE}",
            self.folder.path().display(),
            Server::Container(node),
        );
        self.cluster.docker(node, &line).map(drop)
    }

    /// Runs `docker` on the manager. It refuses a change that meets another one, and all changes just after its start.
    fn manage(&self, line: &str) -> Result<()> {
        self.wait(line, || self.cluster.docker(0, line).map(drop))
    }

    /// Returns the running containers of a node, by the names of their servers. The agent's has the name of its service.
    fn containers(&self, node: usize) -> Result<BTreeMap<String, Value>> {
        let ids = self.cluster.docker(node, "ps -q")?;
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let all: Value =
            serde_json::from_str(&self.cluster.docker(node, &format!("inspect {ids}"))?)?;
        let named = rows(&all).filter(|container| pid(container) != 0).filter_map(|container| {
            let config = &container["Config"];
            let name =
                rows(&config["Env"]).find_map(|variable| variable.as_str()?.strip_prefix("NAME="));
            let name = name.or(config["Labels"]["com.docker.swarm.service.name"].as_str())?;
            Some((name.to_owned(), container.clone()))
        });
        Ok(named.collect())
    }

    /// Sends a signal to a container's first process, and returns that process.
    fn signal(&self, node: usize, name: &str, signal: &str) -> Result<u64> {
        let process = self
            .containers(node)?
            .get(name)
            .map(pid)
            .with_context(|| format!("{name} does not run"))?;
        self.cluster.node(node).run(["sh", "-c", &format!("kill -{signal} {process}")])?;
        Ok(process)
    }

    fn reload_container(&self, node: usize) -> Result<()> {
        let line = format!("docker logs $(docker ps -qf name={AGENT}) 2>&1");
        let starts = || {
            Ok::<_, anyhow::Error>(
                installation::sh(self.cluster.engine(node)?, &line)?
                    .matches("portolan starts")
                    .count(),
            )
        };
        let earlier = starts()?;
        self.signal(node, AGENT, "HUP")?;
        self.wait("the agent starts again", || {
            (starts()? > earlier).then_some(()).context("it has not started")
        })
    }

    fn wait_replaced(&self, node: usize, name: &str, old: u64) -> Result<()> {
        self.wait(&format!("{name} is replaced"), || {
            ensure!(
                self.containers(node)?.get(name).is_some_and(|container| pid(container) != old),
                "it is not"
            );
            Ok(())
        })
    }

    /// Waits until exactly the model's tasks and agents run.
    fn wait_containers(&self, state: &State) -> Result<()> {
        for node in (0..NODES).filter(|node| state.absence(*node) != Some(Absence::DockerStopped)) {
            self.wait(&format!("n{} runs its tasks", node + 1), || {
                let containers = self.containers(node)?;
                ensure!(
                    containers.contains_key(AGENT) == state.has_agent(node),
                    "{:?}",
                    containers.keys()
                );
                for id in Name::ALL.map(|name| TaskId(name, node)) {
                    let is_wanted = state.running().any(|(other, _)| other == id);
                    let is_steady = !is_wanted || state.is_addressed(id);
                    ensure!(
                        !is_steady || containers.contains_key(&id.to_string()) == is_wanted,
                        "{:?}",
                        containers.keys()
                    );
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    pub(super) fn locate_on_swarm(&self, state: &State, places: &mut Places) -> Result<()> {
        for node in (0..NODES).filter(|node| state.absence(*node) != Some(Absence::DockerStopped)) {
            let containers = self.containers(node)?;
            if let Some(plain) = containers.get(&Server::Container(node).to_string()) {
                add_namespace(places, Client::Container(node), &netns(pid(plain)))?;
            }
            for (id, _) in
                state.running().filter(|(id, _)| id.node() == node && state.is_addressed(*id))
            {
                let container = containers
                    .get(&id.to_string())
                    .with_context(|| format!("{id} does not run"))?;
                add_namespace(places, Client::Task(id), &netns(pid(container)))?;
                let address = &container["NetworkSettings"]["Networks"]["app"]["IPAddress"];
                places
                    .addresses
                    .insert(Target::Task(id), address.as_str().unwrap_or_default().parse()?);
            }
        }
        // Without the manager, nobody tells the virtual addresses.
        if state.has_agent(0) {
            let network = self.cluster.docker(0, "network inspect -f {{.Id}} app")?;
            for name in state.services.keys() {
                let endpoint = self
                    .cluster
                    .docker(0, &format!("service inspect -f '{{{{json .Endpoint}}}}' {name}"))?;
                let endpoint: Value = serde_json::from_str(&endpoint)?;
                let vip = rows(&endpoint["VirtualIPs"]).find(|vip| vip["NetworkID"] == network);
                let address =
                    vip.and_then(|vip| vip["Addr"].as_str()?.split('/').next()?.parse().ok());
                places.addresses.extend(address.map(|ip| (Target::Vip(*name), ip)));
            }
        }
        Ok(())
    }

    pub(super) fn uninstall_swarm(&self, state: &State) -> Result<()> {
        let printed = installation::sh(self.cluster.engine(0)?, "$PORTOLAN swarm uninstall 2>&1")?;
        ensure!(
            printed.contains("this floating address") == state.floating().is_some(),
            "{printed}"
        );
        ensure!(
            state.canary_share(Name::Web).is_none() || printed.contains("a canary of web"),
            "{printed}"
        );
        (0..NODES).try_for_each(|node| installation::is_clean(self.cluster.engine(node)?))
    }
}

fn pid(container: &Value) -> u64 {
    container["State"]["Pid"].as_u64().unwrap_or_default()
}

fn netns(pid: u64) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}
