//! UDP servers that speak after a long silence.

use std::{net::UdpSocket, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, Plane, Task, on_both_planes};
use portolan_testbed::{Namespace, wait_until};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(5);

on_both_planes! {
    packet_filters_remember_a_flow_as_long_as_the_service_says,
    by_default_only_a_conversation_is_remembered_for_two_minutes,
}

fn bind(inside: &Namespace, port: u16) -> Result<UdpSocket> {
    let socket = inside.enter(|| Ok(UdpSocket::bind(("0.0.0.0", port))?))?;
    socket.set_read_timeout(Some(SOON))?;
    Ok(socket)
}

/// Returns the seconds after which the flows in a namespace's sets of this name expire.
fn expiries(inside: &Namespace, set: &str) -> Result<Vec<u64>> {
    let listed: Value =
        serde_json::from_str(&inside.run(["nft", "-j", "list", "ruleset"])?.stdout)?;
    let objects = listed.get("nftables").and_then(Value::as_array).into_iter().flatten();
    let sets = objects.map(|object| &object["set"]).filter(|found| found["name"] == set);
    let elements = sets.filter_map(|set| set["elem"].as_array()).flatten();
    Ok(elements.filter_map(|element| element.pointer("/elem/expires")?.as_u64()).collect())
}

/// Starts a task that has another default route, like a container on Docker's bridge.
fn start_server(cluster: &Cluster) -> Result<(Task, UdpSocket)> {
    let netns = cluster.lab.task("t1")?;
    for command in [
        "ip link add dock0 up type veth peer name far0",
        "ip link set far0 up",
        "ip address add 172.17.0.2/16 dev dock0",
        "ip route add default via 172.17.0.1",
    ] {
        netns.run(command.split(' '))?;
    }
    let server = bind(&netns, 5683)?;
    let task = cluster.add_task(netns, 0, "push")?;
    cluster.wait_served("push", 1)?;
    Ok((task, server))
}

fn by_default_only_a_conversation_is_remembered_for_two_minutes(plane: Plane) -> Result<()> {
    let stack = "services: {push: {ports: ['5001:5683/udp']}}";
    let cluster = Cluster::with_stack("quiet", Options::nodes(1).plane(plane), stack)?;
    let (task, server) = start_server(&cluster)?;
    let client = bind(&cluster.client, 0)?;
    let exchange = || {
        client.send_to(b"register", cluster.node(0).at(5001))?;
        server.send_to(b"ok", server.recv_from(&mut [0; 16])?.1)?;
        client.recv(&mut [0; 16])?;
        anyhow::Ok(expiries(&task.netns, "asked")?.into_iter().max())
    };

    ensure!(matches!(exchange()?, Some(20..=30)));
    ensure!(expiries(cluster.node(0), "lasting")?.is_empty(), "a single query takes room");
    wait_until(2 * SOON, "the flow becomes a conversation", || {
        Ok(matches!(exchange()?, Some(110..=120)).then_some(()))
    })
}

fn packet_filters_remember_a_flow_as_long_as_the_service_says(plane: Plane) -> Result<()> {
    let cluster = Cluster::start("quiet", Options::nodes(1).plane(plane))?;
    let apply = |seconds: u64| {
        let options = format!("x-portolan: {{udp_idle_timeout: {seconds}s}}");
        cluster.apply(0, &format!("services: {{push: {{ports: ['5001:5683/udp'], {options}}}}}"))
    };
    apply(30)?;
    let (task, server) = start_server(&cluster)?;
    let node = cluster.node(0);
    let (to, clients) = (node.at(5001), [bind(&cluster.client, 0)?, bind(node, 0)?]);
    for seconds in [600, 3_600_000, 90] {
        apply(seconds)?;
        let peers = wait_until(SOON, format!("flows last for {seconds} s"), || {
            let mut peers = Vec::new();
            for client in &clients {
                client.send_to(b"register", to)?;
                peers.push(server.recv_from(&mut [0; 16])?.1);
            }
            // The task's filter must not outlive the flow.
            let in_task = (expiries(&task.netns, "asked")?, seconds - 10..=seconds);
            for (left, range) in [in_task, (expiries(node, "lasting")?, seconds..=seconds + 30)] {
                let fits = |left: &u64| range.contains(left);
                ensure!(!left.is_empty() && left.iter().all(fits), "{left:?}");
            }
            Ok(Some(peers))
        })?;
        // This is the node's filter after a minute.
        node.run("nft flush set inet portolan_overlay asked".split(' '))?;
        for (client, peer) in clients.iter().zip(peers) {
            server.send_to(b"wake up", peer)?;
            ensure!(client.recv_from(&mut [0; 16])?.1 == to);
        }
    }
    Ok(())
}
