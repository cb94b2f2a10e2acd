//! Real agents, on which the steps are carried out.

mod bare;
mod declaration;
mod host;
mod swarm;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, HTTP_PORT, allow_lists, links, rows};
use portolan_testbed::{Output, Process, Response, binary, http_get, output_within, wait_until};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    model::{
        Client, Effect, Group, NODES, Network, Setting, Setup, State, Step, Target, Task, TaskId,
        Transition, WorldKind,
    },
    places::{self, FLOATING, Places},
};

/// The program of every task.
const SERVER: &str = concat!(env!("OUT_DIR"), "/server");
/// The longest time of a command, and of what it sets in motion.
const ACTION_TIMEOUT: Duration = Duration::from_secs(90);
/// The time for a drain of one second on a busy machine.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(7);

/// A cluster with its clients. Drop removes everything.
pub(crate) struct World {
    // Dropped first, while the machines still exist.
    bare: bare::Sandboxes,
    vpn: Option<[Process; 2]>,
    pub cluster: Cluster,
    /// The folder that the test shares with the servers.
    folder: TempDir,
    setup: Setup,
    /// The number of times that a network has moved.
    moves: usize,
}

impl World {
    pub(crate) fn start(setup: &Setup) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("pt-model-").tempdir()?;
        File::create(folder.path().join("arrivals"))?;
        let cluster = match setup.world {
            WorldKind::Namespaces => bare::machines(setup, folder.path())?,
            WorldKind::Swarm => swarm::machines(setup)?,
        };
        host::prepare_client(&cluster.client)?;
        let bare = bare::Sandboxes::default();
        let mut world = Self { bare, vpn: None, cluster, folder, setup: setup.clone(), moves: 0 };
        let state = State::new(setup);
        match setup.world {
            WorldKind::Namespaces => world.found_cluster(&state)?,
            WorldKind::Swarm => world.prepare_swarm(&state)?,
        }
        world.wait_agreed(&state)?;
        Ok(world)
    }

    /// Returns the file in which the servers record their requests.
    pub(crate) fn arrivals(&self) -> PathBuf {
        self.folder.path().join("arrivals")
    }

    /// Does the part of a step that no agent notices, so that a new task can be a client during the rest.
    pub(crate) fn prepare(&mut self, step: &Step, places: &mut Places) -> Result<()> {
        let Step::StartTask(id, task) = *step else { return Ok(()) };
        self.instruct_server(id, task)?;
        if self.setup.world == WorldKind::Namespaces {
            self.start_server(id, task)?;
            add_namespace(places, Client::Task(id), &self.namespace_of(id).path())?;
        }
        Ok(())
    }

    /// Carries out a step, and waits until all agents have the same records.
    pub(crate) fn act(&mut self, change: Transition, effect: Effect) -> Result<()> {
        let Transition { after, step, .. } = change;
        if let Some((node, line)) = self.command_of(change)? {
            let output = self.try_cli(node, &line)?;
            match effect {
                Effect::Done => drop(output.success()?),
                Effect::Refused => {
                    ensure!(output.status.code() == Some(1), "`{line}` is not refused: {output:?}");
                }
            }
        }
        match *step {
            Step::Mute(id, _) | Step::Sick(id, _) => self.instruct_server(id, after.tasks[&id])?,
            Step::Firewall(node, rule, is_on) => {
                host::set_firewall(self.cluster.node(node), &self.setup, node, rule, is_on)?;
            }
            Step::Tamper(node, table, damage) => {
                host::tamper(
                    &self.cluster.node(node).path(),
                    table,
                    damage,
                    host::NODE_RESTORATION,
                )?;
            }
            Step::Drain(node, true) if !self.setup.has_modules => self.wait_drained(after, node)?,
            Step::Ban(Group::Regular, node) | Step::JailBan(node) if effect == Effect::Done => {
                self.unban_in_vain(after, node)?;
            }
            Step::BriefBan(group) => self.wait_unbanned(group)?,
            Step::MoveNetwork(network) => self.wait_moved(network)?,
            _ if self.setup.world == WorldKind::Swarm => self.act_on_swarm(change)?,
            _ => self.act_in_namespaces(change)?,
        }
        self.wait_agreed(after)
    }

    /// Returns the command with which a step begins in every world, and its node.
    fn command_of(&mut self, change: Transition) -> Result<Option<(usize, String)>> {
        let clients = |group| places::ranges(group).join(" ");
        let on_or_off = |is_on| if is_on { "on" } else { "off" };
        Ok(Some(match *change.step {
            Step::Ban(group, node) => (node, format!("ban {}", clients(group))),
            Step::JailBan(node) => (node, format!("ban --jail web {}", clients(Group::Regular))),
            Step::BriefBan(group) => (0, format!("ban --for 3s {}", clients(group))),
            Step::Unban(group, node) => (node, format!("unban {}", clients(group))),
            Step::List(None) => (0, "unban --list drop".to_owned()),
            Step::List(Some(group)) => {
                let file = self.folder.path().join("list");
                fs::write(&file, places::ranges(group).join("\n"))?;
                (0, format!("ban --list drop -f {}", file.display()))
            }
            Step::AllowList(None, _) => (0, "allow --list team --remove --force".to_owned()),
            Step::AllowList(Some(group), is_long) => {
                let file = self.folder.path().join("list");
                let [ipv4, ipv6] = places::ranges(group);
                fs::write(
                    &file,
                    allow_lists::text(&[&ipv4, &ipv6], if is_long { 2000 } else { 0 }),
                )?;
                (0, format!("allow --list team --force -f {}", file.display()))
            }
            Step::Exempt(group, true) => (0, format!("ban --exempt {}", clients(group))),
            Step::Exempt(group, false) => (0, format!("unban --exempt {}", clients(group))),
            Step::Address(None) => (0, format!("address rm {FLOATING}")),
            Step::Address(Some(floating)) => {
                let exclusive = if floating.is_exclusive { "--exclusive" } else { "" };
                let nodes = if floating.spares_first { "--nodes n2,n3" } else { "" };
                (0, format!("address add {FLOATING} {exclusive} {nodes}"))
            }
            Step::Drain(node, true) => (node, "node drain".to_owned()),
            Step::Drain(node, false) => (node, "node activate".to_owned()),
            Step::Cordon(node, true) => (0, format!("node cordon --force n{}", node + 1)),
            Step::Cordon(node, false) => (0, format!("node uncordon n{}", node + 1)),
            Step::Signer(node, true) => (0, format!("node promote n{}", node + 1)),
            Step::Signer(node, false) => (0, format!("node demote n{}", node + 1)),
            Step::RestrictWorkers(is_on) => (0, format!("identity restrict {}", on_or_off(is_on))),
            Step::Encrypt(true) if change.after.is_swarm() => {
                (0, "encryption on --docker".to_owned())
            }
            Step::Encrypt(is_on) => (0, format!("encryption {}", on_or_off(is_on))),
            Step::MoveNetwork(network) => {
                self.moves += 1;
                (0, format!("network move {} {}0.0/16", network_name(network), self.new_prefix()))
            }
            _ => return Ok(None),
        }))
    }

    /// Returns the first two bytes of the subnet to which a network has last moved.
    fn new_prefix(&self) -> String {
        format!("10.{}.", 112 + self.moves % 32)
    }

    fn wait_moved(&self, network: Network) -> Result<()> {
        self.wait("all addresses are in the new subnet", || {
            for (command, key) in [("tasks", "endpoints"), ("services", "vips")] {
                let listed = self.json(0, command)?;
                for endpoint in rows(&listed).flat_map(|row| rows(&row[key])) {
                    // A task that was added with `--address` keeps its address in the lab.
                    let has_moved = endpoint[1].as_str().is_some_and(|ip| {
                        ip.starts_with(&self.new_prefix()) || ip.starts_with("10.77.")
                    });
                    ensure!(has_moved || endpoint[0] != network_name(network), "{endpoint}");
                }
            }
            Ok(())
        })
    }

    /// Fails unless a node's tasks leave the list after their services' `drain`, which is far shorter than the default.
    fn wait_drained(&self, state: &State, node: usize) -> Result<()> {
        let is_long = state
            .tasks
            .keys()
            .any(|id| id.node() == node && state.has(id.service(), Setting::LongDrain));
        let deadline = DRAIN_TIMEOUT + if is_long { Setting::LONG_DRAIN } else { Duration::ZERO };
        wait_until(deadline, "the drain has ended", || {
            let tasks = self.json(node, "tasks")?;
            let is_left = |row: &Value| {
                row["node"] == format!("n{}", node + 1)
                    && state.services.keys().any(|name| row["service"] == name.to_string())
            };
            ensure!(!rows(&tasks).any(is_left), "{tasks}");
            Ok(Some(()))
        })
    }

    /// Tries to lift the regular client's ban from another jail of the banning node, and from a jail `web` of each other node. It has to stay.
    fn unban_in_vain(&self, state: &State, banning: usize) -> Result<()> {
        let client = places::ranges(Group::Regular).join(" ");
        state.nodes_with_agent().try_for_each(|node| {
            let jail = if node == banning { "mail" } else { "web" };
            self.try_cli(node, &format!("unban --jail {jail} {client}"))?.success().map(drop)
        })
    }

    fn wait_unbanned(&self, group: Group) -> Result<()> {
        self.wait("the ban is over", || {
            let bans = self.json(0, "bans")?;
            ensure!(!bans.to_string().contains(places::ranges(group)[0]), "{bans}");
            Ok(())
        })
    }

    /// Writes the files from which a task's server takes its behaviour.
    fn instruct_server(&self, id: TaskId, task: Task) -> Result<()> {
        for (name, is_set) in
            [("ipv4", task.is_ipv4_only), ("sick", task.is_sick), ("mute", task.is_mute)]
        {
            let file = self.folder.path().join(format!("{id}.{name}"));
            if is_set {
                File::create(file)?;
            } else if file.exists() {
                fs::remove_file(file)?;
            }
        }
        Ok(())
    }

    /// Gives a node its routes to the clients, and its own firewall.
    fn prepare_host(&mut self, state: &State, node: usize) -> Result<()> {
        let machine = self.cluster.node(node);
        host::route_to_client(machine, &self.cluster.client)?;
        if node == 0 && self.setup.vpn {
            self.vpn = Some(links::vpn(&self.cluster)?);
            machine.run(["ip", "route", "add", places::ranges(Group::Vpn)[0], "dev", "vpn0"])?;
        }
        state.nodes[node]
            .firewall
            .iter()
            .try_for_each(|rule| host::set_firewall(machine, &self.setup, node, *rule, true))
    }

    /// Waits until all running agents have loaded their planes, and have the same records.
    fn wait_agreed(&self, state: &State) -> Result<()> {
        self.wait("the agents are ready, and agree", || {
            let mut hashes = Vec::new();
            for node in state.nodes_with_agent() {
                let status = self.json(node, "status")?;
                ensure!(
                    rows(&status["waiting_for"]).count() == 0,
                    "n{}: {}",
                    node + 1,
                    status["waiting_for"]
                );
                let is_fast = rows(&status["planes"])
                    .any(|plane| plane["plane"] == "ebpf" && plane["serving"] == true);
                ensure!(
                    is_fast != state.nodes[node].is_relay,
                    "n{}: {}",
                    node + 1,
                    status["planes"]
                );
                hashes.push(status["table_hash"].clone());
            }
            hashes.dedup();
            ensure!(hashes.len() == 1, "the tables differ: {hashes:?}");
            Ok(())
        })
    }

    /// Returns the places of all clients and targets that exist now.
    pub(crate) fn places(&self, state: &State, earlier: &Places) -> Result<Places> {
        let mut places = Places::default();
        // No command lists these addresses now.
        let is_unlisted = |target: &Target| match target {
            Target::Task(id) => state.nodes[id.node()].is_drained || !state.has_agent(id.node()),
            _ => !state.has_agent(0),
        };
        places.addresses.extend(earlier.addresses.iter().filter(|(target, _)| is_unlisted(target)));
        for group in [Group::Friends, Group::Strangers, Group::Regular, Group::Vpn] {
            add_namespace(&mut places, Client::Outside(group), &self.cluster.client.path())?;
        }
        for node in 0..NODES {
            add_namespace(&mut places, Client::Host(node), &self.cluster.node(node).path())?;
        }
        match self.setup.world {
            WorldKind::Namespaces => self.locate_in_namespaces(state, &mut places)?,
            WorldKind::Swarm => self.locate_on_swarm(state, &mut places)?,
        }
        for route in state.routes() {
            let has_ends = places.namespaces.contains_key(&route.client)
                && places.destination(route).is_some();
            ensure!(has_ends, "{route}: one end has no address");
        }
        Ok(places)
    }

    /// Removes Portolan from all nodes. Fails if one of them is not as it was before.
    pub(crate) fn uninstall(&mut self, state: &State) -> Result<()> {
        match self.setup.world {
            WorldKind::Namespaces => {
                (0..NODES).rev().try_for_each(|node| self.leave_clean(state, node))
            }
            WorldKind::Swarm => self.uninstall_swarm(state),
        }
    }

    /// Runs `portolan` on a node, with any exit status. Spaces separate the arguments in `line`.
    pub(crate) fn try_cli(&self, node: usize, line: &str) -> Result<Output> {
        let words: Vec<&str> = line.split_whitespace().collect();
        match self.setup.world {
            WorldKind::Namespaces => self.cluster.try_cli(node, &words),
            WorldKind::Swarm => output_within(
                self.cluster.engine(node)?.command(binary()?).args(words),
                ACTION_TIMEOUT,
            ),
        }
    }

    /// Like [`World::try_cli`], and parses the output. Commands that judge something print it also if they exit with 1.
    pub(crate) fn json(&self, node: usize, line: &str) -> Result<Value> {
        let output = self.try_cli(node, &format!("{line} --format json"))?;
        serde_json::from_str(&output.stdout).with_context(|| format!("n{}: {output:?}", node + 1))
    }

    pub(crate) fn metrics(&self, node: usize) -> Result<String> {
        Ok(self.get(node, "metrics")?.body)
    }

    /// Asks the HTTP server of a node's agent.
    pub(crate) fn get(&self, node: usize, path: &str) -> Result<Response> {
        http_get(self.cluster.node(node), &format!("127.0.0.1:{HTTP_PORT}/{path}"))
    }

    /// Returns what the agents say, for the message of a failure.
    pub(crate) fn describe(&mut self, state: &State) -> String {
        let mut parts = Vec::from_iter(state.is_swarm().then(|| self.cluster.docker_state()));
        for node in state.nodes_with_agent() {
            for command in ["status", "tasks", "addresses", "events"] {
                parts.push(match self.try_cli(node, command) {
                    Ok(output) => output.stdout + &output.stderr,
                    Err(error) => format!("{error:#}"),
                });
            }
            let metrics = self.metrics(node).unwrap_or_else(|error| format!("{error:#}"));
            let is_refusal = |line: &&str| {
                line.starts_with("portolan_plane_refused_total") && !line.ends_with(" 0")
            };
            parts.extend(metrics.lines().filter(is_refusal).map(str::to_owned));
            parts.extend(self.cluster.agent(node).map(|agent| agent.log_tail()));
        }
        parts.join("\n")
    }

    /// Waits until `check` succeeds.
    pub(crate) fn wait<T>(&self, what: &str, mut check: impl FnMut() -> Result<T>) -> Result<T> {
        let limit =
            if self.setup.world == WorldKind::Swarm { ACTION_TIMEOUT } else { ACTION_TIMEOUT / 2 };
        wait_until(limit, what, || check().map(Some))
    }
}

fn add_namespace(places: &mut Places, client: Client, path: &Path) -> Result<()> {
    places.namespaces.insert(client, File::open(path).with_context(|| path.display().to_string())?);
    Ok(())
}

const fn network_name(network: Network) -> &'static str {
    match network {
        Network::Ingress => "ingress",
        Network::App => "app",
    }
}
