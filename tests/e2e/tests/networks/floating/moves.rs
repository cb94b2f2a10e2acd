//! An address on the nodes' subnet moves in time, and only if it has to. Open connections go on.

#![expect(clippy::print_stdout, reason = "the output has the times of the moves")]

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane};
use portolan_testbed::{Signal, wait_until};

use super::{
    V4, V6, add,
    connections::{Connections, REPEATED, Servers},
    sh,
};

pub(super) const PLANNED: Duration = Duration::from_millis(500);
pub(super) const UNPLANNED: Duration = Duration::from_secs(4);
/// The node with the tasks. It is no candidate, and never fails.
const WORKER: usize = 3;

pub(super) struct Scene {
    connections: Connections,
    servers: Servers,
    pub(super) cluster: Cluster,
    ip: IpAddr,
    holder: usize,
    /// The time of the holder's claim.
    since: serde_json::Value,
}

impl Scene {
    pub(super) fn start(ip: IpAddr) -> Result<Self> {
        Self::start_on(ip, &[], |_| Ok(()))
    }

    /// Starts on a network that `prepare` has changed, with more options for the address.
    pub(super) fn start_on(
        ip: IpAddr,
        options: &[&str],
        prepare: impl FnOnce(&Cluster) -> Result<()>,
    ) -> Result<Self> {
        let mut cluster = Cluster::prepare("float", Options::nodes(4).plane(Plane::Ebpf))?;
        prepare(&cluster)?;
        (0..4).try_for_each(|node| cluster.start_agent(node))?;
        cluster.wait_ready()?;
        let servers = Servers::start(&mut cluster, WORKER)?;
        let holder = add(&cluster, ip, &[&["--nodes", "n1,n2,n3"], options].concat())?;
        let since = cluster.wait_address(WORKER, ip, |row| row["moved"]["reason"] == "new")?["moved"]["at_ms"].clone();
        Ok(Self {
            connections: servers.connect(&cluster, ip, 6)?,
            servers,
            cluster,
            ip,
            holder,
            since,
        })
    }

    /// Lets a fault hit the holder, and checks the move. Returns the old holder.
    pub(super) fn moves(
        &mut self,
        (reasons, within): (&[&str], Duration),
        fault: impl FnOnce(&mut Cluster, usize) -> Result<()>,
    ) -> Result<usize> {
        let from = self.holder;
        fault(&mut self.cluster, from)?;
        let begin = Instant::now();
        self.connections.send()?;
        let (to, took) = self.cluster.wait_moved(self.ip, from, begin)?;
        self.connections.receive().with_context(|| format!("during {reasons:?}"))?;
        println!(
            "{reasons:?}: moved after {took:.2?}, all data there after {:.2?}",
            begin.elapsed()
        );
        ensure!(took < within, "{reasons:?}: {took:?}");
        self.connections.go_on().with_context(|| format!("after {reasons:?}"))?;
        let row = self.cluster.wait_address(WORKER, self.ip, |row| {
            row["holders"][0] == format!("n{}", to + 1).as_str()
        })?;
        let moved = &row["moved"];
        ensure!(
            reasons.iter().any(|it| moved["reason"] == *it)
                && moved["from"] == format!("n{}", from + 1).as_str(),
            "{row:#}"
        );
        (self.holder, self.since) = (to, moved["at_ms"].clone());
        Ok(from)
    }

    /// Waits until all three nodes are candidates. Checks that the address has stayed where it was.
    pub(super) fn stays(&self) -> Result<()> {
        let (cluster, ip) = (&self.cluster, self.ip);
        cluster.wait_ready()?;
        cluster.wait_served("echo", 3)?;
        for node in 0..4 {
            let row = cluster.wait_address(node, ip, |row| {
                row["candidates"][2] == "n3" && row["holders"][1].is_null()
            })?;
            ensure!(row["moved"]["at_ms"] == self.since, "it has moved again: {row:#}");
        }
        ensure!(cluster.holders(ip)? == [self.holder], "{:?}", cluster.holders(ip)?);
        self.connections.go_on()
    }
}

#[test]
fn an_ipv4_address_outlives_its_agents() -> Result<()> {
    faults_of_agents(V4)
}

#[test]
fn an_ipv6_address_outlives_its_agents() -> Result<()> {
    faults_of_agents(V6)
}

#[test]
fn an_ipv4_address_outlives_its_cables() -> Result<()> {
    faults_of_cables(V4)
}

#[test]
fn an_ipv6_address_outlives_its_cables() -> Result<()> {
    faults_of_cables(V6)
}

fn faults_of_agents(ip: IpAddr) -> Result<()> {
    let mut scene = Scene::start(ip)?;
    scene.cluster.reload(scene.holder)?;
    scene.stays().context("after a reload")?;

    // An upgrade that takes longer than the usual lease.
    let (cluster, holder) = (&mut scene.cluster, scene.holder);
    cluster.agent(holder)?.signal(Signal::QUIT)?;
    cluster.agent(holder)?.wait(PATIENCE)?;
    wait_until(PATIENCE, "four seconds of the long lease have passed", || {
        let shown = sh(cluster.node(holder), &format!("ip address show to {ip}"))?;
        Ok((20..=26).any(|left| shown.contains(&format!("valid_lft {left}sec"))).then_some(()))
    })?;
    cluster.start_agent(holder)?;
    scene.stays().context("after an upgrade")?;

    let from = scene.moves((&["drain"], PLANNED), |cluster, node| {
        cluster.cli(node, &["node", "drain"]).map(drop)
    })?;
    scene.cluster.cli(from, &["node", "activate"])?;
    scene.stays().context("after a drain")?;

    let from = scene.moves((&["silent"], UNPLANNED), |cluster, node| {
        cluster.agent(node)?.signal(Signal::STOP)
    })?;
    scene.cluster.agent(from)?.signal(Signal::CONT)?;
    scene.stays().context("after a hang")?;

    let from = scene.moves((&["silent"], UNPLANNED), Cluster::kill_agent)?;
    ensure!(scene.cluster.holders(ip)? == [scene.holder], "it stays behind");
    scene.cluster.start_agent(from)?;
    scene.stays().context("after a crash")?;

    let from = scene
        .moves((&["stop"], PLANNED), |cluster, node| cluster.agent(node)?.signal(Signal::TERM))?;
    scene.cluster.agent(from)?.wait(PATIENCE)?;
    ensure!(scene.cluster.holders(ip)? == [scene.holder], "it stays behind");
    scene.connections.go_on()
}

fn faults_of_cables(ip: IpAddr) -> Result<()> {
    let mut scene = Scene::start(ip)?;
    let silence = (&["silent", "unanswered"][..], UNPLANNED);
    let slow = scene.servers.connect(&scene.cluster, ip, 1)?;
    let mut unread = slow.fill_window()?;
    let from = scene.moves(silence, |cluster, node| {
        cluster.lab.link_down(cluster.node(node))?;
        unread -= slow.empty_window(unread, Duration::from_millis(20))?;
        Ok(())
    })?;
    ensure!(
        unread > 0 && slow.empty_window(unread, REPEATED)? == unread,
        "a client whose window was full"
    );
    ensure!(scene.cluster.holders(ip)? == [scene.holder], "it stays behind");
    scene.cluster.lab.link_up(scene.cluster.node(from))?;
    scene.stays().context("after a pulled cable")?;

    // The node keeps its signal, so it does not know that it is cut off.
    let from = scene.moves(silence, |cluster, node| cluster.lab.cut(cluster.node(node)))?;
    heals(&scene, from).context("after a split with the holder alone")?;

    // A node that is alone takes the address too.
    let (cluster, other) = (&scene.cluster, (scene.holder + 1) % 3);
    cluster.lab.cut(cluster.node(other))?;
    cluster.wait_moved(ip, scene.holder, Instant::now())?;
    heals(&scene, other).context("after a split with another node alone")?;

    // The holder answers on the link, so a split of gossip moves nothing.
    let name = format!("n{}", scene.holder + 1);
    let rules = ["iifname", "oifname"]
        .map(|side| format!("{side} {name} meta l4proto {{ tcp, udp }} th dport 7946 drop;"))
        .concat();
    let table = format!(
        "table bridge mute {{ chain gossip {{ type filter hook forward priority 0; {rules} }}; }}"
    );
    cluster.lab.switch().run(["nft", &table])?;
    cluster.wait_address(other, ip, |row| row["holders"][0].is_null())?;
    cluster.lab.switch().run(["nft", "delete table bridge mute"])?;
    scene.stays().context("after a split of gossip")
}

fn heals(scene: &Scene, node: usize) -> Result<()> {
    let cluster = &scene.cluster;
    cluster.wait_for(node, "the others are down", &["status"], |status| {
        status["counts"]["nodes"] == 1
    })?;
    cluster.lab.heal(cluster.node(node))?;
    let begin = Instant::now();
    cluster.wait_holder(scene.ip)?;
    println!("one holder after {:.2?}", begin.elapsed());
    ensure!(begin.elapsed() < Duration::from_secs(5), "{:?}", begin.elapsed());
    scene.stays()
}

/// Gossip has a network of its own, so only the probes on the address's link notice the fault.
#[test]
fn an_address_leaves_a_node_whose_other_link_is_dead() -> Result<()> {
    let cluster = Cluster::start("float2", Options::nodes(4))?;
    let switch = cluster.lab.switch();
    sh(switch, "ip link add lan type bridge; ip link set lan up")?;
    for node in 0..3 {
        let (own, inside) = (node + 1, cluster.node(node));
        sh(
            switch,
            &format!(
                "ip link add lan{node} master lan up type veth peer name lan netns {}",
                inside.name()
            ),
        )?;
        sh(inside, &format!("ip address add 192.0.2.{own}/24 dev lan; ip link set lan up"))?;
    }
    let ip = "192.0.2.100".parse()?;
    let from = add(&cluster, ip, &[])?;
    cluster
        .wait_address(3, ip, |row| row["candidates"] == serde_json::json!(["n1", "n2", "n3"]))?;
    sh(switch, &format!("ip link set lan{from} nomaster"))?;
    let (to, took) = cluster.wait_moved(ip, from, Instant::now())?;
    ensure!(took < UNPLANNED, "{took:?}");
    ensure!(cluster.wait_holder(ip)? == to);
    cluster.wait_address(3, ip, |row| row["moved"]["reason"] == "unanswered").map(drop)
}
