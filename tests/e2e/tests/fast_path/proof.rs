//! The fast path serves only after a packet has passed it.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    answers::addresses_seen,
    links::{nft, run},
};
use portolan_testbed::{Protocol, wait_until};

/// Drops the tunnel's packets from the fast path, which have other Ethernet addresses inside than those of the overlay.
fn break_tunnel(cluster: &Cluster, node: usize, condition: &str) -> Result<()> {
    let rule = format!("{condition} udp dport 4789 @th,136,8 0x71-0x74 drop");
    let chain = format!("chain out {{ type filter hook output priority 0; {rule}; }}");
    nft(cluster.node(node), &format!("table inet fault {{ {chain}; }}"))
}

/// Waits until the status of the first node names a problem, and checks that the relay serves until the fault is gone.
fn relay_serves_while(cluster: &Cluster, problem: &str) -> Result<()> {
    cluster.wait_problem(0, problem)?;
    let to = cluster.node(0).at(8080);
    let [client, hidden] = addresses_seen(&cluster.client, to, Protocol::Tcp)?;
    ensure!(client != hidden, "the fast path serves");
    run(cluster.node(0), &["nft delete table inet fault"])?;
    wait_until(PATIENCE, "the fast path serves", || cluster.ask(to, Protocol::Tcp).map(Some))?;
    cluster.wait_for(0, "no problem", &["status"], |status| {
        !status["problems"].to_string().contains(problem)
    })?;
    Ok(())
}

#[test]
fn a_node_whose_programs_lose_the_test_packet_serves_by_the_relay() -> Result<()> {
    let mut cluster = Cluster::prepare("proof", Options::nodes(1).plane(Plane::Ebpf))?;
    break_tunnel(&cluster, 0, "")?;
    cluster.start_agent(0)?;
    wait_until(PATIENCE, "the agent answers", || {
        cluster.apply(0, "services: {web: {ports: ['8080:80']}}").map(Some)
    })?;
    let _task = cluster.whoami("web", 0, "web")?;
    cluster.wait_healthy(0, "web", 1)?;
    relay_serves_while(&cluster, "the fast path's test packet did not come back")
}

#[test]
fn the_relay_serves_the_tasks_of_a_peer_that_returns_no_test_packet() -> Result<()> {
    let mut cluster = Cluster::prepare("proof", Options::nodes(2).plane(Plane::Ebpf))?;
    break_tunnel(&cluster, 0, &format!("ip daddr {}", cluster.node(1).ipv4()))?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    cluster.apply(0, "services: {web: {ports: ['8080:80']}}")?;
    let _task = cluster.whoami("web", 1, "web")?;
    cluster.wait_healthy(0, "web", 1)?;
    relay_serves_while(&cluster, "do not come back from n2")
}
