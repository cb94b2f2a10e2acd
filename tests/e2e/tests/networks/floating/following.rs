//! An address follows the task of a service with `local_first`, under load.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task, rows,
    stream::{PacedStream, echo_server},
};
use portolan_testbed::{Load, LoadOptions, Process};

use super::{V4, connections::Servers};

/// The node with the other services' tasks. It is no candidate, and never fails.
const WORKER: usize = 3;

fn stack() -> String {
    let address = format!("address: {V4}, address_nodes: [n1, n2, n3], local_first: true");
    format!(
        "name: edge\nservices: {{proxy: {{ports: ['8080:80', '9090:90'], x-portolan: {{drain: 1s, {address}}}}}}}"
    )
}

fn start_proxy(cluster: &mut Cluster, label: &str, node: usize) -> Result<(Task, Process)> {
    let task = cluster.whoami(label, node, "edge_proxy")?;
    let echo = echo_server(&task.netns, 90)?;
    Ok((task, echo))
}

/// Waits until the address has moved to the proxy's node. No request fails meanwhile, and no connection ends.
fn follows(cluster: &Cluster, servers: &Servers, (from, to): (usize, usize)) -> Result<()> {
    cluster.wait_healthy(WORKER, "edge_proxy", 1)?;
    cluster.wait_healthy(from, "edge_proxy", 1)?;
    let start = Instant::now();
    let others = servers.connect(cluster, V4, 2)?;
    let stream = PacedStream::start(&cluster.client, (V4, 9090).into())?;
    let requests = LoadOptions::per_second(20).patient(Duration::from_secs(5));
    let load = Load::start(&cluster.client, &format!("{V4}:8080"), requests)?;

    cluster.wait_address(WORKER, V4, |row| row["delay"]["node"] == format!("n{}", to + 1))?;
    let explained = cluster.json(WORKER, &["explain", "edge_proxy"])?;
    let address = &explained["services"][0]["addresses"][0];
    ensure!(address["delay"]["reason"] == "settling", "{explained:#}");
    ensure!(address["drawn_by"][0] == "edge_proxy", "{address:#}");

    let (holder, took) = cluster.wait_moved(V4, from, start)?;
    ensure!(holder == to && took > Duration::from_secs(20), "n{} after {took:?}", holder + 1);
    cluster.wait_address(WORKER, V4, |row| {
        row["moved"]["reason"] == "local_first"
            && row["holders"][0] == format!("n{}", to + 1)
            && row["delay"].is_null()
    })?;

    load.wait_answers(20, PATIENCE)?;
    load.stop()?.without_failures()?;
    stream.goes_on(10)?;
    stream.stop()?;
    others.go_on()
}

#[test]
fn an_address_follows_its_task_through_an_update_a_drain_and_a_death() -> Result<()> {
    let mut cluster = Cluster::start("follow", Options::nodes(4).plane(Plane::Ebpf))?;
    let servers = Servers::start(&mut cluster, WORKER)?;
    cluster.apply(WORKER, &stack())?;
    let first = cluster.wait_holder(V4)?;
    let (old, _old_echo) = start_proxy(&mut cluster, "p1", first)?;
    cluster.wait_served("edge_proxy", 1)?;

    let second = (first + 1) % 3;
    let (updated, _updated_echo) = start_proxy(&mut cluster, "p2", second)?;
    cluster.retire(old)?;
    follows(&cluster, &servers, (first, second))?;

    // The three candidates' numbers add up to 3.
    cluster.cli(second, &["node", "drain"])?;
    let (stand_in, _) = cluster.wait_moved(V4, second, Instant::now())?;
    let third = 3 - second - stand_in;
    let _rescheduled = start_proxy(&mut cluster, "p3", third)?;
    cluster.retire(updated)?;
    cluster.cli(second, &["node", "activate"])?;
    follows(&cluster, &servers, (stand_in, third))?;

    cluster.lab.cut(cluster.node(third))?;
    cluster.kill_agent(third)?;
    cluster.wait_address(WORKER, V4, |row| row["moved"]["from"] == format!("n{}", third + 1))?;
    let stand_in = cluster.wait_holder(V4)?;
    let last = 3 - third - stand_in;
    let _replacement = start_proxy(&mut cluster, "p4", last)?;
    follows(&cluster, &servers, (stand_in, last))?;

    let history = cluster.json(WORKER, &["events"])?;
    let moves = rows(&history["events"]).filter(|event| event["code"] == "address_moved");
    ensure!(moves.count() == 6, "the first claim, three tasks and two faults: {history:#}");
    Ok(())
}

#[test]
fn a_port_on_a_removed_address_stops_answering_at_the_old_holder() -> Result<()> {
    let stack = format!("services: {{web: {{ports: ['8080:80', '{V4}:8081:80']}}}}");
    let (cluster, _task) =
        Cluster::with_web("gone", Options::nodes(2).plane(Plane::Ebpf), &stack, [1])?;
    let holder = super::add(&cluster, V4, &[])?;
    let answers = |port| {
        let url = format!("http://{V4}:{port}/");
        anyhow::Ok(cluster.client.output(["curl", "-sm", "1", &url])?.status.success())
    };
    let wait_for = |expected| {
        portolan_testbed::wait_until(PATIENCE, format!("both ports answer: {expected}"), || {
            Ok(([answers(8080)?, answers(8081)?] == [expected; 2]).then_some(()))
        })
    };
    wait_for(true)?;

    // The client never forgets the holder's MAC address.
    let mac = super::sh(cluster.node(holder), "ip -br link show eth0 | awk '{ print $3 }'")?;
    let line = format!("ip neighbour replace {V4} lladdr {} dev eth0 nud permanent", mac.trim());
    super::sh(&cluster.client, &line)?;
    cluster.cli(0, &["address", "rm", &V4.to_string()])?;
    wait_for(false)
}
