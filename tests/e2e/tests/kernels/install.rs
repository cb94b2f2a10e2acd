//! `portolan swarm install` and `uninstall` as most users run them: with IPVS, `AppArmor` and WireGuard.

use std::{
    env,
    net::UdpSocket,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    installation::{self, DOCKER_RUN, IMAGE, sh},
};
use portolan_testbed::{Engine, Load, LoadOptions, http_get, wait_until};
use serde_json::Value;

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
#[ignore = "needs IPVS, AppArmor and WireGuard: `make test-kernels KERNELS=install` runs it on a kernel with them"]
fn one_command_takes_the_ports_over_and_one_gives_them_back_without_a_lost_request() -> Result<()> {
    let cluster = swarm("inst", 3)?;
    let manager = cluster.engine(0)?;
    // The nft of an image from Debian 12 crashes on this set, so the agent has to start the node's under AppArmor.
    cluster
        .node(0)
        .run(["nft", "add table inet f2b; add set inet f2b bans { type ipv4_addr; }"])?;
    // The agent reaches the second container only through its process, which the profile has to allow.
    cluster.docker(0, "run -d --name first web:green sleep 3600")?;
    let label = "--label portolan.publish=8070:80,8070:80/udp";
    cluster.docker(0, &format!("run -d --network container:first {label} web:green"))?;
    let loads = (0..cluster.len()).map(|node| {
        let page = format!("{}/page", cluster.node(node).at(8080));
        Load::start(&cluster.client, &page, LoadOptions::per_second(5))
    });
    let loads: Vec<Load> = loads.collect::<Result<_>>()?;

    let there = command(&cluster, "install")?;
    sees_client(&cluster, true)?;
    let status = sh(manager, "/usr/local/bin/portolan status")?;
    println!("{status}{}", sh(manager, "dmesg | grep 'apparmor=\"DENIED\"' || true")?);
    for words in ["Fast path   serves", "overlay on", "Docker's network ingress", "No problems"] {
        ensure!(status.contains(words), "{status}");
    }
    is_confined(manager)?;
    is_encrypted(&cluster)?;
    large_datagrams_pass(&cluster)?;
    // The way back has to undo this before the first node is cleaned.
    let report = sh(manager, "/usr/local/bin/portolan encryption on --docker")?;
    ensure!(report.contains("on, with Docker's networks"), "{report}");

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

/// Checks that the agent runs under Docker's profile, and still pins its programs on the node.
fn is_confined(node: &Engine) -> Result<()> {
    let profile = "cat /proc/$(docker inspect -f '{{.State.Pid}}' $(docker ps -qf name=portolan_agent))/attr/current";
    let profile = sh(node, profile)?;
    ensure!(profile.trim() == "docker-default (enforce)", "the agent runs under {profile}");
    let pins = sh(node, "ls /sys/fs/bpf/portolan/*")?;
    ensure!(pins.contains("flows"), "the pins are not on the node: {pins}");
    Ok(())
}

/// Checks that a request through the second node reaches a container of the first one, and only by WireGuard.
fn is_encrypted(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1);
    let counters = format!(
        "add table inet wire; add counter inet wire plain; add counter inet wire encrypted; \
         add chain inet wire out {{ type filter hook postrouting priority 0; }}; \
         add rule inet wire out oifname {0} udp dport 4799 counter name plain; \
         add rule inet wire out oifname {0} udp dport 7949 counter name encrypted",
        node.underlay()
    );
    node.run(["nft", &counters])?;
    let page = http_get(&cluster.client, &format!("{}/page", node.at(8070)))?.body;
    ensure!(page.starts_with("page: green"), "{page}");
    for (counter, is_zero) in [("plain", true), ("encrypted", false)] {
        let listed = node.run(["nft", "list counter inet wire", counter])?.stdout;
        ensure!(listed.contains("packets 0 ") == is_zero, "{listed}");
    }
    Ok(())
}

/// Checks that the largest datagram that Docker's overlay carries passes in both directions, for a client that drops
/// fragments and ICMP. Through the third node, a rate limit sends it through the gate.
fn large_datagrams_pass(cluster: &Cluster) -> Result<()> {
    let strict = "add table ip strict; add chain ip strict in { type filter hook prerouting priority -500; }; \
        add rule ip strict in ip frag-off & 0x3fff != 0 drop; add rule ip strict in ip protocol icmp drop";
    cluster.client.run(["nft", strict])?;
    let limit = "add table inet rate; add chain inet rate on { type filter hook forward priority 0; }; \
        add rule inet rate on udp dport 8070 limit rate over 1000/second drop";
    cluster.node(2).run(["nft", limit])?;

    let echo = |node: usize| {
        let socket = cluster.client.enter(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        let datagram = format!("{:1422}", "echo");
        socket.send_to(datagram.as_bytes(), cluster.node(node).at(8070))?;
        let length =
            socket.recv(&mut [0; 2000]).with_context(|| format!("through n{}", node + 1))?;
        ensure!(length == datagram.len(), "the echo has {length} bytes");
        Ok(())
    };
    let gated_bytes = || -> Result<u64> {
        let listed = cluster.node(2).run(["ip", "-s", "-j", "link", "show", "ptg0"])?.stdout;
        let links: Value = serde_json::from_str(&listed)?;
        links[0]["stats64"]["rx"]["bytes"].as_u64().context(listed)
    };

    echo(1)?;
    wait_until(PATIENCE, "an echo returns through the gate", || {
        let before = gated_bytes()?;
        echo(2)?;
        Ok((gated_bytes()? >= before + 1422).then_some(()))
    })?;
    cluster.node(2).run(["nft", "delete table inet rate"]).map(drop)
}
