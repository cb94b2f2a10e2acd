//! Portolan as a global service of a Swarm: `portolan swarm` installs, upgrades and removes it, as docs/swarm.md says.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster,
    installation::{self, DOCKER_RUN, IMAGE, REGISTRY, sh},
    stream::PacedStream,
};
use portolan_testbed::{Load, LoadOptions, Protocol, Report, wait_until};
use serde_json::Value;

/// The maximum time for Docker to carry out a command.
const DOCKER: Duration = Duration::from_mins(1);

/// Returns the id of the agent's container on a node.
fn agent(cluster: &Cluster, node: usize) -> Result<Option<String>> {
    let id = cluster.docker(node, "ps -q --filter name=portolan_agent")?;
    Ok((!id.is_empty()).then_some(id))
}

/// Returns the logs of the agents, by node.
fn logs(cluster: &Cluster) -> String {
    let of = |node| {
        let id = agent(cluster, node).ok().flatten();
        let text = cluster.try_docker(node, &format!("logs {}", id.unwrap_or_default()));
        text.map_or_else(|error| format!("{error:#}"), |output| output.stderr)
    };
    let all = (0..cluster.len()).map(|node| format!("node {node}:\n{}", of(node)));
    all.collect::<Vec<_>>().join("\n")
}

/// Checks that the agent on a node reports no problem and uses the fast path.
fn is_well(cluster: &Cluster, node: usize) -> Result<Option<()>> {
    let Some(agent) = agent(cluster, node)? else {
        return Ok(None);
    };
    let status = cluster.docker(node, &format!("exec {agent} portolan status"))?;
    ensure!(status.contains("No problems") && status.contains("Fast path   serves"), "{status}");
    Ok(Some(()))
}

/// Checks that the fast path of a node serves a published port and has a task for it.
fn is_carried(cluster: &Cluster, node: usize, port: u16) -> Result<Option<()>> {
    let Some(agent) = agent(cluster, node)? else {
        return Ok(None);
    };
    let status = format!("exec {agent} portolan status --format json");
    let status: Value = serde_json::from_str(&cluster.docker(node, &status)?)?;
    let mut rows = status["ports"].as_array().into_iter().flatten();
    let row = rows.find(|row| row["frontend"] == format!("*:{port}/tcp"));
    let carried = row.is_some_and(|row| row["plane"] == "ebpf" && row["active"] == 1);
    Ok(carried.then_some(()))
}

/// Checks that an installation has printed a line for each node, and the port of `web`.
fn is_reported(printed: &str) -> Result<()> {
    let ready =
        printed.lines().filter(|line| line.contains(" ready, ") && line.ends_with(", fast path"));
    ensure!(ready.count() == 3, "{printed}");
    let is_web = |line: &&str| line.starts_with("8080/tcp") && line.contains(" web ");
    let web = printed.lines().find(is_web).context("no port")?;
    ensure!(web.ends_with("the fast path on all nodes"), "{printed}");
    let tested = printed.lines().filter(|line| line.contains(" 8080") && line.ends_with(" ok"));
    ensure!(tested.count() == 3, "{printed}");
    Ok(())
}

#[test]
fn one_command_installs_upgrades_and_removes_the_service_under_load() -> Result<()> {
    let cluster = installation::swarm("pl-gs")?;
    let engines = [cluster.engine(0)?, cluster.engine(1)?, cluster.engine(2)?];
    let manager = engines[0];
    let _sshd = installation::start_sshd(manager, &engines[1..])?;
    let _registry = installation::start_registry(&engines, "")?;
    let _mesh = cluster.imitate_mesh(0, 8090)?;
    let take = || cluster.keep_mesh_closed(0, 8090);
    let _taken = (!portolan_testbed::Engine::has_balancer()).then(take).transpose()?;
    cluster.docker(
        0,
        "service create -d -q --no-resolve-image --name web --replicas 2 -p 8080:80 -p 8090:80 web:blue",
    )?;
    // A container that shares the network namespace of another one. The agent can find the namespace only through the
    // container's process.
    cluster.docker(0, "run -d --name first web:green sleep 600")?;
    cluster.docker(
        0,
        "run -d --name second --network container:first --label portolan.publish=8070:80 web:green",
    )?;

    // The imitation of Swarm's mesh serves this port before and after Portolan.
    let meshed = cluster.node(0).at(8090);
    let steady = Load::start(&cluster.client, &format!("{meshed}/"), LoadOptions::per_second(30))?;
    let installed = sh(manager, "$PORTOLAN swarm install --ssh")?;
    is_reported(&installed)?;
    ensure!(
        installed.contains("its own key, and `docker node rm` also removes a node from Portolan"),
        "{installed}"
    );
    for node in 0..cluster.len() {
        wait_until(DOCKER, "the agent is well", || is_well(&cluster, node))?;
        let at = cluster.node(node).at(8080);
        wait_until(DOCKER, format!("{at} is answered"), || {
            let seen = cluster.answers(at, Protocol::Tcp, 4)?;
            Ok((seen.len() == 2).then_some(()))
        })?;
    }

    // Hold a long connection through each node. All of them lead to the same task, so at least two use the tunnel.
    cluster.docker(
        0,
        "service create -d -q --no-resolve-image --name echo -p 9000:90 web:blue nc -ll -p 90 -e cat",
    )?;
    let streams = (0..cluster.len()).map(|node| {
        wait_until(DOCKER, "the fast path carries echo", || is_carried(&cluster, node, 9000))?;
        PacedStream::start(&cluster.client, cluster.node(node).at(9000))
    });
    let streams: Vec<PacedStream> = streams.collect::<Result<_>>()?;
    wait_until(DOCKER, "the container beside another is a task", || {
        cluster.ask(cluster.node(1).at(8070), Protocol::Tcp).map(Some)
    })?;
    // The agent has to recognise Docker's rule for port 8090 from inside its container.
    let status = sh(manager, "/usr/local/bin/portolan status --format json")?;
    ensure!(status.contains("Swarm's own mesh serves the port"), "{status}");
    let by = cluster.ask(cluster.node(0).at(8090), Protocol::Tcp)?;
    ensure!(!by.contains("mesh"), "{by}");

    let loads = (0..cluster.len()).map(|node| {
        let at = cluster.node(node).at(8080);
        cluster.load_path(at, "/page", LoadOptions::per_second(30))
    });
    let loads: Vec<Load> = loads.collect::<Result<_>>()?;
    let next = format!("{REGISTRY}/portolan:next");
    sh(manager, &format!("docker tag {IMAGE} {next} && docker push -q {next}"))?;
    is_reported(&sh(manager, &format!("{DOCKER_RUN} {next} swarm install"))?)?;
    for node in 0..cluster.len() {
        wait_until(DOCKER, "the next agent is well", || is_well(&cluster, node))?;
        let id = agent(&cluster, node)?.context("no agent")?;
        let image = cluster.docker(node, &format!("inspect -f {{{{.Config.Image}}}} {id}"))?;
        ensure!(image.starts_with(&format!("{next}@sha256:")), "{image}");
    }
    for stream in streams {
        stream.goes_on(20)?;
        stream.stop()?;
    }
    for load in loads {
        let report = load.stop().and_then(Report::without_failures);
        report.with_context(|| logs(&cluster))?;
    }

    let printed = sh(manager, "/usr/local/bin/portolan swarm uninstall")?;
    ensure!(
        printed.contains("IPVS is not loaded on n1") != portolan_testbed::Engine::has_balancer(),
        "{printed}"
    );
    engines.into_iter().try_for_each(installation::is_clean)?;
    ensure!(cluster.ask(meshed, Protocol::Tcp)?.contains("mesh"), "the port is not given back");
    steady.stop()?.without_failures().map(drop)
}
