//! The ways to publish a port, and the networks that restrict their containers. No answer needs IPVS, so the engine
//! under test is always the reference.
//!
//! The matrix makes its calls among these containers. This module adds the addresses that each end of a call sees.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Result, ensure};
use socket2::SockRef;

use crate::{
    answers::{self, Answer, Answers, Difference, Selection, WORKS},
    container::Container,
    inside,
    matrix::OwnRoutes,
    settings::stretched,
    workload::{Exposure, Kind, Network, PUBLIC_PORT, Workload},
    world::{World, wait_for_peer},
};

/// A bridge whose containers cannot call each other.
const NO_ICC: Network = Network::bridge(
    "no-icc",
    "--subnet 172.30.1.0/24 -o com.docker.network.bridge.enable_icc=false",
);
const DUAL_STACK: Network =
    Network::bridge("dual-stack", "--subnet 172.30.2.0/24 --ipv6 --subnet fd30:2::/64");
const INTERNAL_BRIDGE: Network =
    Network::bridge("internal-bridge", "--subnet 172.30.3.0/24 --internal");
const INTERNAL_OVERLAY: Network = Network::overlay("internal-overlay", "--internal");

/// The node of the containers that publish a port, and its address on the LAN.
const NODE: usize = 1;
const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 12);
/// A service without a virtual address needs no IPVS.
const NO_VIP: &str = "--endpoint-mode dnsrr";
const OWN_ROUTES: &str = "--cap-add NET_ADMIN";

const KEEPS_CLIENT: &str = "it sees the address of a client";
const EGRESS: &str = "the source that another machine sees";
/// How long that machine waits for further datagrams.
const QUIET_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) fn workloads() -> Vec<Workload> {
    let container = |name| Workload::probe(name, Kind::Container(NODE));
    let task = |name, node| Workload::probe(name, Kind::Task(node)).options(NO_VIP);
    vec![
        container("loopback-web")
            .publish(8201, PUBLIC_PORT)
            .exposed(Exposure::At(Ipv4Addr::LOCALHOST.into())),
        container("lan-web").publish(8202, PUBLIC_PORT).exposed(Exposure::At(NODE_ADDRESS.into())),
        container("no-icc-web").attached(NO_ICC).publish(8203, PUBLIC_PORT),
        container("no-icc-job").attached(NO_ICC),
        container("dual-stack-web").attached(DUAL_STACK).publish(8204, PUBLIC_PORT),
        container("internal-job").attached(INTERNAL_BRIDGE).options(OWN_ROUTES),
        task("host-mode-task", NODE)
            .on("host-mode")
            .publish(8205, PUBLIC_PORT)
            .exposed(Exposure::HostMode),
        task("internal-task", NODE).attached(INTERNAL_OVERLAY).options(OWN_ROUTES),
        task("internal-peer", 0).attached(INTERNAL_OVERLAY),
    ]
}

/// Observes each container from inside, the address that it sees of a client, and the one that it shows as a client.
pub(crate) fn observe_addresses(world: &World, is_selected: Selection) -> Result<Answers> {
    let workloads = workloads();
    let containers = world.containers_of(&workloads)?;
    let mut answers = egress(world, &workloads, &containers)?;
    for (workload, container) in workloads.iter().zip(&containers) {
        answers.append(&mut inside::look_around(world, container, is_selected)?);
        answers.append(&mut clients(world, workload)?);
    }

    answers.retain(|question, _| is_selected(question));
    Ok(answers)
}

/// A container has to see its clients wherever it does with Docker. All other answers have to stay the same.
pub(crate) fn judge_addresses(docker: &Answers, portolan: &Answers) -> Result<Vec<Difference>> {
    let (clients, others) =
        portolan.clone().into_iter().partition(|(question, _)| question.contains(KEEPS_CLIENT));

    let mut differences = answers::failures(docker, &clients)?;
    differences.extend(inside::judge(docker, &others)?);
    Ok(differences)
}

/// Calls a workload's port from another machine, over each IP version in which the port is published.
fn clients(world: &World, workload: &Workload) -> Result<Answers> {
    let mut answers = Answers::new();
    let Some(&(port, _)) = workload.ports.first() else { return Ok(answers) };
    let (node, client) = (world.cluster.node(NODE), &world.cluster.client);

    for (version, server, own) in [
        ("IPv4", node.at(port), IpAddr::from(client.ipv4())),
        ("IPv6", node.at_v6(port), IpAddr::from(client.ipv6())),
    ] {
        if matches!(workload.exposure, Exposure::At(address) if address != server.ip()) {
            continue;
        }
        let peer = wait_for_peer(&world.client(), server)?;
        let value = if peer == own { WORKS } else { world.networks.name(peer) };
        let question = format!("{}: {KEEPS_CLIENT} over {version}", workload.name);
        answers.insert(question, Answer::new(value));
    }
    Ok(answers)
}

/// Lets each container send its name to another machine, and returns the network of each datagram's source.
fn egress(world: &World, workloads: &[Workload], containers: &[Container]) -> Result<Answers> {
    let address = world.cluster.client.at(0);
    let receiver = world.client().enter(|| Ok(UdpSocket::bind(address)?))?;
    receiver.set_read_timeout(Some(stretched(QUIET_TIMEOUT)))?;

    let mut answers = Answers::new();
    for (workload, container) in workloads.iter().zip(containers) {
        send_name(workload, container, receiver.local_addr()?)?;
        answers.insert(format!("{}: {EGRESS}", workload.name), Answer::new("none"));
    }

    let mut buffer = [0; 64];
    let mut arrivals = 0;
    // The timeout is the only error of an unconnected socket.
    while let Ok((length, source)) = receiver.recv_from(&mut buffer) {
        let name = String::from_utf8_lossy(buffer.get(..length).unwrap_or_default());
        answers.insert(format!("{name}: {EGRESS}"), Answer::new(world.networks.name(source.ip())));
        arrivals += 1;
    }
    ensure!(arrivals > 0, "the control failed: no container reaches another machine");
    Ok(answers)
}

/// Sends a datagram by the default route, and by each route that the container can give itself.
fn send_name(workload: &Workload, container: &Container, to: SocketAddr) -> Result<()> {
    let netns = container.netns();
    let routes = workload.sets_routes().then(|| OwnRoutes::add(&netns)).transpose()?;
    let marks: Vec<u32> = routes.iter().flat_map(|routes| routes.marks(to.ip())).collect();

    netns.enter(|| {
        for mark in [0].into_iter().chain(marks) {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            SockRef::from(&socket).set_mark(mark)?;
            // Without a route, nothing arrives, and that is the answer.
            socket.send_to(workload.name.as_bytes(), to).ok();
        }
        Ok(())
    })?;
    routes.map_or(Ok(()), OwnRoutes::remove)
}
