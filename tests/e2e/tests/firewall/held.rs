//! Held clients take the way that they would take if there were a task.

use std::{io::ErrorKind, net::SocketAddr};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task,
    answers::whoami_server,
    links::{imitate_docker, on_bridge, vpn},
    one_replica::turned_away,
    replay::{connects_clients, dial, remove_last_task},
};
use portolan_testbed::{Process, Protocol, wait_until};

use crate::gate::{UNKNOWN_RULE, all_take_gate, iptables};

fn stack(options: &str) -> String {
    format!("services: {{web: {{ports: ['8080:80', '8080:80/udp'], x-portolan: {{{options}}}}}}}")
}

/// Starts two nodes, of which the first has a gate and a VPN. Also returns the addresses of all ways to the port.
fn start(options: &str) -> Result<(Cluster, Task, Vec<SocketAddr>, [Process; 2])> {
    let nodes = Options::nodes(2).plane(Plane::Ebpf).args(&["--ipv6-clients", "auto"]);
    let (cluster, [task]) = Cluster::with_web("held", nodes, &stack(options), [1])?;
    imitate_docker(cluster.node(0))?;
    iptables(&cluster, UNKNOWN_RULE)?;
    let vpn = vpn(&cluster)?;
    let mut ways = vec!["100.64.0.11:8080".parse()?];
    cluster.takes_gate(ways[0], Protocol::Tcp)?;
    all_take_gate(&cluster)?;
    ways.extend(
        (0..2).flat_map(|node| [cluster.node(node).at(8080), cluster.node(node).at_v6(8080)]),
    );
    Ok((cluster, task, ways, vpn))
}

/// Waits until no client is held, and returns the numbers of held and failed clients of both nodes.
fn counts(cluster: &Cluster) -> Result<[usize; 2]> {
    let sum = |name| {
        anyhow::Ok(
            (cluster.metric(0, name, &["web"])? + cluster.metric(1, name, &["web"])?) as usize,
        )
    };
    wait_until(PATIENCE, "no client waits", || {
        Ok((sum("portolan_plane_held_clients")? == 0).then_some(()))
    })?;
    Ok([sum("portolan_plane_held_total")?, sum("portolan_plane_refused_total")?])
}

#[test]
fn replays_connect_the_clients_of_all_ways_and_the_task_sees_them() -> Result<()> {
    let (cluster, old, ways, _vpn) = start("hold: 5m")?;
    let container = cluster.lab.task("container")?;
    on_bridge(cluster.node(0), &container, 9)?;
    let new = cluster.lab.task("new")?;
    let _server = whoami_server(&new, "new", 80)?;
    remove_last_task(&cluster, &old, "web")?;
    drop(dial(&cluster.client, ways[0])?);
    let from_container = dial(&container, ways[1])?;
    let _new = connects_clients(&cluster.client, &ways, || cluster.add_task(new, 1, "web"))?;
    wait_until(PATIENCE, "the container is connected", || Ok(from_container.peer_addr().ok()))?;
    // Only the client that has given up is a failure.
    ensure!(counts(&cluster)? == [ways.len() + 2, 1]);
    Ok(())
}

#[test]
fn the_end_of_a_hold_refuses_and_counts_each_client_once() -> Result<()> {
    for options in ["hold: 8s", "hold: 8s, client_address: required"] {
        let (cluster, task, ways, _vpn) = start(options)?;
        remove_last_task(&cluster, &task, "web")?;
        let clients =
            ways.iter().map(|to| dial(&cluster.client, *to)).collect::<Result<Vec<_>>>()?;
        for (client, to) in clients.iter().zip(&ways) {
            let error = wait_until(PATIENCE, format!("{to} refuses its client"), || {
                Ok(client.take_error()?)
            })?;
            ensure!(
                matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset),
                "{to}: {error}"
            );
        }
        let counts = counts(&cluster)?;
        ensure!(counts == [ways.len(); 2], "{options}: {counts:?}");
        ways.iter().try_for_each(|to| turned_away(&cluster, *to))?;
    }
    Ok(())
}

#[test]
fn an_allow_list_that_comes_during_the_hold_shuts_held_clients_out() -> Result<()> {
    let (cluster, task, ways, _vpn) = start("hold: 5m")?;
    remove_last_task(&cluster, &task, "web")?;
    let clients = ways.iter().map(|to| dial(&cluster.client, *to)).collect::<Result<Vec<_>>>()?;
    cluster.apply(0, &stack("hold: 5m, allow: [192.0.2.0/24, '2001:db8::/32']"))?;
    let _task = cluster.add_task(task.netns, 1, "web")?;
    cluster.wait_served("web", 1)?;

    // A hold that has ended replays the SYNs at once, and the clients repeat them later.
    let refused = || cluster.metric(0, "portolan_plane_refused_total", &["reason=\"not_allowed\""]);
    let expected = refused()? + clients.len() as f64;
    wait_until(PATIENCE, "the SYNs are dropped", || Ok((refused()? >= expected).then_some(())))?;
    for (client, to) in clients.iter().zip(&ways) {
        ensure!(client.peer_addr().is_err(), "{to} serves its client");
    }
    Ok(())
}

#[test]
fn the_history_tells_of_a_client_that_has_left_in_its_last_pause() -> Result<()> {
    let (cluster, task, ways, _vpn) = start("hold: 5m")?;
    remove_last_task(&cluster, &task, "web")?;
    let leaving = dial(&cluster.client, ways[1])?;
    let _task = connects_clients(&cluster.client, &ways[3..4], || {
        drop(leaving);
        cluster.add_task(task.netns, 1, "web")
    })?;
    wait_until(PATIENCE, "the history has the client", || {
        let events = cluster.cli(0, &["events", "web"])?;
        ensure!(events.contains("0 failed; 1 of the held clients gave up"), "{events}");
        Ok(Some(()))
    })
}

#[test]
fn a_gate_that_lacks_only_ipv6_shuts_no_required_client_out() -> Result<()> {
    let (cluster, ..) = &start("client_address: required")?;
    cluster.node(0).set_sysctl("net.ipv6.conf.all.forwarding", "0")?;
    cluster.wait_for(0, "the missing setting", &["status"], |status| {
        status.to_string().contains("ipv6.conf.all.forwarding=1")
    })?;
    let problems = cluster.try_cli(0, &["problems", "--format", "json"])?.stdout;
    ensure!(!problems.contains("client_address_unavailable"), "{problems}");
    Ok(())
}
