//! A Swarm that `portolan swarm install` has set up, with a proxy and an application under load, while its operator drains,
//! reboots, renames and prunes nodes. Only the clients of the node at hand may notice.
//!
//! `CHAOS_CHORES=Drain,Prune` selects some chores. The workers are restricted, unless `CHAOS_UNRESTRICTED` is set.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    net::IpAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster,
    installation::{self, ask, sh},
    rows,
};
use portolan_testbed::{Engine, wait_until};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom};

use crate::{
    callers::{self, Callers},
    check::{self, NOTICE, Promises, START, during},
    holders::ADDRESS,
    schedule::{Chore, Event, Fault},
    traffic::{Attempt, Kind, Record, Traffic, Way},
};

const NODES: usize = 3;
/// The number of services whose tasks Portolan lists.
const SERVED: usize = 3;
/// The entry of the clients of the floating address.
const FLOATING: usize = NODES;
/// The place of the proxy among the services. The application comes first.
const PROXY: usize = 1;
/// The time within which the Swarm and the agents recover from a chore.
const RECOVERY: Duration = Duration::from_secs(90);
/// The time within which Docker's own gossip leads its overlay both ways again.
const OVERLAY_RECOVERY: Duration = Duration::from_mins(1);
const CHORES: [Chore; 8] = [
    Chore::Drain,
    Chore::Restart,
    Chore::Reboot,
    Chore::Rename,
    Chore::Prune,
    Chore::Promotion,
    Chore::Rejoin,
    Chore::Replacement,
];
const PROMISES: Promises = Promises { may_end, may_fail, is_right, missed_effects };

const HAPROXY: &str =
    r#"{"Cmd":["haproxy","-W","-db","-f","/haproxy.cfg"],"StopSignal":"SIGUSR1"}"#;
const STACK: &str = "
version: '3.8'
services:
  app:
    image: web:blue
    environment: {GREET: '{{.Node.Hostname}}'}
    ports: ['8001:80', '8001:80/udp']
    deploy: {mode: global, restart_policy: {delay: 1s}}
  proxy:
    image: haproxy:lts
    ports: ['8002:80']
    configs: [{source: proxy, target: /haproxy.cfg}]
    deploy: {mode: global, restart_policy: {delay: 1s}}
configs:
  proxy: {file: ./haproxy.cfg}
";
/// HAProxy does not try again, so that each failed call by name reaches the client. It ends as gracefully as the application.
const HAPROXY_CFG: &str = "
global
  grace 2s
  hard-stop-after 3s
defaults
  mode tcp
  retries 0
  timeout connect 8s
  timeout client 1d
  timeout server 1d
listen app
  bind :80
  server app app:80
";

struct Swarm {
    cluster: Cluster,
    manager: usize,
    /// The earlier manager, which reboots next. An engine looks for Docker's gossip at the managers that it knew at its start,
    /// so Docker's overlay stays split after a restart of the new manager unless some engine has started under it.
    demoted: Option<usize>,
    renames: usize,
    /// The holder of the address before the present chore.
    held: usize,
}

pub(crate) fn run(seed: u64, length: Duration) -> Result<()> {
    let (mut random, mut swarm) = (SmallRng::seed_from_u64(seed), Swarm::start()?);
    let traffic = Traffic::start(&swarm.cluster, &swarm.ways())?;
    let started = SystemTime::now().duration_since(UNIX_EPOCH)?.saturating_sub(traffic.now());
    let (mut events, mut shown, mut deck) = (Vec::new(), 0, Vec::new());
    let chosen = env::var("CHAOS_CHORES").unwrap_or_default();
    // Each chore has its turn before any comes again.
    while !deck.is_empty() || swarm.demoted.is_some() || traffic.now() < length {
        if swarm.demoted.is_some() {
            deck.push(Chore::Reboot);
        } else if deck.is_empty() {
            deck = CHORES.to_vec();
            deck.retain(|chore| chosen.is_empty() || chosen.contains(&format!("{chore:?}")));
            deck.shuffle(&mut random);
        }
        let chore = deck.pop().context("CHAOS_CHORES names no chore")?;
        let node = match chore {
            Chore::Promotion | Chore::Rejoin | Chore::Replacement => {
                (swarm.manager + random.random_range(1..NODES)) % NODES
            }
            _ => [swarm.manager, swarm.holder()?, random.random_range(0..NODES)]
                [random.random_range(0..3)],
        };
        let node = swarm.demoted.take().unwrap_or(node);
        let role = if node == swarm.manager || chore == Chore::Promotion {
            "the manager"
        } else {
            "a worker"
        };
        let callers =
            Callers::find(&swarm.cluster, swarm.manager).with_context(|| swarm.state())?;
        let changing = [node, if chore == Chore::Promotion { swarm.manager } else { node }];
        let (from, mut begun) = (traffic.now(), traffic.now());
        let done = callers.during(&changing, || {
            swarm.carry_out(chore, node)?;
            begun = traffic.now();
            swarm.is_whole()
        });
        // The earlier manager joins anew as a worker. If that takes three heartbeats, Swarm replaces its tasks.
        let node = swarm.demoted.unwrap_or(node);
        let event = Event { fault: Fault::Chore(chore), node, from, begun, until: traffic.now() };
        println!("{event}, {role}");
        done.with_context(|| format!("{event}\n{}", swarm.state()))?;
        events.push(event);
        let broken = check::broken_promises(&PROMISES, &traffic.record(), &events, traffic.now());
        let has_new = broken.len() > shown;
        check::show_new(&broken, &mut shown);
        if has_new {
            println!("The traffic began at {started:?}.\n{}", swarm.state());
        }
    }
    Callers::find(&swarm.cluster, swarm.manager).with_context(|| swarm.state())?;
    let (record, end) = traffic.stop()?;
    println!("{}", check::summary(&PROMISES, &record, &events));
    check::verdict(&check::broken_promises(&PROMISES, &record, &events, end))
}

impl Swarm {
    fn start() -> Result<Self> {
        let cluster = installation::installed_swarm("day")?;
        if env::var_os("CHAOS_UNRESTRICTED").is_none() {
            sh(cluster.engine(0)?, "$PORTOLAN swarm install --restrict-workers")?;
        }
        cluster.load_programs(&["haproxy"], &[("haproxy:lts", HAPROXY)])?;
        fs::write(cluster.file(0, "haproxy.cfg"), HAPROXY_CFG)?;
        let stack = cluster.file(0, "shop.yml");
        fs::write(&stack, STACK.replace("services:", &format!("services:{}", callers::SERVICES)))?;
        cluster.docker(0, "swarm update --dispatcher-heartbeat 2s")?;
        cluster.docker(
            0,
            &format!("stack deploy --resolve-image never -c {} shop", stack.display()),
        )?;
        sh(cluster.engine(0)?, &format!("$PORTOLAN address add {ADDRESS}"))?;
        let swarm = Self { cluster, manager: 0, demoted: None, renames: 0, held: 0 };
        if env::var_os("CHAOS_ENCRYPTED").is_some() {
            swarm.is_whole().with_context(|| swarm.state())?;
            println!("{}", sh(swarm.engine(0)?, "$PORTOLAN encryption on --docker")?);
        }
        swarm.is_whole().with_context(|| swarm.state())?;
        Ok(swarm)
    }

    fn ways(&self) -> Vec<Way> {
        let nodes = (0..NODES).map(|node| IpAddr::from(self.cluster.node(node).ipv4()));
        let ways = nodes.chain([ADDRESS]).enumerate().flat_map(|(entry, ip)| {
            [8001, 8002].into_iter().enumerate().map(move |(service, port)| {
                let datagrams: &[Kind] =
                    if service == PROXY { &[] } else { &[Kind::Datagram, Kind::Query] };
                Way { entry, service, is_local: false, to: (ip, port).into(), datagrams, open: 6 }
            })
        });
        ways.collect()
    }

    fn engine(&self, node: usize) -> Result<&Engine> {
        self.cluster.engine(node)
    }

    fn holder(&self) -> Result<usize> {
        self.cluster.wait_holder(ADDRESS)
    }

    /// Runs `docker node WORDS ID` on the manager, which may have just started.
    fn manage(&self, words: &str, id: &str) -> Result<()> {
        let line = format!("node {words} {id}");
        wait_until(RECOVERY, &line, || self.cluster.docker(self.manager, &line).map(Some)).map(drop)
    }

    fn drain(&self, node: usize, id: &str) -> Result<()> {
        self.manage("update --availability drain", id)?;
        wait_until(RECOVERY, "the node has no task", || {
            let left = self.cluster.docker(node, "ps --filter is-task=true --format {{.Names}}")?;
            ensure!(left.is_empty(), "{left}");
            Ok(Some(()))
        })?;
        self.have_dropped(node)
    }

    /// Waits until the other nodes list no task of a node, and one of them has taken the address in a planned move.
    fn have_dropped(&self, node: usize) -> Result<()> {
        wait_until(2 * NOTICE, "the other nodes drop the node's tasks", || {
            for other in (0..NODES).filter(|other| *other != node) {
                let tasks = ask(self.engine(other)?, "tasks")?;
                ensure!(rows(&tasks).count() == SERVED * (NODES - 1), "n{}: {tasks:#}", other + 1);
            }
            let addresses = ask(self.engine((node + 1) % NODES)?, "addresses")?;
            let is_planned = node != self.held || addresses[0]["moved"]["reason"] != "silent";
            ensure!(self.holder()? != node && is_planned, "{addresses:#}");
            Ok(Some(()))
        })
    }

    fn carry_out(&mut self, chore: Chore, node: usize) -> Result<()> {
        let id = self.cluster.docker(node, "info -f {{.Swarm.NodeID}}")?;
        self.held = self.holder()?;
        match chore {
            Chore::Drain => {
                self.drain(node, &id)?;
                self.manage("update --availability active", &id)
            }
            Chore::Restart | Chore::Reboot | Chore::Rename => {
                self.cluster.engine_mut(node)?.stop()?;
                self.have_dropped(node)?;
                if chore != Chore::Restart {
                    let links = "ip -o link | grep -Eo ': (pt|docker)[^:@]*' | cut -c3- | xargs -rn1 ip link delete";
                    sh(
                        self.engine(node)?,
                        &format!(
                            "{links}; ip rule delete pref 1119; ip route flush table 1912602624; nft flush ruleset; rm -rf /sys/fs/bpf/portolan /run/portolan"
                        ),
                    )?;
                }
                if chore == Chore::Rename {
                    self.renames += 1;
                    self.cluster.engine_mut(node)?.rename(&format!(
                        "n{}-{}",
                        node + 1,
                        self.renames
                    ));
                }
                self.cluster.engine_mut(node)?.start_again()
            }
            Chore::Prune => {
                self.drain(node, &id)?;
                wait_until(RECOVERY, "the volume is removed", || {
                    sh(
                        self.engine(node)?,
                        "docker container prune -f && docker volume rm portolan_state",
                    )
                    .map(Some)
                })?;
                self.manage("update --availability active", &id)?;
                wait_until(RECOVERY, "the node names the remedy", || {
                    let status = ask(self.engine(node)?, "status")?;
                    let has_remedy =
                        status["problems"].to_string().contains("run `portolan swarm install`");
                    ensure!(has_remedy && rows(&status["not_ready"]).count() > 0, "{status:#}");
                    Ok(Some(()))
                })?;
                let printed =
                    sh(self.engine(self.manager)?, "/usr/local/bin/portolan swarm install")?;
                ensure!(
                    printed.contains("Repairing") && printed.contains("runs on 3 of"),
                    "{printed}"
                );
                Ok(())
            }
            Chore::Promotion => {
                let earlier = self.cluster.docker(self.manager, "info -f {{.Swarm.NodeID}}")?;
                self.manage("promote", &id)?;
                wait_until(RECOVERY, "the new manager has the program, and is a signer", || {
                    let listed = sh(self.engine(node)?, "/usr/local/bin/portolan identity")?;
                    Ok((listed.matches(" signer ").count() == 2).then_some(()))
                })?;
                let demoted = std::mem::replace(&mut self.manager, node);
                self.demoted = Some(demoted);
                self.manage("demote", &earlier)?;
                // An engine that stops before it has become a worker does not find its Swarm again.
                wait_until(RECOVERY, "the earlier manager is a worker", || {
                    let line = "info -f {{.Swarm.ControlAvailable}}/{{.Swarm.LocalNodeState}}/{{.Swarm.RemoteManagers}}";
                    let info = self.cluster.docker(demoted, line)?;
                    ensure!(info.starts_with("false/active") && !info.contains(&earlier), "{info}");
                    Ok(Some(()))
                })
            }
            Chore::Rejoin | Chore::Replacement => {
                if chore == Chore::Replacement {
                    self.drain(node, &id)?;
                }
                self.cluster.docker(node, "swarm leave")?;
                wait_until(RECOVERY, "nothing is left", || {
                    installation::is_clean(self.engine(node)?).map(Some)
                })?;
                if chore == Chore::Replacement {
                    self.manage("rm --force", &id)?;
                }
                let token = self.cluster.docker(self.manager, "swarm join-token -q worker")?;
                self.engine(node)?.join_swarm(&token, self.cluster.node(self.manager).ipv4())
            }
        }
    }

    /// Returns the tasks that the manager wants. Fails unless exactly these run, because a node that has missed its heartbeats
    /// appears healthy until it learns that the Swarm has replaced its tasks.
    fn wanted_tasks(&self) -> Result<BTreeSet<String>> {
        let line = "docker service ps -q --no-trunc -f desired-state=running portolan_agent $(docker stack services -q shop)";
        let wanted = sh(self.engine(self.manager)?, line)?;
        let names = (0..NODES)
            .map(|node| self.cluster.docker(node, "ps --filter is-task=true --format {{.Names}}"));
        let names = names.collect::<Result<Vec<_>>>()?.join("\n");
        let running: BTreeSet<&str> =
            names.lines().filter_map(|it| it.rsplit('.').next()).collect();
        ensure!(running == wanted.lines().collect(), "wanted:\n{wanted}\nrunning:\n{names}");
        Ok(running.into_iter().map(str::to_owned).collect())
    }

    /// Waits until each agent knows all tasks and one signer, and has no problem.
    fn is_whole(&self) -> Result<()> {
        wait_until(RECOVERY, "the cluster is whole", || {
            std::thread::park_timeout(Duration::from_millis(500));
            let before = self.wanted_tasks()?;
            for node in 0..NODES {
                let engine = self.engine(node)?;
                let (status, tasks) = (ask(engine, "status")?, ask(engine, "tasks")?);
                let healthy = rows(&tasks).filter(|task| task["state"] == "healthy").count();
                let ports = rows(&status["ports"]).filter(|port| port["plane"] == "ebpf").count();
                ensure!(
                    healthy == SERVED * NODES && ports >= 3,
                    "n{}: {tasks:#} {:#}",
                    node + 1,
                    status["ports"]
                );
                ensure!(
                    rows(&status["problems"]).count() == 0,
                    "n{}: {:#}",
                    node + 1,
                    status["problems"]
                );
                let count = "docker exec $(docker ps -qf name=shop_proxy) nslookup -type=a tasks.app 127.0.0.11";
                let known = sh(engine, count)?;
                ensure!(
                    known.matches("Name:").count() == NODES,
                    "Docker on n{}: {known}",
                    node + 1
                );
                let identity = ask(engine, "identity")?;
                let signers = rows(&identity["nodes"]).filter(|it| it["signer"] == true).count();
                ensure!((rows(&identity["nodes"]).count(), signers) == (NODES, 1), "{identity:#}");
                ensure!(
                    identity["restricts_workers"] == env::var_os("CHAOS_UNRESTRICTED").is_none(),
                    "{identity:#}"
                );
            }
            ensure!(self.wanted_tasks()? == before, "the tasks have changed");
            self.holder().map(|_| Some(()))
        })
    }

    /// Returns the containers and the end of the agents' logs, for the message of a failure.
    fn state(&self) -> String {
        let line = "docker ps -a; docker logs --tail 40 $(docker ps -qf name=portolan_agent) 2>&1; $PORTOLAN status; $PORTOLAN map";
        let of = |node| self.engine(node).and_then(|it| installation::try_sh(it, line));
        let all = (0..NODES)
            .map(|node| of(node).map_or_else(|error| format!("{error:#}"), |it| it.stdout));
        all.collect::<Vec<_>>().join("\n")
    }
}

/// A connection may end with its task, its proxy or its node's agent. The client does not know the proxy's node.
fn may_end(attempt: &Attempt, at: Duration, events: &[Event]) -> bool {
    let (way, Some(answer)) = (attempt.way, attempt.answer) else { return false };
    during(events, attempt.began, at, NOTICE).any(|event| {
        let is_unknown = way.service == PROXY || way.entry == FLOATING && answer.is_relayed;
        event.ends_agent(event.node)
            && (is_unknown || [way.entry, answer.node].contains(&event.node))
    })
}

fn may_fail(attempt: &Attempt, at: Duration, events: &[Event]) -> bool {
    during(events, attempt.began, at, Duration::ZERO).any(|event| {
        // A lasting flow stays with its task until that has ended. Swarm may replace a demoted manager's tasks at any time,
        // so `excess_losses` bounds these losses.
        let is_in_time = attempt.began < event.from + 2 * NOTICE
            || event.fault == Fault::Chore(Chore::Promotion);
        let meets_end =
            attempt.kind == Kind::Datagram && event.ends_agent(event.node) && is_in_time;
        event.ends_agent(attempt.way.entry) || meets_end || is_dockers(event, attempt)
    })
}

/// Returns true if Docker itself fails a client. `docker swarm leave` kills the tasks of an active node without a warning. An
/// engine that stops leaves its overlay before it signals its tasks, the agent among them. After its start, its own gossip can
/// take a minute to lead its overlay both ways again.
fn is_dockers(event: &Event, attempt: &Attempt) -> bool {
    match event.fault {
        Fault::Chore(Chore::Rejoin) if attempt.began < event.from + 2 * NOTICE => true,
        Fault::Chore(Chore::Promotion) => attempt.way.service == PROXY,
        Fault::Chore(Chore::Restart | Chore::Reboot | Chore::Rename) => {
            let is_early = attempt.began < event.from + Duration::from_secs(1);
            attempt.way.service == PROXY && (is_early || attempt.began > event.begun)
        }
        _ => false,
    }
}

fn is_right(node: usize, at: Duration, response: &str, events: &[Event]) -> bool {
    response.starts_with("200")
        || during(events, at, at + NOTICE, START).any(|it| it.ends_agent(node))
}

/// Returns the losses during a promotion that exceed its two allowances.
///
/// The Swarm replaces the earlier manager's tasks once at most, so a lasting flow loses its datagrams in one short run. And
/// Docker's overlay fails only the proxy's calls to and from one of the nodes.
fn excess_losses(event: &Event, record: &Record) -> Vec<String> {
    let attempts = record.attempts.iter().filter(|attempt| {
        (event.from..event.until).contains(&attempt.began) && !event.ends_agent(attempt.way.entry)
    });
    let is_lost = |attempt: &&Attempt| attempt.answer.is_none() && attempt.failure.is_some();
    let mut excess = Vec::new();

    let mut first_losses = BTreeMap::new();
    for datagram in attempts.clone().filter(is_lost).filter(|lost| lost.kind == Kind::Datagram) {
        let first = *first_losses.entry(datagram.way.to).or_insert(datagram.began);
        if datagram.began > first + NOTICE {
            excess.push(format!("lost since {first:.1?}: {datagram}"));
        }
    }

    let calls = attempts.filter(|call| call.way.service == PROXY && call.kind == Kind::Short);
    let all = calls.clone().count();
    let lost: Vec<Duration> = calls.filter(is_lost).map(|call| call.began).collect();
    let span = lost.first().zip(lost.last()).map(|(first, last)| last.saturating_sub(*first));
    // Of the pairs of a proxy and an application, these have neither end on one given node.
    let unharmed_pairs = (NODES - 1) * (NODES - 1);
    let most = all - all * unharmed_pairs / (NODES * NODES);
    if lost.len() > most || span.is_some_and(|span| span > OVERLAY_RECOVERY) {
        excess.push(format!("the proxy has lost {} of {all} clients in {span:.1?}", lost.len()));
    }
    excess
}

/// No new connection of another node's clients waits for a repeated SYN, and a promotion stays within its allowances.
fn missed_effects(event: &Event, record: &Record, _: &[Event]) -> Vec<String> {
    let new = record.attempts.iter().filter(|it| (event.from..event.until).contains(&it.began));
    let slow = new.filter(|attempt| {
        let is_slow =
            attempt.answer.is_some_and(|it| it.at > attempt.began + Duration::from_millis(950));
        is_slow && attempt.way.entry != event.node && !is_dockers(event, attempt)
    });
    let mut missed: Vec<String> = slow.map(|attempt| format!("slow: {attempt}")).collect();
    if event.fault == Fault::Chore(Chore::Promotion) {
        missed.extend(excess_losses(event, record));
    }
    missed
}
