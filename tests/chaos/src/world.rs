//! The cluster, and the faults as commands.

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    net::{Ipv4Addr, TcpListener},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, Task, links::nft, rows, stream};
use portolan_testbed::{Namespace, Process, Signal, wait_until};

use crate::{
    schedule::Fault,
    starvation::Starvation,
    topology::{FAST_NODES, NODES, SERVICES},
    traffic::{Kind, Server, Way, serve},
};

/// The port of a service without traffic.
const SPARE: u16 = 8004;
/// Shorter than the minute after a hang, in which `nft` has a timeout of 1 s.
const LATE_TIMEOUT: Duration = Duration::from_secs(40);

/// The packets that saboteurs drop. Open connections go on.
const SYN: &str = "tcp flags & syn == syn";

/// Starts an agent with the configuration, the log and the programs of its node's directory.
const WRAPPER: &str =
    r#"dir=${4%/key}; PATH=$dir/bin:$PATH exec "$@" --config "$dir/config.toml" 2>>"$dir/fifo""#;
/// An `nft` that does not answer while one file exists, and first uses 0.3 s of CPU time while another does.
const NFT: &str = r#"#!/bin/sh
while [ -e "$0.hangs" ]; do sleep 0.2; done
while [ -e "$0.slow" ] && read -r nanoseconds _ <"/proc/$$/schedstat" && [ "$nanoseconds" -lt 300000000 ]; do :; done
PATH=${PATH#*:} exec nft "$@"
"#;

pub(crate) struct World {
    /// The servers and their tasks. The last one may be an extra task.
    tasks: Vec<(Server, Task)>,
    /// Each agent's log, and the program that copies it to a file.
    logs: Vec<(File, Process)>,
    other_listener: Option<TcpListener>,
    starvation: Option<Starvation>,
    made: usize,
    pub cluster: Cluster,
}

fn stack(name: &str, port: u16, options: &str) -> String {
    format!(
        "services:\n  {name}:\n    ports: ['{port}:80', '{port}:80/udp']\n    x-portolan: {{drain: 1s, {options}}}\n"
    )
}

impl World {
    pub(crate) fn start() -> Result<Self> {
        let under = ["sh", "-c", WRAPPER, "sh"].map(str::to_owned).into();
        let mut cluster = Cluster::prepare("chaos", Options::nodes(NODES).under(under))?;
        let mut logs = Vec::new();
        for node in 0..NODES {
            cluster.set_plane(node, if node < FAST_NODES { Plane::Ebpf } else { Plane::Relay });
            let [config, bin, program, fifo] =
                ["config.toml", "bin", "bin/nft", "fifo"].map(|name| cluster.file(node, name));
            fs::write(config, "")?;
            fs::create_dir(bin)?;
            fs::write(&program, NFT)?;
            fs::set_permissions(program, fs::Permissions::from_mode(0o755))?;
            let machine = cluster.node(node);
            machine.run(["mkfifo".as_ref(), fifo.as_os_str()])?;
            let log = OpenOptions::new()
                .read(true)
                .write(true)
                .custom_flags(libc::O_NONBLOCK)
                .open(&fifo)?;
            logs.push((log, machine.spawn(machine.command("cat").arg(fifo))?));
            cluster.start_agent(node)?;
        }
        cluster.wait_ready()?;
        let mut world = Self {
            tasks: Vec::new(),
            logs,
            other_listener: None,
            starvation: None,
            made: 0,
            cluster,
        };
        for (name, port, nodes) in SERVICES.into_iter().chain([("spare", SPARE, &[0][..])]) {
            world.cluster.apply(0, &stack(name, port, ""))?;
            world.cluster.wait_healthy_everywhere(name, 0)?;
            nodes.iter().try_for_each(|node| world.add_task(name, *node, false))?;
        }
        world.agrees()?;
        Ok(world)
    }

    /// Returns the ways to each service through each node, from outside and from the node itself.
    pub(crate) fn ways(&self) -> Vec<Way> {
        let entries = (0..NODES).flat_map(|entry| [(entry, false), (entry, true)]);
        let ways = entries.flat_map(|(entry, is_local)| {
            let (address, open) = if is_local {
                (Ipv4Addr::LOCALHOST, 4)
            } else {
                (self.cluster.node(entry).ipv4(), 18)
            };
            SERVICES.into_iter().enumerate().map(move |(service, (_, port, _))| Way {
                entry,
                service,
                is_local,
                to: (address, port).into(),
                datagrams: &[Kind::Datagram],
                open,
            })
        });
        ways.collect()
    }

    fn add_task(&mut self, service: &str, node: usize, is_extra: bool) -> Result<()> {
        self.made += 1;
        let netns = self.cluster.lab.task(&format!("t{}", self.made))?;
        let server = serve(&netns, node, is_extra)?;
        self.tasks.push((server, self.cluster.add_task(netns, node, service)?));
        Ok(())
    }

    pub(crate) fn begin(&mut self, fault: Fault, node: usize) -> Result<()> {
        let cluster = &mut self.cluster;
        match fault {
            Fault::Chore(chore) => bail!("{chore:?} needs a Swarm"),
            Fault::Pause => cluster.agent(node)?.signal(Signal::STOP),
            Fault::Kill => cluster.kill_agent(node),
            Fault::Restart => cluster.agent(node)?.signal(Signal::QUIT),
            Fault::Reload => cluster.agent(node)?.signal(Signal::HUP),
            Fault::Leave => cluster.agent(node)?.signal(Signal::TERM),
            Fault::BadReload => {
                fs::write(cluster.file(node, "config.toml"), "log_formt = 'json'\n")?;
                cluster.agent(node)?.signal(Signal::HUP)
            }
            Fault::Abandon => {
                cluster.kill_agent(node)?;
                self.other_listener = Some(stream::listen(cluster.node(node), SPARE)?);
                Ok(())
            }
            Fault::Cable => cluster.lab.link_down(cluster.node(node)),
            Fault::Cut | Fault::Split | Fault::NoGossip | Fault::NoTunnel => {
                self.drop_packets(fault, node)
            }
            Fault::Death => {
                self.drop_packets(fault, node)?;
                self.cluster.kill_agent(node)
            }
            Fault::StalledLog => {
                let (log, reader) = &mut self.logs[node];
                reader.signal(Signal::STOP)?;
                let is_full = (0..1000).any(|_| log.write(&[b'\n'; 1024]).is_err());
                ensure!(is_full, "the log's pipe does not fill");
                Ok(())
            }
            // The agent cannot create the file of this name.
            Fault::RefusingDisk => wait_until(PATIENCE, "no save is in progress", || {
                Ok(Some(fs::create_dir(cluster.file(node, "state/node.json.new"))?))
            }),
            Fault::DeafTask | Fault::MutePort | Fault::LostPort => {
                let (place, family, chain) = self.saboteur(fault, node)?;
                nft(
                    place,
                    &format!(
                        "table {family} saboteur {{ chain harm {{ type filter hook {chain} drop; }}; }}"
                    ),
                )
            }
            Fault::HangingNft => Ok(fs::write(cluster.file(node, "bin/nft.hangs"), "")?),
            Fault::Starve => {
                fs::write(cluster.file(node, "bin/nft.slow"), "")?;
                let pid = cluster.agent(node)?.pid();
                self.starvation = Some(Starvation::begin(cluster.node(node), pid)?);
                Ok(())
            }
            Fault::LateService => cluster.apply(node, &stack("late", 8006, "")).map(drop),
            Fault::ExtraTask => {
                self.add_task(if node < FAST_NODES { "fast" } else { "mixed" }, node, true)
            }
            Fault::ExtraService => {
                cluster.apply(node, &stack("extra", 8005, ""))?;
                cluster.apply(node, &stack("mixed", 8002, "udp_idle_timeout: 1m")).map(drop)
            }
        }
    }

    pub(crate) fn end(&mut self, fault: Fault, node: usize) -> Result<()> {
        let cluster = &mut self.cluster;
        match fault {
            Fault::Chore(chore) => bail!("{chore:?} needs a Swarm"),
            Fault::Pause => cluster.agent(node)?.signal(Signal::CONT),
            Fault::Kill => cluster.start_agent(node),
            Fault::Restart | Fault::Leave => {
                let status = cluster.agent(node)?.wait(PATIENCE)?;
                ensure!(status.success(), "the agent ended with {status}");
                cluster.start_agent(node)
            }
            Fault::Reload => Ok(()),
            Fault::BadReload => {
                cluster.wait_for(node, "the refusal", &["status"], |status| {
                    status.to_string().contains("log_formt")
                })?;
                Ok(fs::write(cluster.file(node, "config.toml"), "")?)
            }
            Fault::Abandon => {
                let listener = self.other_listener.take().context("no listener")?;
                let _client = stream::connect(&cluster.client, cluster.node(node).at(SPARE))?;
                listener.set_nonblocking(true)?;
                wait_until(Duration::from_secs(2), "the other listener gets the port", || {
                    Ok(listener.accept().ok())
                })?;
                drop(listener);
                cluster.start_agent(node)
            }
            Fault::Cable => cluster.lab.link_up(cluster.node(node)),
            Fault::Cut | Fault::Split | Fault::NoGossip | Fault::NoTunnel => {
                self.pass_packets(fault, node)
            }
            Fault::Death => {
                self.pass_packets(fault, node)?;
                self.cluster.start_agent(node)
            }
            Fault::StalledLog => self.logs[node].1.signal(Signal::CONT),
            Fault::RefusingDisk => Ok(fs::remove_dir(cluster.file(node, "state/node.json.new"))?),
            Fault::DeafTask | Fault::MutePort | Fault::LostPort => {
                let (place, family, _) = self.saboteur(fault, node)?;
                nft(place, &format!("delete table {family} saboteur"))
            }
            Fault::HangingNft => Ok(fs::remove_file(cluster.file(node, "bin/nft.hangs"))?),
            Fault::Starve => {
                self.starvation.take().context("no starved node")?.end()?;
                Ok(fs::remove_file(cluster.file(node, "bin/nft.slow"))?)
            }
            Fault::LateService => {
                self.wait_in_filter(node, "late").with_context(|| self.logs[node].1.log_tail())?;
                self.cluster.cli(node, &["rm", "late"]).map(drop)
            }
            Fault::ExtraTask => {
                let (_, task) = self.tasks.last().context("no task")?;
                cluster.cli(node, &["task", "drain", &task.id]).map(drop)
            }
            Fault::ExtraService => {
                cluster.cli(node, &["rm", "extra"])?;
                cluster.apply(node, &stack("mixed", 8002, "")).map(drop)
            }
        }
    }

    /// Waits until a node's packet filter has the virtual address of a service.
    fn wait_in_filter(&self, node: usize, service: &str) -> Result<()> {
        let services = self.cluster.json(node, &["services"])?;
        let row = rows(&services).find(|row| row["name"] == service).context("no such service")?;
        let address = row["vips"][0][1].as_str().context("no virtual address")?;

        wait_until(LATE_TIMEOUT, format!("the packet filter has {address}"), || {
            let list = ["nft", "list set inet portolan_overlay vips"];
            let set = self.cluster.node(node).run(list)?.stdout;
            Ok(set.split([' ', ',', '\n', '\t']).any(|word| word == address).then_some(()))
        })
    }

    /// Returns a saboteur's namespace, the family of its table, and its hook with the packets that it drops.
    fn saboteur(&self, fault: Fault, node: usize) -> Result<(&Namespace, &'static str, String)> {
        let service = fault.sabotaged().context("no saboteur")?;
        let (port, machine) = (SERVICES[service].1, self.cluster.node(node));
        Ok(match fault {
            Fault::DeafTask => {
                let first: usize = SERVICES[..service].iter().map(|(.., nodes)| nodes.len()).sum();
                (&self.tasks[first].1.netns, "ip", format!("input priority 0; {SYN}"))
            }
            Fault::MutePort => (
                machine,
                "netdev",
                format!("egress device eth0 priority 0; tcp sport {port} {SYN}"),
            ),
            _ => {
                let to = format!("ip daddr {} tcp dport {port}", machine.ipv4());
                (self.cluster.lab.switch(), "bridge", format!("forward priority 0; {to} {SYN}"))
            }
        })
    }

    /// Makes the switch drop the packets of a fault, in a table of its own.
    fn drop_packets(&self, fault: Fault, node: usize) -> Result<()> {
        let names = |nodes: std::ops::Range<usize>| {
            nodes.map(|at| format!("n{}", at % NODES + 1)).collect::<Vec<_>>().join(", ")
        };
        let (inside, outside) = match fault {
            Fault::Split => (names(node..node + 2), names(node + 2..node + NODES)),
            _ => (names(node..node + 1), names(node + 1..node + NODES) + ", c1"),
        };
        let which = match fault {
            Fault::NoGossip => "meta l4proto { tcp, udp } th dport 7946",
            Fault::NoTunnel => "udp dport { 4789, 7949 }",
            _ => "",
        };
        let rule = |from, to| format!("iifname {{ {from} }} oifname {{ {to} }} {which} drop;");
        let rules = rule(&inside, &outside) + &rule(&outside, &inside);
        let table = format!(
            "table bridge {fault:?}{node} {{ chain faults {{ type filter hook forward priority 0; {rules} }}; }}"
        );
        self.cluster.lab.switch().run(["nft", &table]).map(drop)
    }

    fn pass_packets(&self, fault: Fault, node: usize) -> Result<()> {
        self.cluster
            .lab
            .switch()
            .run(["nft", &format!("delete table bridge {fault:?}{node}")])
            .map(drop)
    }

    /// Waits until all nodes are ready, have the same records, and serve all lasting tasks.
    pub(crate) fn agrees(&mut self) -> Result<()> {
        let cluster = &self.cluster;
        let agreed = cluster.wait_ready().and_then(|()| {
            SERVICES.iter().try_for_each(|(name, _, nodes)| {
                if nodes.iter().all(|node| *node < FAST_NODES) {
                    cluster.wait_served(name, nodes.len())
                } else {
                    cluster.wait_healthy_everywhere(name, nodes.len())
                }
            })?;
            wait_until(PATIENCE, "all nodes agree", || {
                let seen = |node| Ok((cluster.table_hash(node)?, cluster.json(node, &["tasks"])?));
                let all = (0..NODES).map(seen).collect::<Result<Vec<_>>>()?;
                ensure!(all.iter().all(|seen| *seen == all[0]), "{all:?}");
                Ok((!all[0].1.to_string().contains("draining")).then_some(()))
            })
        });
        let logs = || {
            self.logs.iter().map(|(_, reader)| reader.log_tail()).collect::<Vec<_>>().join("\n\n")
        };
        agreed.with_context(logs)?;
        self.tasks.retain(|(server, _)| !server.is_extra);
        Ok(())
    }
}
