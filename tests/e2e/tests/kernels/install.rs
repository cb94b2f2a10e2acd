//! `portolan swarm install` and `uninstall` on kernels with IPVS and with `AppArmor`.

use std::{
    env,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options,
    installation::{self, DOCKER_RUN, IMAGE, sh},
};
use portolan_testbed::{Load, LoadOptions, http_get};

use crate::swarm::{load_ipvs, served};

/// Creates a Swarm whose nodes have the image, and a service whose port Swarm's own mesh serves.
#[expect(clippy::print_stdout, reason = "the log of a virtual machine shows how far the test is")]
fn swarm(prefix: &str, nodes: usize) -> Result<Cluster> {
    let begin = Instant::now();
    load_ipvs()?;
    let cluster = Cluster::prepare(prefix, Options::nodes(nodes).on(Machines::Swarm))?;
    cluster.load_images()?;
    println!("the Swarm runs: {:.0?}", begin.elapsed());
    let tar = installation::pack(cluster.engine(0)?)?;
    for node in 0..nodes {
        installation::prepare(cluster.engine(node)?)?;
        installation::load(cluster.engine(node)?, &tar)?;
    }
    println!("the nodes have the image: {:.0?}", begin.elapsed());
    cluster.docker(0, "service create -d --no-resolve-image --name web -p 8080:80 web:blue")?;
    let client = cluster.client.ipv4().to_string();
    served(&cluster, "Swarm's own mesh", |seen| seen != client)?;
    println!("Swarm's own mesh serves: {:.0?}", begin.elapsed());
    Ok(cluster)
}

/// Runs `portolan swarm` with nothing but Docker. Returns the time that it would take on a machine that is not emulated.
#[expect(clippy::print_stdout, reason = "the log of a virtual machine shows what users see")]
fn command(cluster: &Cluster, verb: &str) -> Result<Duration> {
    let slowness = env::var("PORTOLAN_TEST_SLOWNESS").map_or(Ok(1), |factor| factor.parse())?;
    let begin = Instant::now();
    let line = format!("{DOCKER_RUN} {IMAGE} swarm {verb} --timeout {}m", 2 * slowness);
    println!("{}{verb}: {:.0?}", sh(cluster.engine(0)?, &line)?, begin.elapsed());
    Ok(begin.elapsed() / slowness)
}

/// Checks without waiting whether the task sees the client's address through each node.
fn sees_client(cluster: &Cluster, expected: bool) -> Result<()> {
    let client = format!("client: {}:", cluster.client.ipv4());
    for node in 0..cluster.len() {
        let answer = http_get(&cluster.client, &cluster.node(node).at(8080).to_string())?.body;
        ensure!(answer.contains(&client) == expected, "through n{}: {answer}", node + 1);
    }
    Ok(())
}

#[test]
#[ignore = "needs a kernel with IPVS: `make test-kernels KERNELS=install` runs it on one"]
fn one_command_takes_the_ports_over_and_one_gives_them_back_without_a_lost_request() -> Result<()> {
    let cluster = swarm("inst", 3)?;
    let loads = (0..cluster.len()).map(|node| {
        let page = format!("{}/page", cluster.node(node).at(8080));
        Load::start(&cluster.client, &page, LoadOptions::per_second(5))
    });
    let loads: Vec<Load> = loads.collect::<Result<_>>()?;
    let there = command(&cluster, "install")?;
    sees_client(&cluster, true)?;
    let status = sh(cluster.engine(0)?, "/usr/local/bin/portolan status")?;
    println!("{status}");
    ensure!(status.contains("overlay on") && status.contains("Docker's network ingress"));
    let back = command(&cluster, "uninstall")?;
    sees_client(&cluster, false)?;
    for (node, load) in loads.into_iter().enumerate() {
        load.stop()?.without_failures()?;
        installation::is_clean(cluster.engine(node)?)?;
    }
    ensure!(there.max(back) < Duration::from_mins(1), "{there:?} there, {back:?} back");
    println!("\nplane: ebpf by one command");
    Ok(())
}

#[test]
#[ignore = "needs a kernel with AppArmor: `make test-kernels KERNELS=apparmor` runs it on one"]
fn the_service_has_the_fast_path_under_apparmor() -> Result<()> {
    let cluster = swarm("aa", 1)?;
    let manager = cluster.engine(0)?;
    // The agent reaches the second container only through its process, which the profile has to allow.
    cluster.docker(0, "run -d --name first web:green sleep 3600")?;
    cluster
        .docker(0, "run -d --network container:first --label portolan.publish=8070:80 web:green")?;
    command(&cluster, "install")?;
    let profile = "cat /proc/$(docker inspect -f '{{.State.Pid}}' $(docker ps -qf name=portolan_agent))/attr/current";
    let profile = sh(manager, profile)?;
    ensure!(profile.trim() == "docker-default (enforce)", "the agent runs under {profile}");
    let status = sh(manager, "/usr/local/bin/portolan status")?;
    println!("{status}{}", sh(manager, "dmesg | grep 'apparmor=\"DENIED\"' || true")?);
    ensure!(status.contains("ebpf serves") && status.contains("No problems"), "{status}");
    ensure!(status.contains("overlay on"), "{status}");
    sees_client(&cluster, true)?;
    let beside = http_get(&cluster.client, &format!("{}/page", cluster.node(0).at(8070)))?.body;
    ensure!(beside.starts_with("page: green"), "{beside}");
    let pins = sh(manager, "ls /sys/fs/bpf/portolan/*")?;
    ensure!(pins.contains("flows"), "the pins are not on the node: {pins}");
    command(&cluster, "uninstall")?;
    installation::is_clean(manager)?;
    println!("\nplane: ebpf under AppArmor");
    sees_client(&cluster, false)
}
