//! Podman, which agents follow through its Docker-compatible API.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, Podman};
use portolan_testbed::{Protocol, wait_until};

#[test]
fn podmans_containers_and_pods_are_published_and_have_names() -> Result<()> {
    let mut cluster = Cluster::prepare("pod", Options::nodes(2).plane(Plane::Ebpf))?;
    for node in 0..2 {
        let socket = cluster.file(node, "p/podman.sock");
        cluster.start_agent_with(node, &["--docker", &socket.to_string_lossy()])?;
    }
    cluster.wait_ready()?;
    // Podman allows no paths that are much longer.
    let start = |node| Podman::start(cluster.node(node), &cluster.file(node, "p"));
    let (first, second) = (start(0)?, start(1)?);

    let task = "--label=portolan.service=web --label=portolan.publish=8080:80 --label=portolan.networks=app";
    first.run(&format!("run -d --name=alone {task} web"))?;
    // A pod has a container of its own, which keeps the network namespace.
    second
        .run("pod create --name=shop --infra-image=web --infra-command '/bin/busybox sleep 600'")?;
    second.run(&format!("run -d --pod=shop {task} web"))?;
    cluster.wait_served("web", 2)?;
    for node in 0..2 {
        let seen = cluster.answers(cluster.node(node).at(8080), Protocol::Tcp, 4)?;
        ensure!(seen.len() == 2, "{seen:?}");
    }

    // Another container finds the service by its name.
    first.run(
        "run -d --name=client --label=portolan.service=client --label=portolan.networks=app web",
    )?;
    let pid = first.run("inspect client -f {{.State.Pid}}")?;
    let inside = |words: &[&str]| {
        cluster.node(0).output([&["nsenter", "-n", "-t", &pid][..], words].concat())
    };
    let address = wait_until(PATIENCE, "the name web has an address", || {
        let found = inside(&["dig", "+short", "+time=1", "+tries=1", "@169.254.77.53", "web"])?;
        let address = found.stdout.trim().to_owned();
        Ok(address.starts_with("10.").then_some(address))
    })?;
    inside(&["curl", "-sS", "--max-time", "3", &format!("http://{address}/")])?.success()?;

    // Podman reports the end. Otherwise the agent would notice it half a minute later.
    first.run("stop -t 0 alone")?;
    let stopped = Instant::now();
    cluster.wait_served("web", 1)?;
    ensure!(stopped.elapsed() < Duration::from_secs(15), "{:?}", stopped.elapsed());
    Ok(())
}
