//! A Swarm of two nodes with the workloads of a scenario, first without Portolan and then with it.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, installation, rows};
use portolan_testbed::{Node, require, wait_until};

use crate::{
    carrier::Carrier,
    container::Container,
    netns::{Netns, in_parallel},
    networks::Networks,
    settings::stretched,
    workload::{Exposure, IMAGE, Kind, PUBLIC_PORT, Workload},
};

pub(crate) const NODES: usize = 2;
/// How long Docker or Portolan may take to carry out a change.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);
const PROBE: &str = concat!(env!("OUT_DIR"), "/probe");
/// The number of containers that start at the same time. More would make a slow engine miss its own deadlines.
const BATCH: usize = 8;

/// How far a run is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    DockerAlone,
    /// Portolan is installed, and the containers from before are still running.
    Installed,
    /// All containers started after the installation.
    Replaced,
}

pub(crate) struct World {
    /// For each node, a machine on the LAN whose default route is that node.
    pub(crate) neighbours: Vec<Node>,
    pub(crate) cluster: Cluster,
    pub(crate) workloads: Vec<Workload>,
    pub(crate) networks: Networks,
    pub(crate) phase: Phase,
    pub(crate) has_ipvs: bool,
}

impl World {
    /// Starts the Swarm, and waits until all workloads run.
    pub(crate) fn start(workloads: Vec<Workload>) -> Result<Self> {
        require(&["conntrack", "ss"])?;
        let cluster = Cluster::prepare("parity", Options::nodes(NODES).on(Machines::Swarm))?;
        cluster.load_programs(&[PROBE], &[(IMAGE, "{}")])?;

        let mut neighbours = Vec::new();
        for index in 0..NODES {
            let node = cluster.node(index);
            installation::prepare(cluster.engine(index)?)?;
            // Docker sets this policy on an ordinary machine, but not in a namespace that inherits IP forwarding.
            // Its nftables back end sets none, and could not override it.
            if !portolan_testbed::Engine::uses_nftables() {
                node.run(["iptables", "-P", "FORWARD", "DROP"])?;
            }

            let neighbour = cluster.lab.client(&format!("c{}", index + 2))?;
            for gateway in [node.ipv4().to_string(), node.ipv6().to_string()] {
                neighbour.run(["ip", "route", "add", "default", "via", &gateway])?;
            }
            neighbours.push(neighbour);
        }

        create_networks(&cluster, &workloads)?;
        let networks = wait_until(CHANGE_TIMEOUT, "each node has Swarm's balancer", || {
            let networks = inspect_networks(&cluster)?;
            Ok((networks.balancers.len() == NODES).then_some(networks))
        })?;

        let has_ipvs = portolan_testbed::Engine::has_balancer();
        let phase = Phase::DockerAlone;
        let world = Self { neighbours, cluster, workloads, networks, phase, has_ipvs };
        world.deploy(Workload::create)?;
        world.wait_served()?;
        Ok(world)
    }

    /// Gives the nodes Portolan's image.
    pub(crate) fn load_portolan(&self) -> Result<()> {
        let image = installation::pack(self.cluster.engine(0)?)?;
        in_parallel(0..NODES, |node| installation::load(self.cluster.engine(node)?, &image))?;
        Ok(())
    }

    /// Runs `portolan swarm install`, without encryption, which not every kernel has.
    pub(crate) fn install(&mut self) -> Result<()> {
        self.swarm_command("install --no-encryption")?;
        self.phase = Phase::Installed;
        self.wait_served()
    }

    pub(crate) fn uninstall(&mut self) -> Result<()> {
        self.swarm_command("uninstall")?;
        self.phase = Phase::DockerAlone;
        self.wait_served()
    }

    /// Replaces every container.
    pub(crate) fn replace(&mut self) -> Result<()> {
        self.deploy(Workload::replace)?;
        self.phase = Phase::Replaced;
        self.wait_served()
    }

    /// Runs a line of the shell on a node.
    pub(crate) fn sh(&self, node: usize, line: &str) -> Result<String> {
        installation::sh(self.cluster.engine(node)?, line)
    }

    pub(crate) fn client(&self) -> Netns {
        Netns(self.cluster.client.path())
    }

    pub(crate) fn host(&self, node: usize) -> Netns {
        Netns(self.cluster.node(node).path())
    }

    /// Returns the running containers of all nodes, including the agents.
    pub(crate) fn containers(&self) -> Result<Vec<Container>> {
        let mut containers = Vec::new();
        for node in 0..NODES {
            containers.extend(Container::list(&self.cluster.engine(node)?.socket(), node)?);
        }
        Ok(containers)
    }

    /// Returns one container of each workload, in their order.
    pub(crate) fn containers_of(&self, workloads: &[Workload]) -> Result<Vec<Container>> {
        let containers = self.containers()?;
        let find = |Workload { name, .. }: &Workload| {
            let container = containers.iter().find(|container| container.name == *name);
            container
                .cloned()
                .with_context(|| format!("{name} does not run\n{}", self.cluster.docker_state()))
        };
        workloads.iter().map(find).collect()
    }

    /// Waits until the workloads have all their containers, and none of `previous` is among them.
    pub(crate) fn wait_running(
        &self,
        workloads: &[Workload],
        previous: &[Container],
    ) -> Result<()> {
        let running = wait_until(CHANGE_TIMEOUT, "the containers run", || {
            let containers = self.containers()?;
            for workload in workloads {
                let own: Vec<_> = containers.iter().filter(|it| it.name == workload.name).collect();
                let expected = if workload.kind == Kind::Replicated { NODES } else { 1 };
                let are_new = own.iter().all(|container| !previous.contains(container));
                ensure!(own.len() == expected && are_new, "{} has {own:?}", workload.name);
            }
            Ok(Some(()))
        });
        running.with_context(|| self.cluster.docker_state())
    }

    /// Returns false for the ports of a Swarm without IPVS, which are dead until Portolan serves them.
    pub(crate) fn serves(&self, workload: &Workload) -> bool {
        self.has_ipvs || self.phase != Phase::DockerAlone || self.is_engine_port(workload)
    }

    /// Returns true if the workload's ports are those of `docker run -p`, or in host mode.
    pub(crate) fn is_engine_port(&self, workload: &Workload) -> bool {
        workload.exposure == Exposure::HostMode
            || !workload.is_service() && self.phase != Phase::Replaced
    }

    /// Waits until the probes answer at their published ports, and no longer through Swarm's mesh once Portolan is
    /// installed. Their containers then have all their addresses.
    pub(crate) fn wait_served(&self) -> Result<()> {
        let probes = self.workloads.iter().filter(|load| load.command.contains("probe"));
        for workload in probes.filter(|workload| self.serves(workload)) {
            let public = workload.ports.iter().find(|(_, target)| target.number == PUBLIC_PORT);
            let Some((port, _)) = public else { continue };
            let nodes = match workload.kind {
                Kind::Container(node) => node..node + 1,
                Kind::Task(node) if workload.exposure == Exposure::HostMode => node..node + 1,
                Kind::Task(_) | Kind::Replicated => 0..NODES,
            };

            for node in nodes {
                let (client, address) = match workload.exposure {
                    Exposure::At(ip) if ip.is_loopback() => (self.host(node), (ip, *port).into()),
                    _ => (self.client(), self.cluster.node(node).at(*port)),
                };
                let what = format!("{} answers at {address}", workload.name);
                wait_until(CHANGE_TIMEOUT, what, || {
                    let peer = client.enter(|| ask_peer(address, "who"))?;
                    let is_mesh = Carrier::from_peer(&self.networks, peer, false) == Carrier::Mesh;
                    ensure!(self.phase == Phase::DockerAlone || !is_mesh, "Swarm's mesh answers");
                    Ok(Some(()))
                })?;
            }
        }
        Ok(())
    }

    /// Returns `Some` if the manager's agent counts this many healthy tasks for each workload.
    pub(crate) fn has_healthy_tasks(&self, count: usize) -> Result<Option<()>> {
        let services = installation::ask(self.cluster.engine(0)?, "services")?;
        let is_healthy = |workload: &Workload| {
            rows(&services).any(|row| row["name"] == *workload.name && row["healthy"] == count)
        };
        Ok(self.workloads.iter().all(is_healthy).then_some(()))
    }

    fn deploy(&self, command: fn(&Workload) -> String) -> Result<()> {
        let previous = self.containers()?;
        for batch in self.workloads.chunks(BATCH) {
            in_parallel(batch, |workload| match workload.kind {
                Kind::Container(node) => self.sh(node, &command(workload)),
                Kind::Task(_) | Kind::Replicated => self.sh(0, &command(workload)),
            })?;
            self.wait_running(batch, &previous)?;
        }
        Ok(())
    }

    fn swarm_command(&self, words: &str) -> Result<()> {
        let timeout = stretched(Duration::from_mins(2)).as_secs();
        self.sh(0, &format!("$PORTOLAN swarm {words} --timeout {timeout}s")).map(drop)
    }
}

/// Sends the probe a request, and returns the peer address that it saw.
pub(crate) fn ask_peer(server: SocketAddr, request: &str) -> Result<IpAddr> {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("{request}\n").as_bytes())?;

    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let (_, peer) = line.trim_end().split_once(' ').context("the connection ended early")?;
    Ok(peer.parse()?)
}

/// Waits until the probe answers a namespace, and returns the peer address that it saw.
pub(crate) fn wait_for_peer(from: &Netns, server: SocketAddr) -> Result<IpAddr> {
    wait_until(CHANGE_TIMEOUT, format!("{server} answers"), || {
        from.enter(|| ask_peer(server, "who")).map(Some)
    })
}

fn create_networks(cluster: &Cluster, workloads: &[Workload]) -> Result<()> {
    let networks: BTreeSet<_> = workloads.iter().filter_map(|load| load.network).collect();
    for network in networks {
        let (driver, nodes) = if network.is_overlay { ("overlay", 1) } else { ("bridge", NODES) };
        let line =
            format!("docker network create -d {driver} {} {}", network.options, network.name);
        in_parallel(0..nodes, |node| installation::sh(cluster.engine(node)?, &line))?;
    }
    Ok(())
}

fn inspect_networks(cluster: &Cluster) -> Result<Networks> {
    let inspect = |node| {
        let line = "docker network inspect $(docker network ls -q)";
        Ok(serde_json::from_str(&installation::sh(cluster.engine(node)?, line)?)?)
    };
    Networks::parse(&in_parallel(0..NODES, inspect)?)
}
