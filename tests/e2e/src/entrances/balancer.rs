//! The restrictions at the address that Swarm's balancer has on `docker_gwbridge`.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::{Engine, Node, Protocol, wait_until};

use super::{INGRESS, try_cells};
use crate::{Cluster, PATIENCE, links};

/// Returns the address of the first node's balancer on `docker_gwbridge`.
pub fn balancer_address(cluster: &Cluster) -> Result<Ipv4Addr> {
    let format = r#"{{(index .Containers "ingress-sbox").IPv4Address}}"#;
    let subnet = cluster.docker(0, &format!("network inspect -f '{format}' docker_gwbridge"))?;
    let (address, _) = subnet.split_once('/').context("the balancer has no address")?;
    Ok(address.parse()?)
}

/// Tries every restriction with clients that have a route to the balancer of the first node, and stops that node's agent.
/// The service `web` has to publish the port 8080 for TCP and UDP.
pub fn try_balancer(cluster: &mut Cluster, address: Ipv4Addr) -> Result<()> {
    let friend = cluster.lab.client("c2")?;
    let stranger = cluster.lab.client("c3")?;
    let node = cluster.node(0);
    for client in [&friend, &stranger] {
        links::run(client, &[&format!("ip route add {address} via {}", node.ipv4())])?;
    }
    open_route(node, address)?;

    let balancer = SocketAddr::from((address, INGRESS));
    let published = node.at(INGRESS);
    let serves = |friend_is_served, stranger_is_served| {
        wait_served(&friend, balancer, friend_is_served)?;
        wait_served(&stranger, balancer, stranger_is_served)
    };
    let update = |change: &str| cluster.docker(0, &format!("service update -d {change} web"));
    let call_from_container =
        format!("run --rm --network docker_gwbridge web:green nc -w 3 {address} {INGRESS} -e true");
    serves(true, true).context("without restrictions")?;
    cluster.docker(0, &call_from_container)?;
    open_route(node, address)?;

    let banned = stranger.ipv4().to_string();
    cluster.cli(0, &["ban", &banned])?;
    serves(true, false).context("ban")?;
    cluster.cli(0, &["unban", &banned])?;
    serves(true, true)?;

    let list = cluster.file(0, "list.txt");
    fs::write(&list, &banned)?;
    cluster.cli(0, &["ban", "--list", "drop", "--force", "-f", &list.to_string_lossy()])?;
    serves(true, false).context("block list")?;
    cluster.cli(0, &["unban", "--list", "drop"])?;
    serves(true, true)?;

    for (label, value) in [("client_rate", "1000/s"), ("client_address", "required")] {
        update(&format!("--label-add portolan.{label}={value}"))?;
        serves(false, false).context(label)?;
        wait_served(&friend, published, true).context(label)?;
        update(&format!("--label-rm portolan.{label}"))?;
        serves(true, true)?;
    }

    update(&format!("--label-add portolan.allow={}", friend.ipv4()))?;
    serves(true, false).context("allow list")?;
    let call = cluster.try_docker(0, &call_from_container)?;
    ensure!(call.status.code() == Some(1), "a container that is not on the list: {call:?}");
    open_route(node, address)?;

    // Without the fast path, Docker forwards the clients of the node's address to the balancer.
    cluster.stop_agent(0, PATIENCE)?;
    serves(true, false).context("without an agent")?;
    wait_served(&friend, published, true)?;
    wait_served(&stranger, published, false)
}

/// Lets packets reach the balancer. Docker 28 and later drop them, unless the daemon has `allow-direct-routing`.
///
/// The nftables back end also drops those of containers, and rewrites its first chain for each new container.
fn open_route(node: &Node, address: Ipv4Addr) -> Result<()> {
    if !Engine::uses_nftables() {
        return links::run(
            node,
            &[&format!("iptables -t raw -I PREROUTING -d {address} -j ACCEPT")],
        );
    }
    for chain in ["raw-PREROUTING", "filter-forward-in__docker_gwbridge"] {
        let rule = format!("ip docker-bridges {chain} ip daddr {address} accept");
        links::run(node, &[&format!("nft insert rule {rule}")])?;
    }
    Ok(())
}

fn wait_served(client: &Node, at: SocketAddr, is_served: bool) -> Result<()> {
    wait_until(PATIENCE, format!("{at} serves {}: {is_served}", client.label()), || {
        for (cell, seen) in try_cells(client, &[(at, Protocol::Tcp), (at, Protocol::Udp)])? {
            ensure!(seen.is_some() == is_served, "{cell:?}: the task sees {seen:?}");
        }
        Ok(Some(()))
    })
}
