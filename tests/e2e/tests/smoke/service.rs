//! One service from its start to the loss of a task and of a node. The checks share a cluster.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task,
    answers::{addresses_seen, each},
    on_both_planes, rows,
};
use portolan_testbed::{Protocol, http_get, wait_until};

const BOTH: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];
const STACK: &str = "
services:
  web:
    ports: ['8080:80', '8080:80/udp']
    networks: [app]
    x-portolan: {health: {tcp: 80, interval: 500ms}}
networks:
  app:
";

on_both_planes! {
    a_service_is_counted_has_names_and_outlives_a_task_and_a_node,
}

fn a_service_is_counted_has_names_and_outlives_a_task_and_a_node(plane: Plane) -> Result<()> {
    let (mut cluster, mut tasks) =
        Cluster::with_web("smoke", Options::nodes(3).plane(plane), STACK, [0, 1, 2])?;
    clients_are_counted(&cluster, plane)?;
    names_lead_to_the_tasks(&cluster, &tasks)?;

    tasks[1].program.take().context("no program")?.kill()?;
    cluster.wait_served("web", 2)?;
    take_turns(&cluster, &["a1", "a3"]).context("after the end of a task")?;

    cluster.lab.cut(cluster.node(2))?;
    cluster.kill_agent(2)?;
    for node in 0..2 {
        cluster.wait_for(node, "the task of n3 is avoided", &["tasks"], |all| {
            rows(all).any(|row| row["node"] == "n3" && row["reason"] == "its node is unreachable")
        })?;
    }
    take_turns(&cluster, &["a1"]).context("without n3")?;

    cluster.lab.heal(cluster.node(2))?;
    cluster.start_agent(2)?;
    take_turns(&cluster, &["a1", "a3"]).context("after the return of n3")
}

/// Checks that only the fast path keeps the client's address, and that the metrics count the flows for the right plane.
fn clients_are_counted(cluster: &Cluster, plane: Plane) -> Result<()> {
    for protocol in BOTH {
        for _ in 0..6 {
            let [client, seen] =
                addresses_seen(&cluster.client, cluster.node(0).at(8080), protocol)?;
            ensure!(
                (client == seen) == (plane == Plane::Ebpf),
                "{protocol}: the task saw {client} as {seen}"
            );
        }
        let labels = [
            &format!("plane=\"{}\"", plane.word()),
            &format!("protocol=\"{protocol}\""),
            "port=\"8080\"",
        ];
        wait_until(PATIENCE, format!("six flows are counted with {labels:?}"), || {
            let flows = cluster.metric(0, "portolan_plane_flows_total", &labels)? as u64;
            ensure!(flows == 6, "{flows} are counted");
            Ok(Some(()))
        })?;
    }
    let healthy = cluster.metric(0, "portolan_service_healthy_tasks", &["service=\"web\""])? as u64;
    ensure!(healthy == 3, "the metrics have {healthy} healthy tasks");
    Ok(())
}

/// Resolves names with the C library on the service's network, and calls the service at its virtual address.
fn names_lead_to_the_tasks(cluster: &Cluster, tasks: &[Task]) -> Result<()> {
    let networks = cluster.json(0, &["networks"])?;
    let app = rows(&networks).find(|row| row["name"] == "app").context("no network")?;
    let slices =
        rows(&app["slices"]).find(|slices| slices[0] == "n1").context("n1 has no slice")?;
    let gateway = slices[1][0].as_str().and_then(|slice| slice.split('/').next());
    let caller = cluster.lab.task("caller")?;
    cluster.cli(0, &["attach", "app", "--netns", &caller.path().to_string_lossy()])?;
    caller.set_resolver(gateway.context("no gateway")?.parse()?, &[], &[])?;

    let services = cluster.json(0, &["services"])?;
    let vip = services[0]["vips"][0][1].as_str().context("no virtual address")?;
    let of_tasks = tasks.iter().map(|task| task.address("app")).collect::<Result<_>>()?;
    for (name, expected) in [("web", BTreeSet::from([vip])), ("tasks.web", of_tasks)] {
        let printed = caller.run(["getent", "-s", "dns", "ahostsv4", name])?.stdout;
        let found: BTreeSet<&str> =
            printed.lines().filter_map(|line| line.split(' ').next()).collect();
        ensure!(found == expected, "{name} is {found:?} instead of {expected:?}");
    }
    // The relay serves a new caller until the fast path knows it, and each has its own round robin.
    wait_until(PATIENCE, "three calls reach three tasks", || {
        let call = |_| Ok(http_get(&caller, &format!("{vip}:80"))?.body);
        let answers = (0..3).map(call).collect::<Result<String>>()?;
        ensure!((1..=3).all(|task| answers.contains(&format!("hostname: a{task}"))), "{answers}");
        Ok(Some(()))
    })
}

/// Waits until exactly these tasks answer in turns at the first two nodes.
fn take_turns(cluster: &Cluster, tasks: &[&str]) -> Result<()> {
    for to in [0, 1].map(|node| cluster.node(node).at(8080)) {
        for protocol in BOTH {
            wait_until(PATIENCE, format!("{tasks:?} take turns at {to}/{protocol}"), || {
                let seen = cluster.answers(to, protocol, 4 * tasks.len())?;
                ensure!(seen == each(tasks, 4), "{seen:?}");
                Ok(Some(()))
            })?;
        }
    }
    Ok(())
}
