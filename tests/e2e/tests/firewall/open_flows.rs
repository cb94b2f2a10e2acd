//! A change of the rules reaches open connections, and ends none that it allows.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, PATIENCE,
    links::{imitate_docker, run},
    stream::{both_ends, datagram_echoes, echoes, listen_v6, tcp_from, udp_from},
};
use portolan_testbed::{Protocol, require, wait_until};

use crate::gate::{UNKNOWN_RULE, all_take_gate, both_versions, iptables, started};

/// Waits until a connection gets no echo any more.
fn wait_stopped(mut stream: &TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(Duration::from_millis(700)))?;
    wait_until(Duration::from_secs(5), "the connection stops", || {
        Ok(stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).err().map(drop))
    })
}

fn wait_tracked(cluster: &Cluster, node: usize, ports: &[u16]) -> Result<()> {
    wait_until(PATIENCE, "the flows take the gate", || {
        let all =
            cluster.node(node).run(["sh", "-c", "conntrack -L; conntrack -L -f ipv6"])?.stdout;
        ensure!(
            ports.iter().all(|port| all.contains(&format!("sport={port} dport=7007"))),
            "{all}"
        );
        Ok(Some(()))
    })
}

#[test]
fn a_ban_stops_the_open_flows_of_its_client_and_of_no_other() -> Result<()> {
    require(&["conntrack"])?;
    for node in [0, 1] {
        let (cluster, _tasks) = started(node)?;
        let (n1, other) = (cluster.node(0), cluster.lab.client("c2")?);
        let [v4, v6] = both_versions(&cluster, 7007);
        let banned = [tcp_from(&cluster.client, 0, v4)?, tcp_from(&cluster.client, 0, v6)?];
        let (allowed, datagrams) =
            (tcp_from(&other, 4000, v4)?, udp_from(&cluster.client, 4001, v4)?);
        banned.iter().chain([&allowed]).try_for_each(|stream| echoes(stream, 300_000))?;
        (0..2).try_for_each(|_| datagram_echoes(&datagrams, 5))?;
        run(
            n1,
            &[
                &format!("iptables-nft -A DOCKER-USER -s {} -j DROP", cluster.client.ipv4()),
                &format!("ip6tables-nft -A DOCKER-USER -s {} -j REJECT", cluster.client.ipv6()),
            ],
        )?;
        banned.iter().try_for_each(wait_stopped)?;
        wait_tracked(&cluster, 0, &[4001])?;
        datagrams.send(b"x")?;
        ensure!(datagrams.recv(&mut [0]).is_err(), "the ban lets datagrams pass");
        echoes(&allowed, 5)?;
        ensure!(is_untracked(&cluster, 4000)?, "the other client's flow has taken the gate");

        // Now the kernel has to judge everybody, and lets in no new connection.
        iptables(&cluster, "-A DOCKER-USER -m conntrack --ctstate NEW -j DROP")?;
        wait_tracked(&cluster, 0, &[4000])?;
        echoes(&allowed, 300_000).context("a connection that the rules allow")?;
        iptables(&cluster, "-F DOCKER-USER")?;
        datagram_echoes(&datagrams, 5)?;
    }
    Ok(())
}

fn is_untracked(cluster: &Cluster, port: u16) -> Result<bool> {
    Ok(!cluster.node(0).run(["conntrack", "-L"])?.stdout.contains(&format!("sport={port} ")))
}

#[test]
fn a_ban_in_input_ends_open_connections_unless_the_chain_accepts_them_first() -> Result<()> {
    let (cluster, _tasks) = started(1)?;
    let stream = tcp_from(&cluster.client, 0, cluster.node(0).at(7007))?;
    iptables(&cluster, "-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT")?;
    iptables(&cluster, "-A INPUT -p tcp --dport 7007 -j REJECT")?;
    wait_tracked(&cluster, 0, &[stream.local_addr()?.port()])?;
    echoes(&stream, 300_000)?;
    let ban =
        format!("iptables-nft -I INPUT -p tcp --dport 7007 -s {} -j DROP", cluster.client.ipv4());
    run(cluster.node(0), &[&ban])?;
    wait_stopped(&stream)
}

#[test]
fn flows_of_the_gate_outlive_their_entries_in_connection_tracking() -> Result<()> {
    require(&["conntrack"])?;
    let (mut cluster, _tasks) = started(1)?;
    cluster.apply(0, "services: {news: {ports: ['9001:91'], x-portolan: {ipv6: true}}}")?;
    let task = cluster.task("news", 1, "news")?;
    let listener = listen_v6(&task.netns, 91)?;
    cluster.wait_served("news", 1)?;
    iptables(&cluster, UNKNOWN_RULE)?;
    all_take_gate(&cluster)?;
    for to in both_versions(&cluster, 9001) {
        let (client, server) = both_ends(&cluster.client, to, &listener)?;
        for (mut first, mut second) in [(&client, &server), (&server, &client)] {
            run(cluster.node(0), &["conntrack -F", "conntrack -F -f ipv6"])?;
            first.write_all(b"x").and_then(|()| second.read_exact(&mut [0])).context(to)?;
            second.write_all(b"y").and_then(|()| first.read_exact(&mut [0])).context(to)?;
        }
    }
    Ok(())
}

#[test]
fn a_ban_reaches_connections_that_have_moved_with_an_address() -> Result<()> {
    moves_and_is_banned(true)
}

#[test]
fn a_busy_connection_survives_its_move_to_a_node_with_a_gate() -> Result<()> {
    moves_and_is_banned(false)
}

/// A connection that is idle during the move takes the gate with its first packet, and a busy one after the next sweep.
fn moves_and_is_banned(is_idle: bool) -> Result<()> {
    require(&["conntrack"])?;
    let (cluster, _tasks) = started(1)?;
    let (n2, ip): (_, IpAddr) = (cluster.node(1), "10.77.0.200".parse()?);
    imitate_docker(n2)?;
    run(
        n2,
        &[
            "ipset create banned hash:ip",
            "iptables-nft -A DOCKER-USER -m set --match-set banned src -j DROP",
        ],
    )?;
    wait_until(PATIENCE, "n2 has read its firewall", || {
        Ok(cluster.cli(1, &["status"])?.contains("use the gate").then_some(()))
    })?;
    cluster.cli(0, &["address", "add", "10.77.0.200", "--nodes", "n1"])?;
    cluster.answered_by(SocketAddr::new(ip, 8080), Protocol::Tcp, "web")?;
    let stream = tcp_from(&cluster.client, 4000, SocketAddr::new(ip, 7007))?;
    echoes(&stream, 5)?;
    cluster.cli(0, &["address", "add", "10.77.0.200", "--nodes", "n2"])?;
    wait_until(PATIENCE, "the gate of n2 has the address", || {
        Ok((!is_idle
            || n2.run(["nft", "list table inet portolan_gate"])?.stdout.contains("10.77.0.200"))
        .then_some(()))
    })?;
    wait_until(PATIENCE, "n2 learns the connection", || {
        echoes(&stream, 5)?;
        Ok((cluster.counter(1, "moved_flow")? > 0).then_some(()))
    })?;
    echoes(&stream, 5)?;
    ensure!(
        !is_idle || cluster.counter(1, "to_gate")? > 0,
        "the flow does not take the gate at once"
    );
    wait_tracked(&cluster, 1, &[4000])?;
    echoes(&stream, 300_000)?;
    run(n2, &[&format!("ipset add banned {}", cluster.client.ipv4())])?;
    wait_stopped(&stream)
}
