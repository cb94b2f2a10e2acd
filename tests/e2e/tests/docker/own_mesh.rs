//! A node with Swarm's own routing mesh, for which Docker translates the address of packets to the published ports. The
//! mesh needs IPVS, which this kernel may not have. So the test adds Docker's rule, and it leads to a program of the test.

use std::{
    io::{Write, read_to_string},
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, PATIENCE, Plane,
    answers::whoami_server,
    entrances::{balancer_address, try_balancer},
    links, on_both_planes,
    stream::connect,
};
use portolan_testbed::{Engine, Protocol, Signal, binary, http_get, wait_until};
use serde_json::Value;

use crate::{answered, start};

on_both_planes! {
    the_fast_path_goes_before_swarms_own_mesh_and_before_nobody_else,
}

fn the_fast_path_goes_before_swarms_own_mesh_and_before_nobody_else(plane: Plane) -> Result<()> {
    let mut cluster = start("mesh", 1, Machines::Swarm, plane)?;
    let _mesh = cluster.imitate_mesh(0, 8080)?;
    let mut command = cluster.node(0).command(binary()?);
    command.args(["whoami", "--http", "8081", "--name", "nginx"]);
    let _other = cluster.node(0).spawn(&mut command)?.listening(8081)?;
    cluster.docker(0, "service create -d --name web -p 8080:80 -p 8081:80 -p 8082:80 web:blue")?;
    cluster.wait_healthy(0, "web", 1)?;
    answered::by_node(&cluster, 0, 8082, Protocol::Tcp, 1)?;

    let (fast, other) = match plane {
        Plane::Ebpf => ("ebpf", "relay"),
        Plane::Relay => ("docker", "relay"),
    };
    wait_until(PATIENCE, "it is said who has which port", || {
        let (dockers, others) = (port(&cluster, 8080)?, port(&cluster, 8081)?);
        ensure!(dockers["plane"] == fast && dockers["problem"].is_null(), "{dockers}");
        let said = dockers["plane_reason"].as_str().unwrap_or_default();
        ensure!(said.contains("Swarm's own mesh"), "{dockers}");
        let problem = others["problem"].as_str().unwrap_or_default();
        ensure!(others["plane"] == other && problem.contains("another process"), "{others}");
        Ok(Some(()))
    })?;
    let answers = |number| cluster.ask(cluster.node(0).at(number), Protocol::Tcp);
    ensure!(answers(8081)?.contains("nginx"), "the port was taken from its holder");
    let by_docker = answers(8080)?.contains("mesh");
    ensure!(by_docker == (plane == Plane::Relay), "by docker: {by_docker}");
    docker_opens_a_port_whenever_it_likes(&mut cluster, plane)?;
    if plane == Plane::Relay {
        return Ok(());
    }
    // `docker stack rm` ends the agent in this way.
    cluster.agent(0)?.signal(Signal::QUIT)?;
    let at = cluster.node(0).at(8080);
    wait_until(Duration::from_secs(40), "Swarm's mesh has the port again", || {
        Ok(http_get(&cluster.client, &at.to_string())?
            .body
            .contains("hostname: mesh")
            .then_some(()))
    })?;
    let mut stream = connect(&cluster.client, at)?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    ensure!(
        read_to_string(stream)?.contains("hostname: mesh"),
        "the next agent took a connection of Swarm's mesh"
    );
    Ok(())
}

#[test]
fn restrictions_hold_at_the_address_of_swarms_balancer() -> Result<()> {
    let mut cluster = start("balancer", 1, Machines::Swarm, Plane::Ebpf)?;
    let create = "service create -d --name web -p 8080:80 -p 8080:80/udp";
    if Engine::has_balancer() {
        cluster.docker(0, &format!("{create} web:blue"))?;
        cluster.wait_served("web", 1)?;
        let address = balancer_address(&cluster)?;
        return try_balancer(&mut cluster, address);
    }

    let _taken = cluster.keep_mesh_closed(0, 8081)?;
    cluster.docker(0, &format!("{create} -p 8081:80 web:blue"))?;
    cluster.wait_healthy(0, "web", 1)?;

    // A namespace on Docker's bridge stands in for the balancer, with the rules that Docker has for one.
    let gateway = "network inspect -f '{{(index .IPAM.Config 0).Gateway}}' docker_gwbridge";
    let gateway: Ipv4Addr = cluster.docker(0, gateway)?.trim().parse()?;
    let address = Ipv4Addr::from_bits(gateway.to_bits() + 200);
    let balancer = cluster.lab.task("balancer")?;
    let node = cluster.node(0);
    links::wire((node, "balancer"), (&balancer, "eth1"))?;
    links::run(
        &balancer,
        &[
            &format!("ip address add {address}/24 dev eth1"),
            &format!("ip route add default via {gateway}"),
        ],
    )?;
    let _server = whoami_server(&balancer, "mesh", 8080)?;
    // Docker may have created the chain.
    node.output("iptables -t nat -N DOCKER-INGRESS".split(' '))?;
    let translation = format!("--dport 8080 -j DNAT --to-destination {address}:8080");
    links::run(
        node,
        &[
            "ip link set balancer master docker_gwbridge",
            &format!("iptables -I FORWARD -d {address} -j ACCEPT"),
            &format!("iptables -I FORWARD -s {address} -j ACCEPT"),
            &format!("iptables -t nat -I DOCKER-INGRESS -p tcp {translation}"),
            &format!("iptables -t nat -I DOCKER-INGRESS -p udp {translation}"),
            "iptables -t nat -I PREROUTING -m addrtype --dst-type LOCAL -j DOCKER-INGRESS",
        ],
    )?;

    try_balancer(&mut cluster, address)
}

/// Docker 29.8 opens a port of its mesh as it does for a container on the gateway's bridge. So a green one stands for the mesh.
fn docker_opens_a_port_whenever_it_likes(cluster: &mut Cluster, plane: Plane) -> Result<()> {
    // With the nftables back end, Docker 29.10's mesh refuses connections if the published and target ports match.
    cluster.docker(0, "service create -d --name late -e PORT=81 -p 80:81 -p 80:81/udp web:blue")?;
    cluster.wait_served("late", 1)?;
    let (v4, v6) = (cluster.node(0).at(80), cluster.node(0).at_v6(80));
    let shows = |cluster: &Cluster, at: SocketAddr, colour: &str| {
        wait_until(PATIENCE, format!("{at} is {colour}"), || {
            let page = cluster.client.run(["curl", "-sSm2", &format!("http://{at}/page")])?.stdout;
            Ok(page.contains(colour).then_some(()))
        })
    };
    shows(cluster, v6, "blue")?;
    cluster.ask(v6, Protocol::Udp)?;
    let from_container = format!("run --rm web:green wget -qO- http://{v4}/page");
    ensure!(cluster.docker(0, &from_container)?.contains("blue"));

    // Without a balancer, that mesh is a dead end, so a running agent must keep clients away from it.
    let has_balancer = Engine::has_balancer();
    let is_open =
        cluster.node(0).run("ss -Hltnp sport 80".split(' '))?.stdout.contains("docker-proxy");
    if !is_open {
        cluster.docker(0, "run -d --network docker_gwbridge -p 80:80 -p 80:80/udp web:green")?;
    }
    let is_taken_over = |cluster: &Cluster| {
        wait_until(PATIENCE, "the agent knows that Docker serves the port", || {
            let row = port(cluster, 80)?;
            ensure!(
                row["problem"].is_null() && row["active"] == 1 && row["ipv6"] == "relay",
                "{row}"
            );
            let names_mesh = row["plane_reason"].to_string().contains("Swarm's own mesh");
            let rules = cluster.node(0).run(["nft", "list", "ruleset", "ip"])?.stdout;
            let is_bypassed = rules.contains("chain untranslated_prerouting");
            Ok((names_mesh == has_balancer && is_bypassed != has_balancer).then_some(()))
        })?;
        let colour =
            if plane == Plane::Relay && has_balancer && !is_open { "green" } else { "blue" };
        shows(cluster, v4, colour)?;
        for own in [v4, ([127, 0, 0, 1], 80).into()].into_iter().filter(|_| !has_balancer) {
            ensure!(
                http_get(cluster.node(0), &format!("{own}/page"))?.body.contains("blue"),
                "{own}"
            );
        }
        shows(cluster, v6, "blue")
    };
    is_taken_over(cluster)?;
    // A reload of the firewall removes the rules.
    cluster.node(0).run("nft delete table ip6 portolan_swarm".split(' '))?;
    shows(cluster, v6, "blue")?;
    cluster.stop_agent(0, Duration::from_secs(20))?;
    if !is_open {
        shows(cluster, v4, "green")?;
    }
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    is_taken_over(cluster)
}

/// Returns the row of a port in `portolan status`.
fn port(cluster: &Cluster, number: u16) -> Result<Value> {
    let status = cluster.json(0, &["status"])?;
    let rows = status["ports"].as_array().context("no ports")?;
    let row = rows.iter().find(|row| row["frontend"] == format!("*:{number}/tcp"));
    row.cloned().with_context(|| format!("no {number}: {rows:?}"))
}
