//! Measures a small and a large cluster of real agents with identities. Each node has one task with rules.

use std::{
    fmt::Write as _,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use portolan_e2e::{Cluster, HTTP_PORT, Options, PATIENCE, Plane, Task};
use portolan_testbed::{LoadOptions, http_get, wait_until};

use crate::{
    cpu,
    table::{origin, print_block, table},
};

const REPLICAS: usize = 5;
/// The port of the first service, and that of a service without tasks.
const FIRST_PORT: u16 = 10_000;
pub(crate) const NEW_PORT: u16 = 9999;
/// The time for which the agents settle, and that over which they are watched.
const SETTLE: Duration = Duration::from_secs(20);
const IDLE: Duration = Duration::from_secs(35);
const ROWS: [&str; 6] = [
    "CPU of an idle agent",
    "packets that an idle node sends in a second",
    "Prometheus series of a node",
    "until a new task answers at all nodes",
    "requests lost in a rolling update",
    "requests lost when a node dies",
];

pub(crate) fn measure() -> Result<()> {
    let rows = ROWS
        .into_iter()
        .zip(column(5)?)
        .zip(column(50)?)
        .map(|((name, small), large)| vec![name.to_owned(), small, large]);
    print_block(
        "nodes",
        &format!("{}\n{}\n", table(&["", "5 nodes", "50 nodes"], rows), origin()?),
    );
    Ok(())
}

fn column(nodes: usize) -> Result<[String; ROWS.len()]> {
    let (mut cluster, mut tasks) = start(nodes)?;
    let [cpu, packets] = idle(&mut cluster)?;
    let metrics =
        http_get(&cluster.client, &format!("{}/metrics", cluster.node(0).at(HTTP_PORT)))?.body;
    let series = metrics.lines().filter(|line| !line.starts_with('#')).count();

    let begin = Instant::now();
    let _new = cluster.whoami("new", 1, "new")?;
    wait_everywhere(&cluster, NEW_PORT)?;
    let change = format!("{:.1} s", begin.elapsed().as_secs_f64());

    let mut successors = Vec::new();
    let update = lost(&mut cluster, |cluster| {
        tasks.drain(..REPLICAS).try_for_each(|old| {
            successors.push(cluster.whoami(&format!("u{}", old.node), old.node, "s0")?);
            cluster.wait_healthy(0, "s0", REPLICAS + 1)?;
            cluster.retire(old)
        })
    })?;
    let dead = REPLICAS - 1;
    let death = lost(&mut cluster, |cluster| {
        cluster.lab.cut(cluster.node(dead))?;
        cluster.kill_agent(dead)
    })?;
    let column = [
        format!("{:.2} %", cpu * 100.0),
        format!("{packets:.0}"),
        series.to_string(),
        change,
        update,
        death,
    ];
    eprintln!("{nodes} nodes: {}", column.join(", "));
    Ok(column)
}

pub(crate) fn start(nodes: usize) -> Result<(Cluster, Vec<Task>)> {
    let mut cluster = Cluster::prepare(
        "bench",
        Options::nodes(nodes).plane(Plane::Ebpf).args(&["--fast-path-flows", "8192"]),
    )?;
    // Agents that all start at once would starve each other.
    for node in 0..nodes {
        cluster.start_agent(node)?;
        if node > 0 {
            cluster.wait_node_ready(node)?;
        }
    }
    cluster.wait_ready()?;
    cluster.cli(0, &["identity", "on"])?;
    let mut stack = format!(
        "networks: {{back: {{ipam: {{config: [{{subnet: 10.66.0.0/16}}]}}}}}}\nservices:\n  new: {{ports: ['{NEW_PORT}:80']}}\n"
    );
    for (number, port) in (0..nodes / REPLICAS).zip(FIRST_PORT..) {
        writeln!(
            stack,
            "  s{number}: {{ports: ['{port}:80'], networks: [back], x-portolan: {{from: s0, drain: 3s}}}}"
        )?;
    }
    cluster.apply(0, &stack)?;
    cluster.wait_healthy_everywhere("s0", 0)?;
    let tasks = (0..nodes)
        .map(|node| cluster.whoami(&format!("t{node}"), node, &format!("s{}", node / REPLICAS)))
        .collect::<Result<_>>()?;
    wait_everywhere(&cluster, FIRST_PORT)?;
    Ok((cluster, tasks))
}

pub(crate) fn wait_everywhere(cluster: &Cluster, port: u16) -> Result<()> {
    (0..cluster.len()).map(|node| cluster.node(node).at(port)).try_for_each(|at| {
        wait_until(PATIENCE, format!("{at} answers"), || {
            http_get(&cluster.client, &format!("{at}/")).map(|_| Some(()))
        })
    })
}

/// Returns the seconds of CPU and the packets for each node and second.
fn idle(cluster: &mut Cluster) -> Result<[f64; 2]> {
    let pids = (0..cluster.len())
        .map(|node| Ok(cluster.agent(node)?.pid()))
        .collect::<Result<Vec<_>>>()?;
    let totals = || {
        pids.iter().try_fold((0.0, 0.0), |(cpu, packets), pid| {
            let links = fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
            let sent = links
                .lines()
                .find_map(|line| line.trim().strip_prefix("eth0:")?.split_whitespace().nth(9));
            anyhow::Ok((
                cpu + cpu::of(*pid)?.as_secs_f64(),
                packets + sent.context("the node has no eth0")?.parse::<f64>()?,
            ))
        })
    };
    cpu::rest(SETTLE);
    eprintln!("Watching {} idle agents", pids.len());
    let before = totals()?;
    cpu::rest(IDLE);
    let after = totals()?;
    Ok([after.0 - before.0, after.1 - before.1]
        .map(|sum| sum / IDLE.as_secs_f64() / pids.len() as f64))
}

/// Counts the failed requests to the first service during an event, and for five seconds after it.
fn lost(cluster: &mut Cluster, event: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<String> {
    let load = cluster.load(cluster.node(0).at(FIRST_PORT), LoadOptions::per_second(50))?;
    load.wait_answers(10, PATIENCE)?;
    event(cluster)?;
    load.wait_answers(250, PATIENCE)?;
    let report = load.stop()?;
    Ok(format!("{} of {}", report.failures.len(), report.requests))
}
