//! An agent does not take over addresses that are in use. A node still answers everything that it answered before it
//! had an agent.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    answers::{check_client_address, each},
    on_both_planes,
    stream::{PacedStream, connect, echo, echo_server},
};
use portolan_testbed::{Load, LoadOptions, Namespace, Node, Protocol, http_get, wait_until};

const STACK: &str = "
services:
  web:
    ports: ['8080:80', '9000:90']
    x-portolan: {ipv6: true}
";

on_both_planes! {
    a_client_within_the_ingress_range_keeps_its_connections,
    a_published_port_answers_while_its_network_moves,
    nodes_within_the_ingress_range_work,
}

/// An office behind a router. The nodes reach it only through their default route.
struct Office {
    router: Node,
    desk: Namespace,
}

impl Office {
    const DESK: &str = "10.210.5.9";

    fn open(cluster: &Cluster) -> Result<Self> {
        let (router, desk) = (cluster.lab.client("c2")?, cluster.lab.task("desk")?);
        link(&router, "10.210.5.1/24", &desk, "10.210.5.9/24")?;
        run(&desk, "ip route add default via 10.210.5.1")?;
        router.set_sysctl("net.ipv4.ip_forward", "1")?;
        for node in 0..cluster.len() {
            let way = format!("ip route add default via {}", router.ipv4());
            run(cluster.node(node), &way)?;
        }
        Ok(Self { router, desk })
    }
}

/// Connects two namespaces with a veth pair that has these addresses.
fn link(a: &Namespace, a_address: &str, b: &Namespace, b_address: &str) -> Result<()> {
    let pair = format!("ip link add to-b type veth peer name to-a netns {}", b.name());
    run(a, &pair)?;
    for (at, name, address) in [(a, "to-b", a_address), (b, "to-a", b_address)] {
        run(at, &format!("ip address add {address} dev {name}"))?;
        run(at, &format!("ip link set {name} up"))?;
    }
    Ok(())
}

fn run(at: &Namespace, line: &str) -> Result<()> {
    at.run(line.split(' ')).map(drop)
}

fn a_client_within_the_ingress_range_keeps_its_connections(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::prepare("inuse", Options::nodes(2).plane(plane))?;
    let office = Office::open(&cluster)?;
    let desk: SocketAddr = format!("{}:7000", Office::DESK).parse()?;
    let _shell = echo_server(cluster.node(0), 22)?;
    let _printer = echo_server(&office.desk, 7000)?;
    // A container of other software, whose packets the node forwards.
    let container = cluster.lab.task("box")?;
    link(cluster.node(0), "172.17.0.1/16", &container, "172.17.0.2/16")?;
    run(&container, "ip route add default via 172.17.0.1")?;
    cluster.node(0).set_sysctl("net.ipv4.ip_forward", "1")?;
    let way = format!("ip route add 172.17.0.0/16 via {}", cluster.node(0).ipv4());
    run(&office.router, &way)?;

    let held = [
        PacedStream::start(&office.desk, cluster.node(0).at(22))?,
        PacedStream::start(cluster.node(0), desk)?,
        PacedStream::start(&container, desk)?,
    ];
    for node in 0..cluster.len() {
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    let _task = cluster.whoami("web1", 1, "web")?;
    cluster.wait_served("web", 1)?;
    // Every container with published ports is attached to the network `ingress`. Attach this one too.
    let netns = container.path().display().to_string();
    cluster.cli(0, &["attach", "ingress", "--netns", &netns])?;

    for stream in &held {
        stream.goes_on(20)?;
    }
    for (from, to) in
        [(&office.desk, cluster.node(0).at(22)), (&**cluster.node(0), desk), (&container, desk)]
    {
        echo(&mut connect(from, to)?, b"once more")?;
    }
    for node in 0..cluster.len() {
        cluster.ask_from(&office.desk, cluster.node(node).at(8080), Protocol::Tcp)?;
    }
    for stream in held {
        stream.stop()?;
    }
    Ok(())
}

/// Returns a network's subnet on a node, and the addresses of tasks on it.
fn network(cluster: &Cluster, node: usize, name: &str) -> Result<(String, Vec<IpAddr>)> {
    let rows = cluster.json(node, &["networks"])?;
    let mut rows = rows.as_array().into_iter().flatten();
    let row = rows.find(|row| row["name"] == name).context("no such network")?;
    let tasks = cluster.json(node, &["tasks"])?;
    let tasks = tasks.as_array().into_iter().flatten();
    let endpoints = tasks.flat_map(|task| task["endpoints"].as_array().into_iter().flatten());
    let on = endpoints.filter(|endpoint| endpoint[0] == name);
    let addresses = on.map(|endpoint| Ok(endpoint[1].as_str().context("no address")?.parse()?));
    let subnet = row["subnet"].as_str().context("no subnet")?.to_owned();
    Ok((subnet, addresses.collect::<Result<_>>()?))
}

fn a_published_port_answers_while_its_network_moves(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::with_stack("move", Options::nodes(3).plane(plane), STACK)?;
    let tasks = [cluster.whoami("a1", 0, "web")?, cluster.whoami("a2", 1, "web")?];
    let _echo = [echo_server(&tasks[0].netns, 90)?, echo_server(&tasks[1].netns, 90)?];
    cluster.wait_served("web", 2)?;
    // Use a plain load, because the relay may answer for a moment even if the node has the fast path.
    let target = cluster.node(2).at(8080).to_string();
    let load = Load::start(&cluster.client, &target, LoadOptions::workers(2))?;
    let answered = |more: usize| {
        let enough = load.answers() + more;
        wait_until(PATIENCE, format!("{more} answers more"), || {
            Ok((load.answers() >= enough).then_some(()))
        })
    };
    answered(100)?;
    let held = PacedStream::start(&cluster.client, cluster.node(2).at(9000))?;
    held.goes_on(10)?;
    cluster.cli(1, &["network", "move", "ingress", "10.96.0.0/16"])?;
    // The task has another address now, so its connections are reset.
    let broken = format!("{:#}", held.broken_within(PATIENCE)?);
    ensure!(broken.contains("reset by peer"), "{broken}");
    for node in 0..3 {
        wait_until(PATIENCE, "the tasks have moved", || {
            let (subnet, addresses) = network(&cluster, node, "ingress")?;
            let moved = addresses.iter().all(|ip| ip.to_string().starts_with("10.96."));
            Ok((subnet == "10.96.0.0/16" && addresses.len() == 2 && moved).then_some(()))
        })?;
    }
    cluster.wait_served("web", 2)?;
    answered(200)?;
    let report = load.stop()?;
    let failed = || report.failures.iter().map(|failure| failure.at);
    let last = failed().max().unwrap_or_default();
    let interrupted = last.saturating_sub(failed().min().unwrap_or_default());
    let short = Duration::from_secs(2);
    ensure!(interrupted < short && report.slowest < 2 * short, "{report}");
    // The tasks' IPv6 addresses have changed with the network.
    for node in 0..3 {
        cluster.ask(cluster.node(node).at(8080), Protocol::Tcp)?;
        let to = cluster.node(node).at_v6(8080).to_string();
        wait_until(PATIENCE, format!("{to} is answered"), || {
            let answer = http_get(&cluster.client, &to)?;
            if plane == Plane::Ebpf {
                check_client_address(answer.client, &answer.body)
                    .map_err(|error| anyhow!(error))?;
            }
            Ok((answer.status == 200).then_some(()))
        })?;
    }
    Ok(())
}

/// Runs the command that a message quotes, exactly as it is written.
fn type_quoted(cluster: &Cluster, node: usize, text: &str) -> Result<String> {
    let command = text.split('`').nth(1).context("no command")?;
    let words: Vec<&str> = command.split(' ').collect();
    ensure!(words[0] == "portolan", "{command}");
    cluster.cli(node, &words[1..])
}

#[test]
fn a_later_route_into_the_ingress_range_is_reported_with_a_remedy() -> Result<()> {
    let (cluster, _task) = Cluster::with_web("clash", Options::nodes(2), STACK, [0])?;
    for (name, route) in [("ingress", "10.208.0.0/12"), ("default", "10.224.0.0/12")] {
        cluster.wait_no_problem(0)?;
        let way = format!("ip route add {route} via {}", cluster.client.ipv4());
        run(cluster.node(1), &way)?;
        let named = cluster.wait_problem(0, &format!("network {name}"))?;
        ensure!(named.contains("node n2") && named.contains(route), "{named}");
        type_quoted(&cluster, 0, &named)?;
        for node in 0..2 {
            cluster.wait_no_problem(node)?;
            cluster.answered_by(cluster.node(node).at(8080), Protocol::Tcp, "a1")?;
        }
    }
    Ok(())
}

#[test]
fn the_first_nodes_choice_holds_for_all() -> Result<()> {
    let mut cluster = Cluster::prepare("choice", Options::nodes(3))?;
    // A route to a company's network, as behind a VPN.
    let way = format!("ip route add 10.0.0.0/8 via {}", cluster.client.ipv4());
    run(cluster.node(0), &way)?;
    cluster.start_agent(0)?;
    cluster.wait_node_ready(0)?;
    let (chosen, _) = network(&cluster, 0, "ingress")?;
    ensure!(!chosen.starts_with("10."), "{chosen}");
    cluster.start_agent(1)?;
    cluster.start_agent_with(2, &["--ingress-subnet", "192.168.0.0/17"])?;
    cluster.wait_ready()?;
    // An agent that does not hear from the others in time chooses a subnet itself, and drops it when it hears their
    // choice.
    wait_for_ingress(&cluster, &chosen)?;
    cluster.wait_no_problem(1)?;
    let named = cluster.wait_problem(2, "ingress_subnet is 192.168.0.0/17")?;
    type_quoted(&cluster, 2, &named)?;
    cluster.wait_no_problem(2)?;
    // A stack file can also set the subnet.
    let file = "networks: {ingress: {ipam: {config: [{subnet: 192.168.128.0/18}]}}}\n";
    cluster.apply(1, file)?;
    wait_for_ingress(&cluster, "192.168.128.0/18")
}

/// Waits until all nodes use a subnet for the ingress network.
fn wait_for_ingress(cluster: &Cluster, subnet: &str) -> Result<()> {
    for node in 0..cluster.len() {
        wait_until(PATIENCE, "the ingress network's subnet", || {
            Ok((network(cluster, node, "ingress")?.0 == subnet).then_some(()))
        })?;
    }
    Ok(())
}

fn nodes_within_the_ingress_range_work(plane: Plane) -> Result<()> {
    // The nodes and the client are all in 10.77.0.0/24.
    let options = Options::nodes(2).plane(plane);
    let options = options.args(&["--ingress-subnet", "10.77.0.0/16"]);
    let mut cluster = Cluster::start("within", options)?;
    let _shell = echo_server(cluster.node(0), 22)?;
    cluster.apply(0, STACK)?;
    let _tasks = [cluster.whoami("a1", 0, "web")?, cluster.whoami("a2", 1, "web")?];
    cluster.wait_served("web", 2)?;
    for node in 0..2 {
        let at = cluster.node(node).at(8080);
        let answers = cluster.answers(at, Protocol::Tcp, 4)?;
        ensure!(answers == each(&["a1", "a2"], 2), "{answers:?}");
    }
    for from in [&*cluster.client, &**cluster.node(1)] {
        echo(&mut connect(from, cluster.node(0).at(22))?, b"hello")?;
    }
    Ok(())
}
