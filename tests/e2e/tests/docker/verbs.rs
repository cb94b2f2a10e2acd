//! Other Docker commands for services and nodes of a Swarm: ports, modes, labels.

use std::time::Duration;

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, answers::refused, manual::example};
use portolan_testbed::{Engine, Protocol, wait_until};

use crate::answered::{self, by_all_nodes, by_node};

pub(crate) fn ports_are_added_and_removed(cluster: &mut Cluster) -> Result<()> {
    cluster.docker(0, "service create -d --name web --replicas 2 -p 8080:80 web:blue")?;
    cluster.wait_served("web", 2)?;
    by_all_nodes(cluster, 8080, 2)?;

    let udp = "published=8081,target=80,protocol=udp";
    cluster.docker(0, &format!("service update -d --publish-add {udp} web"))?;
    cluster.wait_served("web", 2)?;
    for node in 0..3 {
        by_node(cluster, node, 8081, Protocol::Udp, 2)?;
        by_node(cluster, node, 8080, Protocol::Tcp, 2)?;
    }
    cluster.docker(0, "service update -d --publish-rm 80/tcp web")?;
    for node in 0..3 {
        // Docker's own mesh keeps the port until it has replaced the tasks.
        let patience = if Engine::has_balancer() { answered::DOCKER } else { Duration::ZERO };
        wait_until(patience, "the port is closed", || {
            refused(&cluster.client, cluster.node(node).at(8080)).map(Some)
        })?;
        by_node(cluster, node, 8081, Protocol::Udp, 2)?;
    }
    // A removed port can be published again.
    cluster.docker(0, "service update -d --publish-add 8080:80 web")?;
    cluster.wait_served("web", 2)?;
    by_all_nodes(cluster, 8080, 2)
}

/// Docker announces a task's stop only in its balancer, and balances only services with a virtual address.
pub(crate) fn a_port_moves_to_the_label_and_keeps_its_virtual_address(
    cluster: &mut Cluster,
) -> Result<()> {
    cluster.docker(0, "network create -d overlay moved")?;
    cluster.docker(0, "service create -d --name web --network moved -p 8080:80 web:blue")?;
    cluster.wait_served("web", 1)?;

    let typed = example("options.md", "--publish-rm")?;
    cluster.docker(0, typed.trim().trim_start_matches("# docker "))?;
    cluster.wait_served("web", 1)?;
    by_all_nodes(cluster, 8080, 1)?;

    let inspected = cluster.docker(0, "service inspect -f '{{json .Endpoint}}' web")?;
    let endpoint: serde_json::Value = serde_json::from_str(&inspected)?;
    ensure!(endpoint.get("Ports").is_none(), "{endpoint:#}");
    ensure!(endpoint.pointer("/VirtualIPs/0").is_some(), "{endpoint:#}");
    Ok(())
}

pub(crate) fn all_kinds_of_services_are_served(cluster: &mut Cluster) -> Result<()> {
    cluster.docker(0, "node update --label-add zone=a n2")?;
    cluster.docker(0, "node update --label-add zone=a n3")?;
    cluster.docker(
        0,
        "service create -d --name zoned --mode global --constraint node.labels.zone==a -p 8081:80 web:blue",
    )?;
    cluster.docker(
        0,
        "service create -d --name hosted --mode global --publish mode=host,published=8082,target=80 web:blue",
    )?;
    // Docker itself publishes ports of a service with `--endpoint-mode dnsrr` only in host mode.
    cluster.docker(
        0,
        "service create -d --name robin --replicas 2 --endpoint-mode dnsrr \
         --label portolan.publish=8084:80/tcp web:blue",
    )?;
    // The agent's own DNS server uses port 53 on nodes where no service publishes it. This service comes last: Docker
    // looks for an image's registry by DNS, and would wait for this service's answers.
    cluster.docker(
        0,
        "service create -d --name resolver --replicas 2 -p 53:80 -p 53:80/udp web:blue",
    )?;
    for (service, port, protocol) in [
        ("zoned", 8081, Protocol::Tcp),
        ("resolver", 53, Protocol::Tcp),
        ("resolver", 53, Protocol::Udp),
        ("robin", 8084, Protocol::Tcp),
    ] {
        cluster.wait_served(service, 2)?;
        for node in 0..3 {
            by_node(cluster, node, port, protocol, 2)?;
        }
    }
    left_to_docker(cluster)?;

    cluster.docker(0, "node update --label-rm zone n3")?;
    cluster.wait_served("zoned", 1)?;
    by_all_nodes(cluster, 8081, 1)?;
    cluster.docker(0, "node update --label-add zone=a n1")?;
    cluster.wait_served("zoned", 2)?;
    by_all_nodes(cluster, 8081, 2)
}

/// Checks that Docker answers at a port in host mode with the node's own task, and that Portolan shows the port.
fn left_to_docker(cluster: &Cluster) -> Result<()> {
    for node in 0..3 {
        let at = cluster.node(node).at(8082).to_string();
        wait_until(answered::DOCKER, format!("{at} answers"), || {
            let page = answered::page(&cluster.client, &at)?;
            ensure!(page == "blue", "{page}");
            Ok(Some(()))
        })?;
        // Only the list of entrances that hide clients names the port, for docker-proxy.
        let mut status = cluster.json(node, &["status"])?;
        status["hidden_clients"].take();
        ensure!(!status.to_string().contains("8082"), "Portolan has a part in it: {status:#}");
    }
    // A manager knows the port, and `portolan services` shows it there.
    cluster.wait_for(0, "the port in host mode", &["services"], |rows| {
        let mut rows = rows.as_array().into_iter().flatten();
        rows.any(|row| {
            row["name"] == "hosted"
                && row["ports"][0] == "8082:80/tcp (host, by Docker)"
                && row["problems"].as_array().is_some_and(Vec::is_empty)
        })
    })?;
    for node in 0..3 {
        let explained = cluster.cli(node, &["explain", "8082"])?;
        let by_docker = |line: &&str| line.contains("*:8082/tcp") && line.contains("docker");
        let nodes = explained.lines().filter(by_docker).filter_map(|line| line.split("  ").next());
        ensure!(nodes.flat_map(|cell| cell.split(", ")).count() == 3, "{explained}");
    }
    Ok(())
}
