//! Checks the table "Kernels" of docs/limits.md on the running kernel.
//!
//! `make test` runs this check on the machine's own kernel, and `make test-kernels` on Debian's kernels in virtual
//! machines.

mod promise;

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, Plane,
    answers::{each, whoami_server},
    kernel,
    reboot::saved_ruleset_loads,
    replay,
};
use portolan_testbed::Protocol;
use promise::promised;

const STACK: &str = "
services:
  web:
    ports: ['8080:80', '8080:80/udp']
    x-portolan: {drain: 200ms}
";
const BOTH: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

#[test]
fn this_kernel_keeps_the_promise_of_the_readme() -> Result<()> {
    let plane = promised()?;
    let options = Options::nodes(2).plane(plane).args(&["--plane", "auto"]);
    let mut cluster = Cluster::prepare("kernel", options)?;
    let before = [kernel(cluster.node(0))?, kernel(cluster.node(1))?];
    cluster.start_agent(0)?;
    cluster.start_agent(1)?;
    cluster.wait_ready()?;
    has_plane(&cluster, plane)?;
    // The summary of `make test-kernels` contains this line.
    println!("\nplane: {}", plane.word());

    cluster.apply(0, STACK)?;
    let _tasks = [cluster.whoami("web1", 0, "web")?, cluster.whoami("web2", 1, "web")?];
    cluster.wait_served("web", 2)?;
    for node in 0..2 {
        answers(&cluster, node)?;
    }

    if plane == Plane::Ebpf {
        through_the_gate(&cluster)?;
        replays_syns(&cluster)?;
    }

    let floating: [IpAddr; 2] = ["10.77.0.200".parse()?, "fd77::200".parse()?];
    cluster.apply(
        0,
        &STACK
            .replace("200ms", &format!("200ms, address: {:?}", floating.map(|ip| ip.to_string()))),
    )?;
    floating.iter().try_for_each(|ip| cluster.wait_holder(*ip).map(drop))?;

    saved_ruleset_loads(cluster.node(0))?;

    cluster.kill_agent(0)?;
    if plane == Plane::Ebpf {
        answers(&cluster, 0).context("while n1 has no agent")?;
    }
    for ip in floating {
        cluster.wait_moved(ip, 0, Instant::now())?;
        ensure!(cluster.wait_holder(ip)? == 1);
        cluster.answered_by((ip, 8080).into(), Protocol::Tcp, "web2")?;
    }
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    cluster.wait_served("web", 2)?;
    answers(&cluster, 0).context("after a restart of n1's agent")?;

    for (node, before) in before.iter().enumerate() {
        cluster.cli(node, &["leave", "--clean"])?;
        cluster.agent(node)?.wait(Duration::from_secs(10))?;
        let after = kernel(cluster.node(node))?;
        ensure!(after == *before, "left on n{}:\n{after:#?}\nbefore:\n{before:#?}", node + 1);
    }
    Ok(())
}

/// Checks that held clients of both IP versions are connected without a further SYN of their own.
fn replays_syns(cluster: &Cluster) -> Result<()> {
    cluster.apply(
        0,
        "{name: held, services: {web: {ports: ['8081:80'], x-portolan: {hold: 5m, ipv6: true}}}}",
    )?;
    let netns = cluster.lab.task("held")?;
    let _server = whoami_server(&netns, "held", 80)?;
    let task = cluster.add_task(netns, 0, "held_web")?;
    let addresses = [cluster.node(1).at(8081), cluster.node(1).at_v6(8081)];
    cluster.answered_by(addresses[1], Protocol::Tcp, "held")?;
    replay::remove_last_task(cluster, &task, "held_web")?;
    replay::connects_clients(&cluster.client, &addresses, || {
        cluster.add_task(task.netns, 0, "held_web")
    })
    .map(drop)
}

/// Waits until the kernel has accepted or refused the programs of the fast path on both nodes.
///
/// # Errors
/// Fails if a node uses another plane than this one. The error contains the node's reason.
fn has_plane(cluster: &Cluster, plane: Plane) -> Result<()> {
    for node in 0..cluster.len() {
        let status =
            cluster.wait_for(node, "the fast path is decided on", &["status"], |status| {
                status["planes"][1]["loading"] == false
            })?;
        let fast = &status["planes"][1];
        ensure!(
            fast["serving"] == (plane == Plane::Ebpf),
            "docs/limits.md promises {plane:?} for this kernel, and n{} says: {fast:#}",
            node + 1
        );
    }
    Ok(())
}

/// Checks that the clients of a rule that only the kernel can apply keep their address.
fn through_the_gate(cluster: &Cluster) -> Result<()> {
    let rule = "add table inet own; add chain inet own early { type filter hook prerouting priority 0; }; \
        add rule inet own early meta mark 7 drop";
    cluster.node(0).set_sysctl("net.ipv4.conf.eth0.forwarding", "1")?;
    cluster.node(0).run(["nft", rule])?;
    cluster.wait_for(0, "the gate is open", &["status"], |status| {
        status["ports"].to_string().contains("use the gate")
    })?;
    answers(cluster, 0).context("through the gate")?;
    ensure!(cluster.fast_path_counters(0)?.get("gate_flow") == Some(&8));
    cluster.node(0).run(["nft", "delete table inet own"]).map(drop)
}

/// Sends requests to a node's port over both protocols. Checks that the tasks of both nodes take turns, and that they
/// see the client's own address on the fast path.
fn answers(cluster: &Cluster, node: usize) -> Result<()> {
    for protocol in BOTH {
        let at = cluster.node(node).at(8080);
        let seen = cluster.answers(at, protocol, 4)?;
        ensure!(seen == each(&["web1", "web2"], 2), "{at}/{protocol}: {seen:?}");
    }
    Ok(())
}
