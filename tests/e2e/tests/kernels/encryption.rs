//! `portolan encryption` on a kernel with WireGuard.

#![expect(clippy::print_stdout, reason = "the log of a virtual machine shows what users see")]

mod forged;
mod ipsec_clients;
mod sites;

use std::{net::TcpStream, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, Plane, Task,
    internet::Capture,
    kernel,
    stream::{PacedStream, connect, echo, echo_server},
};
use portolan_testbed::{Load, LoadOptions, Process};

use forged::Forger;

const STACK: &str = "
services:
  web: {ports: ['8080:80'], x-portolan: {drain: 200ms}}
  echo: {ports: ['9000:90', '9000:90/udp'], x-portolan: {drain: 200ms}}
";
/// A firewall like that of ufw, which lets in everything from the lab except WireGuard.
const FIREWALL: &str = "add table inet own; add chain inet own in { type filter hook input priority 0; policy drop; }; \
    add rule inet own in iif lo accept; add rule inet own in ip saddr 10.77.0.0/24 udp dport != 7949 accept; \
    add rule inet own in tcp dport { 8080, 9000 } accept; add rule inet own in udp dport 9000 accept; \
    add rule inet own in ip saddr 10.77.0.0/24 meta l4proto { tcp, icmp } accept";
const MARKER: &[u8] = b"a secret of the client";

/// Starts the tasks of both services on a node.
fn start_tasks(cluster: &mut Cluster, node: usize) -> Result<(Process, [Task; 2])> {
    cluster.apply(0, STACK)?;
    cluster.wait_healthy_everywhere("echo", 0)?;
    let tasks = [cluster.task("e1", node, "echo")?, cluster.whoami("web1", node, "web")?];
    let server = echo_server(&tasks[0].netns, 90)?;
    cluster.wait_served("echo", 1)?;
    cluster.wait_served("web", 1)?;
    Ok((server, tasks))
}

/// Sends the marker in packets of full size over each connection. Returns true if it was on the wire between the nodes.
fn is_readable(cluster: &Cluster, streams: &mut [TcpStream]) -> Result<bool> {
    let capture = Capture::start(cluster)?;
    let payload = MARKER.repeat(1000);
    streams.iter_mut().try_for_each(|stream| echo(stream, &payload))?;
    capture.finds(cluster, MARKER)
}

fn switch(cluster: &Cluster, node: usize, word: &str) -> Result<()> {
    println!("$ portolan encryption {word}\n{}", cluster.cli(node, &["encryption", word])?);
    Ok(())
}

fn has_no_problems(cluster: &Cluster) -> Result<()> {
    for node in 0..cluster.len() {
        cluster.wait_for(node, "no problems", &["status"], |status| {
            status["problems"] == serde_json::json!([])
        })?;
    }
    cluster.cli(0, &["verify"])?;
    println!("{}", cluster.cli(0, &["netcheck"])?);
    Ok(())
}

#[test]
#[ignore = "needs a kernel with WireGuard: `make test-kernels KERNELS=encryption` runs it on one"]
fn a_running_cluster_is_encrypted_and_back_without_a_lost_connection() -> Result<()> {
    let mut cluster = Cluster::prepare("wg", Options::nodes(3).plane(Plane::Ebpf))?;
    let untouched = kernel(cluster.node(2))?;
    cluster.set_plane(2, Plane::Relay);
    cluster.node(0).set_sysctl("net.ipv4.conf.all.rp_filter", "1")?;
    cluster.node(2).run(["nft", FIREWALL])?;
    (0..3).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    let (_server, tasks) = start_tasks(&mut cluster, 1)?;
    // One client takes the fast path to the tasks on n2, and one the relay.
    let ends = |port| [0, 2].map(|node| cluster.node(node).at(port)).into_iter();
    let mut streams =
        ends(9000).map(|at| connect(&cluster.client, at)).collect::<Result<Vec<_>>>()?;
    let paced =
        ends(9000).map(|at| PacedStream::start(&cluster.client, at)).collect::<Result<Vec<_>>>()?;
    let loads = ends(8080)
        .map(|at| cluster.load(at, LoadOptions::per_second(5)))
        .collect::<Result<Vec<Load>>>()?;
    let forger = Forger::new(&cluster, &tasks[0])?;
    ensure!(is_readable(&cluster, &mut streams)? && forger.arrives()? == [true; 2]);

    a_closed_port_changes_nothing(&cluster)?;
    switch(&cluster, 2, "on")?;
    ensure!(!is_readable(&cluster, &mut streams)?, "the marker is on the wire");
    ensure!(forger.arrives()? == [false; 2], "a plain packet is accepted");
    ensure!(cluster.json(0, &["status"])?["overlay_mtu"] == 1390);
    ensure!((cluster.metric(0, "portolan_tunnel_peers", &["connected"])? - 2.0).abs() < 0.5);
    has_no_problems(&cluster)?;
    a_connection_follows_its_address(&cluster)?;

    // A firewall is reloaded while the agent is away.
    cluster.kill_agent(1)?;
    cluster.node(1).run(["nft", "flush ruleset"])?;
    ensure!(
        forger.arrives()? == [false; 2],
        "a plain packet is accepted without the packet filter"
    );
    ensure!(!is_readable(&cluster, &mut streams)?, "the marker is on the wire without an agent");
    cluster.wait_for(0, "n2 is away", &["status"], |status| status["counts"]["nodes"] == 2)?;
    let refusal = cluster.try_cli(0, &["encryption", "off"])?.stderr;
    ensure!(refusal.contains("node n2: its agent is unreachable"), "{refusal}");
    let capture = Capture::start(&cluster)?;
    cluster.start_agent(1)?;
    cluster.wait_ready()?;
    cluster.wait_served("web", 1)?;
    ensure!(!capture.finds(&cluster, b"GET / HTTP")?, "a request was on the wire during a restart");

    switch(&cluster, 0, "off")?;
    ensure!(is_readable(&cluster, &mut streams)? && forger.arrives()? == [true; 2]);
    ensure!(cluster.json(0, &["status"])?["overlay_mtu"] == 1450);
    switch(&cluster, 1, "on")?;
    for stream in paced {
        println!("{:?}", stream.stop()?);
    }
    loads.into_iter().try_for_each(|load| load.stop()?.without_failures().map(drop))?;

    nothing_leaks_without_the_link(&mut cluster)?;
    cluster.cli(2, &["leave", "--clean"])?;
    cluster.agent(2)?.wait(Duration::from_secs(20))?;
    cluster.node(2).run(["nft", "delete table inet own"])?;
    let left = kernel(cluster.node(2))?;
    ensure!(left == untouched, "left on n3:\n{left:#?}");
    println!("\nplane: ebpf with WireGuard");
    Ok(())
}

fn a_connection_follows_its_address(cluster: &Cluster) -> Result<()> {
    let give_to = |node| cluster.cli(0, &["address", "add", "10.77.0.200", "--nodes", node]);
    give_to("n2")?;
    let at = "10.77.0.200:9000".parse()?;
    let mut streams = [connect(&cluster.client, at)?];
    echo(&mut streams[0], MARKER)?;
    println!("{}", give_to("n1")?);
    ensure!(cluster.wait_holder(at.ip())? == 0);
    ensure!(!is_readable(cluster, &mut streams)?, "the marker is on the wire after a move");
    cluster.cli(0, &["address", "rm", "10.77.0.200"]).map(drop)
}

fn a_closed_port_changes_nothing(cluster: &Cluster) -> Result<()> {
    let output = cluster.try_cli(0, &["encryption", "on"])?;
    println!("{}", output.stderr);
    ensure!(output.status.code() == Some(1));
    ensure!(output.stderr.contains("node n3: no WireGuard packets arrive from member n1"));
    let blames = |line: &&str| line.contains("firewall") || line.contains("this node's rule");
    let blamed: Vec<&str> = output.stderr.lines().filter(blames).collect();
    ensure!(!blamed.is_empty() && blamed.iter().all(|line| line.contains("node n3: ")));
    ensure!(!cluster.node(0).run(["ip", "link"])?.stdout.contains("ptvxwg"));
    cluster.node(2).run(["nft", "add rule inet own in udp dport 7949 accept"]).map(drop)
}

/// The link of a node with a default route disappears, and later all else, as at a boot. The node comes back with a new key.
fn nothing_leaks_without_the_link(cluster: &mut Cluster) -> Result<()> {
    let (at, router) = (cluster.node(0).at(9000), cluster.node(2).ipv4().to_string());
    let stream = connect(&cluster.client, at)?;
    let capture = Capture::start(cluster)?;
    cluster.kill_agent(0)?;
    let node = cluster.node(0);
    node.run(["ip", "route", "add", "default", "via", &router])?;
    for change in ["ip link set ptvxwg down", "ip link del ptvxwg"] {
        node.run(change.split(' '))?;
        std::io::Write::write_all(&mut &stream, MARKER)?;
        cluster
            .client
            .enter(|| Ok(std::net::UdpSocket::bind("0.0.0.0:0")?.send_to(MARKER, at)?))?;
    }
    node.run(["sh", "-c", "ip link del ptvx; ip link del ptbr4096; nft flush ruleset"])?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    cluster.wait_served("echo", 1)?;
    has_no_problems(cluster)?;
    echo(&mut connect(&cluster.client, at)?, MARKER)?;
    ensure!(!capture.finds(cluster, MARKER)?, "the marker is on the wire");
    Ok(())
}
