//! A task reaches only its networks, and cannot send from others' addresses.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, Plane, Task, answers::whoami_server, on_both_planes};
use portolan_testbed::{Namespace, http_get, udp_ask, wait_until};
use serde_json::Value;

const STACK: &str = "
services:
  web:
    networks: [app]
    ports: ['8080:80', '8080:80/udp']
    deploy: {endpoint_mode: vip}
  other:
    networks: [closed]
networks:
  app: {}
  closed: {internal: true}
";
/// The port of a server on a node that listens on all addresses, and that tasks must not reach.
const KEPT: u16 = 9000;
const SOON: Duration = Duration::from_millis(500);

on_both_planes! {
    a_task_reaches_its_networks_and_nothing_that_a_node_keeps,
    a_task_cannot_send_from_a_clients_address,
    an_answer_arrives_however_long_the_flow_was_silent,
}

/// Returns whether a port answers over TCP, and over UDP.
fn answers(from: &Namespace, to: SocketAddr) -> (bool, bool) {
    let tcp = http_get(from, &to.to_string()).is_ok();
    (tcp, udp_ask(from, to, b"who?", SOON).is_ok())
}

/// Returns the gateway through which a task reaches an address.
fn gateway_to(task: &Namespace, to: Ipv4Addr) -> Result<Ipv4Addr> {
    let route = task.run(["ip", "route", "get", &to.to_string()])?.stdout;
    let mut words = route.split_whitespace().skip_while(|word| *word != "via");
    Ok(words.nth(1).context("no gateway")?.parse()?)
}

/// Returns the nodes' gateways on all networks.
fn gateways(cluster: &Cluster) -> Result<Vec<Ipv4Addr>> {
    let rows = cluster.json(0, &["networks"])?;
    let rows = rows.as_array().into_iter().flatten();
    let slices = rows.flat_map(|row| row["slices"].as_array().into_iter().flatten());
    let gateway = |slice: &Value| {
        let (ip, _) = slice[1][0].as_str()?.split_once('/')?;
        ip.parse().ok()
    };
    slices.map(|slice| gateway(slice).with_context(|| slice.to_string())).collect()
}

fn a_task_reaches_its_networks_and_nothing_that_a_node_keeps(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::with_stack("kept", Options::nodes(2).plane(plane), STACK)?;
    let task = cluster.whoami("web1", 0, "web")?;
    let far = cluster.whoami("web2", 1, "web")?;
    let other = cluster.whoami("other1", 1, "other")?;
    cluster.wait_served("web", 2)?;
    cluster.wait_healthy_everywhere("other", 1)?;
    let _kept = [
        whoami_server(cluster.node(0), "kept", KEPT)?,
        whoami_server(cluster.node(1), "kept", KEPT)?,
    ];
    ensure!(answers(&cluster.client, cluster.node(1).at(KEPT)) == (true, true));

    let gateways = gateways(&cluster)?;
    ensure!(gateways.len() >= 5, "{gateways:?}");
    let vip = cluster.node(0).run(["dig", "+short", "@169.254.77.53", "web.app"])?;
    let vip: Ipv4Addr = vip.stdout.trim().parse()?;
    let cards = [cluster.node(0).ipv4(), cluster.node(1).ipv4()];
    let node_address = Ipv4Addr::new(169, 254, 77, 53);
    let own = gateways.iter().copied().chain(cards).chain([vip, node_address]);
    for to in own {
        let reached = answers(&task.netns, (to, KEPT).into());
        ensure!(reached == (false, false), "{to}:{KEPT}: {reached:?}");
    }
    for (to, port) in [
        // Published ports are for clients outside.
        (cards[0], 8080),
        (gateways[0], 8080),
        (other.address("closed")?.parse()?, 80),
    ] {
        let reached = answers(&task.netns, (to, port).into());
        ensure!(reached == (false, false), "{to}:{port}: {reached:?}");
    }

    // The task reaches its networks, with names and pings.
    for to in [vip, far.address("app")?.parse()?, far.address("ingress")?.parse()?] {
        ensure!(answers(&task.netns, (to, 80).into()) == (true, true), "{to}");
    }
    let gateway = gateway_to(&task.netns, vip)?.to_string();
    task.netns.run(["ping", "-c1", "-W2", &gateway])?;
    for transport in ["+notcp", "+tcp"] {
        let server = format!("@{gateway}");
        let found = task.netns.run(["dig", "+short", transport, &server, "web"])?;
        ensure!(found.stdout.trim() == vip.to_string(), "{}", found.stdout);
    }
    // The node's own processes reach the mesh too.
    for to in [IpAddr::from(Ipv4Addr::LOCALHOST), vip.into(), far.address("app")?.parse()?] {
        let port = if to.is_loopback() { 8080 } else { 80 };
        ensure!(answers(cluster.node(0), (to, port).into()) == (true, true), "{to}");
    }
    let dropped = || cluster.metric(0, "portolan_overlay_dropped_packets_total", &["misdirected"]);
    wait_until(Duration::from_secs(10), "the packets are counted", || {
        Ok((dropped()? > 0.0).then_some(()))
    })
}

/// A flow from a client through the first node to the only task of `web`, which is on the other
/// node.
struct Flow {
    client: UdpSocket,
    server: UdpSocket,
    /// The client's address as the task sees it.
    seen: SocketAddr,
    _task: Task,
}

impl Flow {
    fn begin(cluster: &Cluster) -> Result<Self> {
        let netns = cluster.lab.task("web1")?;
        let server = netns.enter(|| Ok(UdpSocket::bind("0.0.0.0:80")?))?;
        let task = cluster.add_task(netns, 1, "web")?;
        cluster.wait_served("web", 1)?;
        let client = cluster.client.enter(|| {
            let socket = UdpSocket::bind((cluster.client.ipv4(), 0))?;
            socket.connect(cluster.node(0).at(8080))?;
            Ok(socket)
        })?;
        for socket in [&client, &server] {
            socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        }
        client.send(b"ask")?;
        let (_, seen) = server.recv_from(&mut [0; 16])?;
        server.send_to(b"answer", seen)?;
        client.recv(&mut [0; 16])?;
        Ok(Self { client, server, seen, _task: task })
    }
}

fn a_task_cannot_send_from_a_clients_address(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::with_stack("forger", Options::nodes(2).plane(plane), STACK)?;
    let forger = cluster.task("other1", 0, "other")?;
    let flow = Flow::begin(&cluster)?;
    let routes = forger.netns.run(["ip", "-4", "route"])?.stdout;
    let mut words = routes.split_whitespace().skip_while(|word| *word != "via");
    let gateway = words.nth(1).context("no gateway")?;
    let client = flow.client.local_addr()?;
    for line in [
        format!("route replace default via {gateway} dev pt0"),
        format!("address add {}/32 dev lo", client.ip()),
    ] {
        forger.netns.run(["ip"].into_iter().chain(line.split(' ')))?;
    }
    let to = cluster.node(0).at(8080);
    forger.netns.enter(|| Ok(UdpSocket::bind(client)?.send_to(b"forged", to)?))?;
    ensure!(flow.server.recv(&mut [0; 16]).is_err(), "it arrived");
    flow.client.send(b"own")?;
    ensure!(flow.server.recv(&mut [0; 16])? == 3);
    Ok(())
}

fn an_answer_arrives_however_long_the_flow_was_silent(plane: Plane) -> Result<()> {
    let cluster = Cluster::with_stack("silent", Options::nodes(2).plane(plane), STACK)?;
    let flow = Flow::begin(&cluster)?;
    // The packet filter forgets the flow after a minute.
    let forget = "nft flush set inet portolan_overlay asked";
    cluster.node(0).run(forget.split(' '))?;
    flow.server.send_to(b"later", flow.seen)?;
    ensure!(flow.client.recv(&mut [0; 16])? == 5);
    Ok(())
}
