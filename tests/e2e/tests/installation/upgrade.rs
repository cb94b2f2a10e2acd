//! Two versions of the agent in one cluster, as during an upgrade.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, Plane,
    answers::each,
    stream::{connect, echo, echo_server},
};
use portolan_testbed::{Load, LoadOptions, Protocol, binary};

/// Returns a stack with one service.
fn stack(service: &str, published: u16) -> String {
    format!(
        "services:\n  {service}:\n    ports: ['{published}:80']\n    x-portolan: {{drain: 500ms}}\n"
    )
}

#[test]
#[ignore = "needs an earlier version of the program: `make test-upgrade` builds it"]
fn nodes_are_upgraded_one_by_one_under_load() -> Result<()> {
    let previous = env::var_os("PORTOLAN_PREVIOUS").map(PathBuf::from);
    let previous = previous.context("PORTOLAN_PREVIOUS names no program")?;
    let mut cluster = Cluster::prepare("upgrade", Options::nodes(3).plane(Plane::Ebpf))?;
    for node in 0..3 {
        cluster.install(node, &previous)?;
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    cluster.apply(0, &stack("web", 8080))?;
    cluster.apply(0, "services:\n  echo:\n    ports: ['9000:90']\n")?;
    let task = cluster.task("e1", 0, "echo")?;
    let _echo = echo_server(&task.netns, 90)?;
    cluster.wait_served("echo", 1)?;
    let streams = (0..3).map(|node| connect(&cluster.client, cluster.node(node).at(9000)));
    let mut streams = streams.collect::<Result<Vec<_>>>()?;
    let _web = [cluster.whoami("a1", 0, "web")?, cluster.whoami("a3", 2, "web")?];
    cluster.wait_served("web", 2)?;
    let start = |node| cluster.load(cluster.node(node).at(8080), LoadOptions::per_second(100));
    let loads = (0..3).map(start).collect::<Result<Vec<Load>>>()?;
    for node in 0..3 {
        replace_agent(&mut cluster, node, &binary()?)?;
        if node == 0 {
            let many: String = (0..4100)
                .map(|number| format!("  s{number}: {{deploy: {{endpoint_mode: dnsrr}}}}\n"))
                .collect();
            let refusal = cluster
                .apply(0, &format!("services:\n{many}"))
                .err()
                .context("too many were applied")?;
            ensure!(refusal.to_string().contains("can hold only 4094"), "{refusal}");
            let refusal = cluster.try_cli(0, &["encryption", "on"])?.stderr;
            ensure!(refusal.contains("node n2: its version cannot encrypt"), "{refusal}");
            // The earlier version is no candidate, and still serves a service that has the new options.
            cluster.apply(0, "services: {near: {ports: ['8099:80'], x-portolan: {address: 10.77.0.200, zone_first: true}}}")?;
            ensure!(cluster.wait_holder([10, 77, 0, 200].into())? == 0);
            cluster.wait_for(1, "the new service", &["services"], |rows| {
                rows.to_string().contains("8099:80")
            })?;
            cluster.ask(([10, 77, 0, 200], 8080).into(), Protocol::Tcp)?;
            cluster.cli(0, &["rm", "near"])?;
            let refusal = cluster.try_cli(0, &["identity", "on"])?.stderr;
            ensure!(
                ["node n2 ", "node n3 ", "upgrade it"].iter().all(|it| refusal.contains(it)),
                "{refusal}"
            );
        }
    }
    streams.iter_mut().try_for_each(|stream| echo(stream, b"still open"))?;
    for load in loads {
        load.stop()?.without_failures()?;
    }
    for node in 0..3 {
        let counters = cluster.fast_path_counters(node)?;
        let lost = counters.keys().find(|name| name.starts_with("drop") || *name == "retried");
        ensure!(lost.is_none(), "n{}: {counters:?}", node + 1);
    }
    // Back to the earlier version and forward again, after an agent that has inherited from one of its own version.
    cluster.reload(1)?;
    replace_agent(&mut cluster, 1, &previous)?;
    replace_agent(&mut cluster, 1, &binary()?)
}

/// Replaces a node's agent in place by another version. Checks that the node and its neighbour then learn of each
/// other's services and tasks.
fn replace_agent(cluster: &mut Cluster, node: usize, program: &Path) -> Result<()> {
    cluster.install(node, program)?;
    cluster.reload(node)?;
    cluster.wait_served("web", 2)?;
    let other = (node + 1) % 3;
    cluster.apply(node, &stack("new", 8081))?;
    let tasks = [cluster.whoami("b1", node, "new")?, cluster.whoami("b2", other, "new")?];
    cluster.wait_served("new", 2)?;
    for node in 0..3 {
        let seen = cluster.answers(cluster.node(node).at(8081), Protocol::Tcp, 4)?;
        ensure!(seen == each(&["b1", "b2"], 2), "n{}: {seen:?}", node + 1);
    }
    for task in tasks {
        cluster.retire(task)?;
    }
    cluster.cli(other, &["rm", "new"])?;
    cluster.wait_for(node, "the removal", &["services"], |rows| {
        rows.as_array().is_some_and(|rows| rows.iter().all(|row| row["name"] != "new"))
    })?;
    Ok(())
}
