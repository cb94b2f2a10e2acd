//! Silence is not removal: agents and nodes that do not answer for a while.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

use std::{
    io::{ErrorKind, Read},
    net::{SocketAddr, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, HTTP_PORT, Options, PATIENCE, Plane, Task,
    answers::each,
    answers::whoami_server,
    on_both_planes,
    stream::{connect, echo, echo_server, listen},
};
use portolan_testbed::{Process, Protocol, Signal, http_get, wait_until};
use serde_json::Value;

const STACK: &str = "services:\n  web:\n    ports: ['8080:80', '8080:80/udp', '9000:90']\n";

on_both_planes! {
    the_fate_of_an_agent_does_not_touch_its_tasks,
    connections_outlive_a_short_cut,
    connections_to_a_dead_node_are_reset_after_the_time_of_their_service,
    a_restarted_agent_remembers_a_node_that_it_cannot_hear,
    connections_to_a_node_that_has_rebooted_are_reset_when_it_is_back,
}

/// Starts a cluster whose only task runs on n2, and answers on port 9000 with an echo.
fn start(prefix: &str, nodes: usize, plane: Plane) -> Result<(Process, Task, Cluster)> {
    let mut cluster = Cluster::start(prefix, Options::nodes(nodes).plane(plane))?;
    cluster.apply(1, STACK)?;
    let task = cluster.whoami("a2", 1, "web")?;
    let echo = echo_server(&task.netns, 90)?;
    cluster.wait_served("web", 1)?;
    Ok((echo, task, cluster))
}

fn open(from: &portolan_testbed::Namespace, to: SocketAddr) -> Result<TcpStream> {
    let mut stream = connect(from, to)?;
    echo(&mut stream, b"open")?;
    Ok(stream)
}

fn wait_membership(cluster: &Cluster, node: usize, of: usize, state: &str) -> Result<()> {
    cluster.wait_for(node, state, &["nodes"], |rows| rows[of]["membership"] == state).map(drop)
}

/// Drops the packets to and from a port of a node, at the switch.
fn block(cluster: &Cluster, node: usize, port: u16) -> Result<()> {
    let label = cluster.node(node).label();
    let rules = ["iifname", "oifname"]
        .map(|way| format!("{way} {label} meta l4proto {{ tcp, udp }} th dport {port} drop;"));
    let table = format!(
        "table bridge block {{ chain block {{ type filter hook forward priority 0; {} }}; }}",
        rules.concat()
    );
    cluster.lab.switch().run(["nft", &table]).map(drop)
}

fn unblock(cluster: &Cluster) -> Result<()> {
    cluster.lab.switch().run(["nft", "delete table bridge block"]).map(drop)
}

/// Waits for a status of `/readyz`, and returns the body.
fn wait_readiness(cluster: &Cluster, node: usize, status: u16) -> Result<String> {
    wait_until(Duration::from_secs(20), format!("/readyz of n{} says {status}", node + 1), || {
        let response = http_get(cluster.node(node), &format!("127.0.0.1:{HTTP_PORT}/readyz"))?;
        ensure!(response.status == status, "{}", response.body);
        Ok(Some(response.body))
    })
}

fn the_fate_of_an_agent_does_not_touch_its_tasks(plane: Plane) -> Result<()> {
    let (_echo, _task, mut cluster) = start("fate", 3, plane)?;
    let mut stream = open(&cluster.client, cluster.node(0).at(9000))?;
    let mut is_served = |cluster: &Cluster, when: &str| {
        wait_membership(cluster, 0, 1, "down")?;
        echo(&mut stream, b"more").with_context(|| when.to_owned())?;
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let seen = cluster.answers(cluster.node(0).at(8080), protocol, 3);
            ensure!(seen.with_context(|| when.to_owned())? == each(&["a2"], 3));
        }
        wait_readiness(cluster, 0, 200).map(drop)
    };
    cluster.agent(1)?.signal(Signal::STOP)?;
    is_served(&cluster, "paused")?;
    cluster.agent(1)?.signal(Signal::CONT)?;
    cluster.wait_ready()?;

    block(&cluster, 0, 7946)?;
    is_served(&cluster, "without gossip")?;
    unblock(&cluster)?;
    cluster.wait_ready()?;

    cluster.kill_agent(1)?;
    is_served(&cluster, "killed")?;
    let status = cluster.cli(0, &["status"])?;
    ensure!(status.contains("its agent is unreachable, but its tasks still respond"), "{status}");
    cluster.start_agent(1)?;
    cluster.wait_ready()?;
    cluster.wait_served("web", 1)?;
    echo(&mut stream, b"last")
}

fn connections_outlive_a_short_cut(plane: Plane) -> Result<()> {
    let (_echo, _task, cluster) = start("short", 3, plane)?;
    let mut streams = [
        open(&cluster.client, cluster.node(0).at(9000))?,
        open(&cluster.client, cluster.node(1).at(9000))?,
        open(cluster.node(0), "127.0.0.1:9000".parse()?)?,
    ];
    for node in [1, 0] {
        cluster.lab.link_down(cluster.node(node))?;
        wait_membership(&cluster, 0, 1, "down")?;
        cluster.wait_for(0, "silence", &["tasks"], |rows| {
            rows[0]["reason"] == "its node is unreachable"
        })?;
        // The node that hears nobody is at fault. The others are as ready as anyone can be.
        wait_readiness(&cluster, 0, if node == 0 { 503 } else { 200 })?;
        cluster.lab.link_up(cluster.node(node))?;
        cluster.wait_ready()?;
        cluster.wait_served("web", 1)?;
        streams.iter_mut().try_for_each(|stream| echo(stream, b"more"))?;
    }
    Ok(())
}

fn connections_to_a_dead_node_are_reset_after_the_time_of_their_service(
    plane: Plane,
) -> Result<()> {
    let (_echo, _task, mut cluster) = start("dead", 3, plane)?;
    let stack = "services:\n  quick: {ports: ['9001:90'], networks: [inner], x-portolan: {node_timeout: 2s}}\n  user: {networks: [inner]}\nnetworks:\n  inner:\n";
    cluster.apply(0, stack)?;
    cluster.wait_healthy_everywhere("quick", 0)?;
    let (quick, user) = (cluster.task("q2", 1, "quick")?, cluster.task("u1", 0, "user")?);
    let _quick_echo = echo_server(&quick.netns, 90)?;
    cluster.wait_served("quick", 1)?;
    let services = cluster.json(0, &["services"])?;
    let mut vips = services[0]["vips"].as_array().context("no VIPs")?.iter();
    let vip =
        vips.find(|vip| vip[0] == "inner").and_then(|vip| vip[1].as_str()).context("no VIP")?;
    let (vip, direct) =
        (format!("{vip}:90").parse()?, format!("{}:90", quick.address("inner")?).parse()?);
    let streams = [
        ("a client outside", open(&cluster.client, cluster.node(0).at(9001))?),
        ("a process at the port", open(cluster.node(0), "127.0.0.1:9001".parse()?)?),
        ("a process at the VIP", open(cluster.node(0), vip)?),
        ("a task at the VIP", open(&user.netns, vip)?),
        ("a task at the task's address", open(&user.netns, direct)?),
    ];
    let mut patient = open(&cluster.client, cluster.node(0).at(9000))?;

    cluster.lab.cut(cluster.node(1))?;
    for (client, mut stream) in streams {
        stream.set_read_timeout(Some(Duration::from_secs(15)))?;
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        ensure!(
            matches!(read, Err(ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted)),
            "{client}: {read:?}"
        );
    }
    cluster.lab.heal(cluster.node(1))?;
    cluster.wait_served("quick", 1)?;
    echo(&mut patient, b"more")?;
    open(&cluster.client, cluster.node(0).at(9001)).map(drop)
}

fn connections_to_a_node_that_has_rebooted_are_reset_when_it_is_back(plane: Plane) -> Result<()> {
    // An agent sees the file `boot` of its node as the id of the kernel's boot.
    let script = r#"boot=${4%/key}/boot; [ ! -e "$boot" ] || mount --bind "$boot" /proc/sys/kernel/random/boot_id; exec "$@""#;
    let under = ["unshare", "--mount", "--propagation", "slave", "sh", "-c", script, "sh"];
    let options = Options::nodes(3).plane(plane).under(under.map(str::to_owned).into());
    let mut cluster = Cluster::with_stack("reboot", options, STACK)?;
    let task = cluster.whoami("a2", 1, "web")?;
    let _echo = echo_server(&task.netns, 90)?;
    cluster.wait_served("web", 1)?;
    let mut streams = [
        open(&cluster.client, cluster.node(0).at(9000))?,
        open(cluster.node(0), "127.0.0.1:9000".parse()?)?,
    ];
    let mut restart = |boot: Option<&str>| {
        cluster.kill_agent(1)?;
        boot.map_or(Ok(()), |id| std::fs::write(cluster.file(1, "boot"), id))?;
        cluster.start_agent(1)?;
        cluster.wait_ready()?;
        cluster.wait_served("web", 1)
    };
    restart(None)?;
    streams.iter_mut().try_for_each(|stream| echo(stream, b"more"))?;
    restart(Some("another"))?;
    for mut stream in streams {
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        ensure!(
            matches!(read, Err(ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted)),
            "{read:?}"
        );
    }
    open(&cluster.client, cluster.node(0).at(9000)).map(drop)
}

fn a_restarted_agent_remembers_a_node_that_it_cannot_hear(plane: Plane) -> Result<()> {
    let (_echo, _task, mut cluster) = start("recall", 2, plane)?;
    let mut stream = open(&cluster.client, cluster.node(0).at(9000))?;
    cluster.kill_agent(1)?;
    wait_membership(&cluster, 0, 1, "down")?;
    cluster.reload(0)?;
    cluster.wait_served("web", 1)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "a2")?;
    echo(&mut stream, b"more")
}

#[test]
fn a_node_is_unready_only_if_another_one_would_serve_the_client() -> Result<()> {
    let (_echo, _task, mut cluster) = start("ready", 3, Plane::Relay)?;
    let holder = listen(cluster.node(2), 8081)?;
    cluster.apply(0, "services:\n  api:\n    ports: ['8081:80']\n")?;
    cluster.wait_for(2, "the held port", &["status"], |status| {
        status.to_string().contains("another process")
    })?;
    wait_readiness(&cluster, 2, 200).context("a service without tasks")?;
    let _api = cluster.whoami("b1", 0, "api")?;
    let reason = wait_readiness(&cluster, 2, 503)?;
    ensure!(reason.contains("service api: this node cannot serve port 8081/tcp"), "{reason}");
    drop(holder);
    wait_readiness(&cluster, 2, 200)?;

    block(&cluster, 0, 4789)?;
    let reason = wait_readiness(&cluster, 0, 503)?;
    ensure!(
        reason.contains("service web: port 8080/tcp has no task that this node can reach"),
        "{reason}"
    );
    ensure!(cluster.cli(0, &["status"])?.contains("no, service web"), "status disagrees");
    ensure!(cluster.metric(0, "portolan_node_ready", &[])? < 0.5, "the metric disagrees");
    unblock(&cluster)?;
    wait_readiness(&cluster, 0, 200).map(drop)
}

#[test]
fn the_only_task_serves_until_its_node_has_left() -> Result<()> {
    let (_echo, _task, mut cluster) = start("leaves", 2, Plane::Relay)?;
    cluster.agent(1)?.signal(Signal::TERM)?;
    cluster
        .wait_for(0, "the drain", &["tasks"], |rows| rows[0]["reason"] == "its node is leaving")?;
    ensure!(cluster.answers(cluster.node(0).at(8080), Protocol::Tcp, 3)? == each(&["a2"], 3));
    cluster.agent(1)?.wait(PATIENCE)?;
    cluster.wait_for(0, "no task", &["tasks"], |rows| *rows == Value::Array(Vec::new())).map(drop)
}

mod without_an_agent_ports_go_to_other_listeners {
    use super::*;

    #[test]
    fn ebpf() -> Result<()> {
        let (_echo, _task, mut cluster) = start("lease", 2, Plane::Ebpf)?;
        let mut stream = open(&cluster.client, cluster.node(0).at(9000))?;
        cluster.agent(0)?.signal(Signal::QUIT)?;
        cluster.agent(0)?.wait(PATIENCE)?;
        let (ended, node) = (Instant::now(), cluster.node(0));
        let other = whoami_server(node, "other", 8080)?;
        let by_other = |from, to: &str| {
            Ok::<_, anyhow::Error>(http_get(from, to)?.body.contains("hostname: other"))
        };
        wait_until(Duration::from_secs(40), "the other listener gets the port", || {
            Ok(by_other(&cluster.client, &node.at(8080).to_string())?.then_some(()))
        })?;
        ensure!(ended.elapsed() > Duration::from_secs(29), "after {:?}", ended.elapsed());
        ensure!(by_other(node, "127.0.0.1:8080")?, "a process of the node");
        for from in [&cluster.client, node] {
            let (socket, mut answer) =
                (from.enter(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?, [0; 512]);
            socket.set_read_timeout(Some(PATIENCE))?;
            socket.send_to(b"who?", node.at(8080))?;
            socket.recv(&mut answer)?;
            ensure!(answer.starts_with(b"hostname: other"), "UDP from {}", from.label());
        }
        // Nothing else would serve these.
        echo(&mut stream, b"more")?;
        open(&cluster.client, node.at(9000))?;
        drop(other);
        cluster.start_agent(0)?;
        cluster.wait_ready()?;
        ensure!(cluster.fast_path_counters(0)?.contains_key("no_agent"));
        Ok(())
    }
}
