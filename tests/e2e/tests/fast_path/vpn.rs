//! Clients that only one node reaches, as through a VPN. The task's node must not send their replies to its default router.

use std::io::{Read, Write};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    stream::{both_ends, listen},
};
use portolan_testbed::{Namespace, wait_until};

const SECRET: &[u8] = b"only for the VPN";

#[test]
fn no_reply_to_a_vpn_leaves_by_the_default_route() -> Result<()> {
    check_replies(false)
}

#[test]
fn no_reply_to_a_vpn_behind_the_gate_leaves_by_the_default_route() -> Result<()> {
    check_replies(true)
}

fn check_replies(takes_gate: bool) -> Result<()> {
    let options = Options::nodes(2).plane(Plane::Ebpf).args(&["--direct-server-return"]);
    let mut cluster = Cluster::prepare("vpn", options)?;
    let laptop = cluster.lab.task("laptop")?;
    let cable = format!("ip link add vpn up type veth peer name vpn netns {}", laptop.name());
    sh(cluster.node(0), &format!("{cable}; ip address add 10.88.0.1/24 dev vpn"))?;
    sh(&laptop, "ip link set vpn up; ip address add 10.88.0.2/24 dev vpn")?;
    sh(cluster.node(1), &format!("ip route replace default via {}", cluster.client.ipv4()))?;
    let counter = "chain c { type filter hook prerouting priority 0; ip daddr 10.88.0.2 counter; }";
    cluster.client.run(["nft", &format!("table ip router {{ {counter}; }}")])?;
    if takes_gate {
        cluster.node(0).set_sysctl("net.ipv4.ip_forward", "1")?;
        sh(
            cluster.node(0),
            "iptables-nft -A FORWARD -m mark --mark 7 -p tcp --dport 1:50000 -j DROP",
        )?;
    }
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    cluster.apply(1, "services: {web: {ports: ['8080:80']}}")?;
    let task = cluster.task("web", 1, "web")?;
    let listener = listen(&task.netns, 80)?;
    cluster.wait_served("web", 1)?;
    let (mut client, mut server) = wait_until(PATIENCE, "the fast path takes the client", || {
        let (client, server) = both_ends(&laptop, "10.88.0.1:8080".parse()?, &listener)?;
        Ok((server.peer_addr()? == client.local_addr()?).then_some((client, server)))
    })?;
    ensure!(cluster.fast_path_counters(0)?.contains_key("gate_flow") == takes_gate);
    server.write_all(SECRET)?;
    client.read_exact(&mut [0; SECRET.len()])?;
    ensure!(!has_leaked(&cluster)?, "direct server return has bypassed the VPN");

    cluster.lab.cut(cluster.node(0))?;
    cluster.wait_for(1, "n1 is away", &["status"], |status| {
        status.pointer("/counts/nodes") == Some(&1.into())
    })?;
    server.write_all(SECRET)?;
    wait_until(PATIENCE, "the task has sent its data five more times", || {
        let sockets = task.netns.run(["ss", "-tni"])?.stdout;
        Ok((5..9).any(|count| sockets.contains(&format!("backoff:{count}"))).then_some(()))
    })?;
    ensure!(!has_leaked(&cluster)?, "a retransmission has bypassed the VPN");

    cluster.node(1).output(["ping", "-c1", "-W0.2", "10.88.0.2"])?;
    ensure!(has_leaked(&cluster)?, "the router does not count its packets");
    Ok(())
}

/// Returns true if the default router of the task's node got a packet for the laptop.
fn has_leaked(cluster: &Cluster) -> Result<bool> {
    Ok(!cluster.client.run(["nft", "list table ip router"])?.stdout.contains("packets 0 "))
}

fn sh(machine: &Namespace, script: &str) -> Result<()> {
    machine.run(["sh", "-ec", script]).map(drop)
}
