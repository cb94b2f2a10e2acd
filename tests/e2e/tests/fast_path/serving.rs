//! The fast path from a user's point of view. Tasks see the client's own address. The relay serves what the fast path
//! does not support. No connection is lost if the fast path or its agent fails.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, HTTP_PORT, Options, Plane,
    answers::addresses_seen,
    answers::refused,
    stream::{PacedStream, connect, echo, echo_server},
};
use portolan_testbed::{Load, LoadOptions, Protocol, Signal, http_get, nginx, udp_ask, wait_until};
use serde_json::Value;

const STACK: &str = "
services:
  web:
    ports: ['8080:80', '8080:80/udp', '9000:90']
    x-portolan: {drain: 1s}
";
/// The maximum time for the agent to repair its fast path.
const HEALED: Duration = Duration::from_secs(10);

fn is_seen_itself(cluster: &Cluster, node: usize) -> Result<()> {
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let [_, seen] = addresses_seen(&cluster.client, cluster.node(node).at(8080), protocol)?;
        ensure!(
            seen == cluster.client.ipv4(),
            "by n{}/{protocol} the task sees {seen}\n{:#}",
            node + 1,
            cluster.json(node, &["status"])?
        );
    }
    Ok(())
}

/// Returns the row of a frontend in a node's status.
fn port(status: &Value, frontend: &str) -> Result<Value> {
    let mut rows = status["ports"].as_array().into_iter().flatten();
    let row = rows.find(|row| row["frontend"] == frontend);
    row.cloned().with_context(|| format!("no {frontend} in {status:#}"))
}

fn pins(cluster: &Cluster, node: usize) -> Vec<PathBuf> {
    let dirs = fs::read_dir(cluster.file(node, "bpf"));
    let versions = dirs.into_iter().flatten().flatten();
    let pins = versions.flat_map(|version| fs::read_dir(version.path()).into_iter().flatten());
    pins.flatten().map(|pin| pin.path()).collect()
}

fn is_link(pin: &Path) -> bool {
    pin.to_string_lossy().contains("/from_outside-")
}

#[test]
fn a_task_on_another_node_sees_the_client_itself() -> Result<()> {
    let (cluster, [_task]) =
        Cluster::with_web("fp-first", Options::nodes(3).plane(Plane::Ebpf), STACK, [1])?;
    for node in 0..3 {
        let url = format!("http://{}/", cluster.node(node).at(8080));
        let answer = cluster.client.run(["curl", "-sS", "--max-time", "5", &url])?;
        let client = format!("client: {}:", cluster.client.ipv4());
        ensure!(answer.stdout.contains(&client), "n{}: {}", node + 1, answer.stdout);
        is_seen_itself(&cluster, node)?;
    }
    Ok(())
}

#[test]
fn processes_of_a_node_are_connected_past_the_relay_also_while_no_agent_runs() -> Result<()> {
    let (mut cluster, [_task]) =
        Cluster::with_web("fp-socket", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    cluster.wait_served("web", 1)?;
    let status = cluster.json(0, &["status"])?;
    let pins = status["pins"].as_array().context("no pins")?;
    ensure!(
        pins.iter().any(|pin| pin.as_str().is_some_and(|pin| pin.ends_with("/connect4"))),
        "the plane is {:#}",
        status["planes"][1]
    );
    let dial = |cluster: &Cluster| -> Result<()> {
        let node = cluster.node(0);
        let own = [node.at(8080).to_string(), node.at_v6(8080).to_string()];
        for to in ["127.0.0.1:8080", "[::1]:8080", &own[0], &own[1]] {
            let url = format!("http://{to}/");
            let answer = node.run(["curl", "-sS", "--max-time", "5", &url])?.stdout;
            // The ingress network is 10.208.0.0/12.
            ensure!(
                (208..224).any(|n| answer.contains(&format!("client: 10.{n}."))),
                "{to}: {answer}"
            );
        }
        Ok(())
    };
    dial(&cluster)?;
    let url = format!("{}/metrics", cluster.node(0).at(HTTP_PORT));
    let metrics = http_get(&cluster.client, &url)?.body;
    let value = |begin: &str| {
        let line = metrics.lines().find(|line| line.starts_with(begin));
        let value = line.and_then(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok());
        value.with_context(|| format!("no {begin} in\n{metrics}"))
    };
    ensure!(value("portolan_fast_path_packets_total{reason=\"socket_flow\"}")? == 4);
    let web = "service=\"web\",port=\"8080\",protocol=\"tcp\"";
    ensure!(value(&format!("portolan_plane_flows_total{{plane=\"ebpf\",{web}"))? == 4);
    ensure!(!metrics.contains(&format!("portolan_plane_flows_total{{plane=\"relay\",{web}")));
    // The relay serves connected UDP sockets, because it can move them to another task.
    let asked = "127.0.0.1:8080".parse()?;
    udp_ask(cluster.node(0), asked, b"who?", Duration::from_secs(2))?;
    cluster.kill_agent(0)?;
    let unconnected = cluster.node(0).enter(|| Ok(std::net::UdpSocket::bind("0.0.0.0:0")?))?;
    unconnected.set_read_timeout(Some(Duration::from_secs(5)))?;
    unconnected.send_to(b"who?", asked)?;
    ensure!(unconnected.recv_from(&mut [0; 512])?.1 == asked);
    dial(&cluster).context("without an agent")
}

#[test]
fn each_frontend_tells_its_plane_and_why_it_is_relayed() -> Result<()> {
    let mut cluster = Cluster::start("fp-tells", Options::nodes(2).plane(Plane::Ebpf))?;
    let stack = "
services:
  web: {ports: ['8080:80']}
  slow:
    ports: ['8081:80']
    x-portolan: {plane: relay}
  header:
    ports: ['8082:80']
    x-portolan: {proxy_protocol: v2}
";
    cluster.apply(0, stack)?;
    let _web = cluster.whoami("web1", 1, "web")?;
    let _slow = cluster.whoami("slow1", 1, "slow")?;
    cluster.wait_served("web", 1)?;
    cluster.wait_healthy_everywhere("slow", 1)?;
    let status = cluster.json(0, &["status"])?;
    ensure!(
        status["planes"][1]["plane"] == "ebpf" && status["planes"][1]["serving"] == true,
        "{status:#}"
    );
    ensure!(status["pins"].as_array().is_some_and(|pins| !pins.is_empty()), "{status:#}");
    let planes = |frontend: &str| -> Result<(Value, Value)> {
        let row = port(&status, frontend)?;
        Ok((row["plane"].clone(), row["plane_reason"].clone()))
    };
    ensure!(planes("*:8080/tcp")? == ("ebpf".into(), Value::Null), "{status:#}");
    let (plane, reason) = planes("*:8081/tcp")?;
    ensure!(plane == "relay" && reason.is_string(), "{status:#}");
    let (plane, reason) = planes("*:8082/tcp")?;
    let reason = reason.as_str().context("no reason")?.to_owned();
    ensure!(plane == "relay" && reason.contains("PROXY"), "{reason}");
    let text = cluster.cli(0, &["status"])?;
    ensure!(text.contains(&reason) && status["pins"][0].is_string(), "{text}");

    let seen = http_get(&cluster.client, &cluster.node(0).at(8081).to_string())?.body;
    ensure!(!seen.contains(&cluster.client.ipv4().to_string()), "{seen}");
    let hold = |port: u16| connect(&cluster.client, cluster.node(0).at(port));
    let (_fast, _slow) = (hold(8080)?, hold(8081)?);
    cluster.wait_for(0, "a flow on each plane", &["flows"], |rows| {
        let on = |plane: &str, service: &str| {
            let mut rows = rows.as_array().into_iter().flatten();
            rows.any(|row| row["plane"] == plane && row["service"] == service)
        };
        on("ebpf", "web") && on("relay", "slow")
    })?;
    let only = cluster.json(0, &["flows", "--service", "web"])?;
    let mut rows = only.as_array().into_iter().flatten();
    ensure!(rows.all(|row| row["service"] == "web"), "{only:#}");
    let refused = cluster.cli(0, &["flows", "--service", "nope"]);
    let told = refused.err().map(|e| format!("{e:#}")).unwrap_or_default();
    ensure!(told.contains("no service 'nope'"), "{told}");

    let url = format!("http://{}/metrics", cluster.node(0).at(HTTP_PORT));
    let metrics = cluster.client.run(["curl", "-sS", &url])?.stdout;
    for begin in [
        "portolan_plane_flows_total{plane=\"ebpf\",service=\"web\",port=\"8080\"",
        "portolan_plane_flows_total{plane=\"relay\",service=\"slow\",port=\"8081\"",
        "portolan_fast_path_packets_total{reason=\"new_flow\"} 1",
    ] {
        let found = metrics.lines().any(|line| line.starts_with(begin));
        ensure!(found, "no {begin} in\n{metrics}");
    }

    let _older = (0..20).map(|_| hold(8080)).collect::<Result<Vec<_>>>()?;
    let mut newest = Vec::new();
    for port in [8080, 8081, 8080] {
        // The command takes longer than a tick of the kernel's clock, so no two of these flows have the same age.
        cluster.json(0, &["flows"])?;
        newest.insert(0, hold(port)?);
    }
    let clients = newest.iter().map(|stream| Ok(stream.local_addr()?.to_string()));
    let clients = clients.collect::<Result<Vec<_>>>()?;
    cluster.wait_for(0, "the newest flows", &["flows", "--limit", "2"], |rows| {
        let listed = rows.as_array().into_iter().flatten().map(|row| row["client"].as_str());
        listed.take(3).eq(clients.iter().map(|client| Some(client.as_str())))
    })?;
    Ok(())
}

#[test]
fn a_program_that_someone_detaches_is_attached_again_with_no_connection_lost() -> Result<()> {
    let (cluster, [_task]) =
        Cluster::with_web("fp-detach", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    let target = format!("{}/", cluster.node(0).at(8080));
    let load = Load::start(&cluster.client, &target, LoadOptions::per_second(100))?;
    load.wait_answers(50, HEALED)?;
    let links = || pins(&cluster, 0).into_iter().filter(|pin| is_link(pin));
    let before: Vec<PathBuf> = links().collect();
    ensure!(!before.is_empty(), "no program is attached");
    for link in &before {
        // Removing the pin detaches the program, because only the pin keeps the link alive.
        fs::remove_file(link)?;
    }
    wait_until(HEALED, "the programs are attached again", || {
        Ok((links().count() == before.len()).then_some(()))
    })?;
    is_seen_itself(&cluster, 0)?;
    wait_until(HEALED, "the lost pins are counted", || {
        let lost = cluster.metric(0, "portolan_fast_path_lost_pins_total", &[])?;
        ensure!(lost >= before.len() as f64, "{lost} pins lost");
        Ok(Some(()))
    })?;
    let report = load.stop()?;
    let unconnected = report.failures.iter().any(|f| f.error.contains(": connect"));
    ensure!(report.requests > 0 && !unconnected, "{report}");
    Ok(())
}

#[test]
fn a_port_that_another_process_holds_stays_its_own_on_that_node() -> Result<()> {
    let mut cluster = Cluster::start("fp-held", Options::nodes(2).plane(Plane::Ebpf))?;
    let held = nginx(cluster.node(0), 8080, "mine")?;
    cluster.apply(0, STACK)?;
    let _task = cluster.whoami("web1", 1, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    cluster.wait_for(0, "the conflict", &["status"], |status| {
        port(status, "*:8080/tcp").is_ok_and(|row| row["problem"].is_string())
    })?;
    let answer = http_get(&cluster.client, &cluster.node(0).at(8080).to_string())?;
    ensure!(answer.body == "mine", "{}", answer.body);
    is_seen_itself(&cluster, 1)?;
    drop(held);
    cluster.wait_for(0, "the port", &["status"], |status| {
        port(status, "*:8080/tcp").is_ok_and(|row| row["plane"] == "ebpf")
    })?;
    is_seen_itself(&cluster, 0)
}

/// Waits until one node considers another one down.
fn wait_down(cluster: &Cluster, node: usize, by: usize) -> Result<()> {
    let name = format!("n{}", node + 1);
    cluster.wait_for(by, "it is down", &["nodes"], |rows| {
        let mut rows = rows.as_array().into_iter().flatten();
        rows.any(|row| row["name"] == *name && row["membership"] == "down")
    })?;
    Ok(())
}

#[test]
fn agents_are_killed_and_started_again_and_no_flow_notices() -> Result<()> {
    let (mut cluster, [task]) =
        Cluster::with_web("fp-kill", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    let _echo = echo_server(&task.netns, 90)?;
    let stream = PacedStream::start(&cluster.client, cluster.node(0).at(9000))?;
    let target = format!("{}/", cluster.node(0).at(8080));
    let load = Load::start(&cluster.client, &target, LoadOptions::per_second(100))?;
    for node in 0..2 {
        cluster.kill_agent(node)?;
        stream.goes_on(20)?;
        is_seen_itself(&cluster, 0)?;
        if node == 0 {
            // The node runs no task, but clients still connect through it.
            wait_down(&cluster, node, 1)?;
            stream.goes_on(20)?;
            is_seen_itself(&cluster, 0)?;
        }
        cluster.start_agent(node)?;
        cluster.wait_ready()?;
        stream.goes_on(20)?;
        is_seen_itself(&cluster, 0)?;
    }
    let report = load.stop()?;
    ensure!(report.requests > 0 && report.failures.is_empty(), "{report}");
    stream.stop()?;
    // The relay of n1 served no flow, so n1 never believed that n2 had no fast path.
    let relayed = cluster.metric(0, "portolan_plane_flows_total", &["plane=\"relay\""])?;
    ensure!(relayed < 1.0, "{relayed} flows were relayed by n1");
    Ok(())
}

#[test]
fn an_upgrade_in_place_is_noticed_by_no_flow_and_no_member() -> Result<()> {
    let (mut cluster, [task]) =
        Cluster::with_web("fp-hup", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    let _echo = echo_server(&task.netns, 90)?;
    let stream = PacedStream::start(&cluster.client, cluster.node(0).at(9000))?;
    let target = format!("{}/", cluster.node(0).at(8080));
    let load = Load::start(&cluster.client, &target, LoadOptions::per_second(100))?;
    for node in 0..2 {
        let pid = cluster.agent(node)?.pid();
        cluster.reload(node)?;
        ensure!(cluster.agent(node)?.pid() == pid, "it is another process");
        stream.goes_on(20)?;
    }
    // SIGQUIT ends the agent without starting a new one. The fast path continues, even after the other node considers
    // this one down.
    for (node, other) in [(0, 1), (1, 0)] {
        cluster.agent(node)?.signal(Signal::QUIT)?;
        cluster.agent(node)?.wait(Duration::from_secs(5))?;
        wait_down(&cluster, node, other)?;
        stream.goes_on(20)?;
        is_seen_itself(&cluster, 0)?;
        cluster.start_agent(node)?;
        cluster.wait_ready()?;
        stream.goes_on(20)?;
    }
    let report = load.stop()?;
    ensure!(report.requests > 0 && report.failures.is_empty(), "{report}");
    stream.stop()?;
    Ok(())
}

#[test]
fn leave_stops_forwarding_and_clean_removes_everything() -> Result<()> {
    let (mut cluster, [_task]) =
        Cluster::with_web("fp-leave", Options::nodes(3).plane(Plane::Ebpf), STACK, [1])?;
    ensure!(!pins(&cluster, 0).is_empty(), "nothing is pinned");
    cluster.stop_agent(0, Duration::from_secs(10))?;
    ensure!(pins(&cluster, 0).is_empty(), "{:?}", pins(&cluster, 0));
    refused(&cluster.client, cluster.node(0).at(8080))?;
    is_seen_itself(&cluster, 2)?;

    cluster.cli(2, &["leave", "--clean"])?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let dir = cluster.file(2, "bpf");
    ensure!(!mounts.contains(&*dir.to_string_lossy()), "{mounts}");
    ensure!(!dir.exists(), "{} is there", dir.display());
    Ok(())
}

#[test]
fn simultaneous_clean_ups_take_turns() -> Result<()> {
    let (mut cluster, [_task]) =
        Cluster::with_web("fp-turns", Options::nodes(1).plane(Plane::Ebpf), STACK, [0])?;
    cluster.kill_agent(0)?;
    let [state, bpf] = ["state", "bpf"].map(|dir| cluster.file(0, dir).display().to_string());
    let words = ["leave", "--clean", "--state-dir", &state, "--bpf-dir", &bpf];
    std::thread::scope(|scope| {
        let runs = [(); 4].map(|()| scope.spawn(|| cluster.cli(0, &words)));
        runs.into_iter().try_for_each(|run| run.join().unwrap().map(drop))
    })?;
    ensure!(pins(&cluster, 0).is_empty(), "{:?}", pins(&cluster, 0));
    Ok(())
}

#[test]
fn the_relay_serves_if_the_requested_fast_path_is_missing() -> Result<()> {
    let mut cluster = Cluster::prepare("fp-none", Options::nodes(2).plane(Plane::Ebpf))?;
    cluster.start_agent(0)?;
    // The directory belongs to n1, and pins work only in one network namespace.
    let foreign = cluster.file(0, "bpf").to_string_lossy().into_owned();
    cluster.wait_node_ready(0)?;
    cluster.start_agent_with(1, &["--bpf-dir", &foreign])?;
    cluster.wait_for(0, "both members", &["nodes"], |rows| {
        let mut rows = rows.as_array().into_iter().flatten();
        rows.any(|row| row["name"] == "n2" && row["state"] == "up")
    })?;
    cluster.apply(0, STACK)?;
    let _task = cluster.whoami("web1", 1, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    for node in 0..2 {
        let [_, seen] =
            addresses_seen(&cluster.client, cluster.node(node).at(8080), Protocol::Tcp)?;
        ensure!(seen != cluster.client.ipv4(), "n{}: {seen}", node + 1);
    }
    let ready = http_get(&cluster.client, &format!("{}/readyz", cluster.node(1).at(HTTP_PORT)))?;
    ensure!(ready.status == 503 && ready.body.contains("fast path"), "{}", ready.body);
    let status = cluster.json(1, &["status"])?;
    let mut problems = status["problems"].as_array().into_iter().flatten();
    ensure!(
        problems.any(|p| p.as_str().is_some_and(|p| p.contains("network namespace"))),
        "{status:#}"
    );
    // n1 has the fast path, but cannot reach the task with it.
    let row = port(&cluster.json(0, &["status"])?, "*:8080/tcp")?;
    ensure!(row["plane"] == "relay", "{row:#}");
    Ok(())
}

#[test]
fn an_agent_with_the_relay_alone_removes_old_pins() -> Result<()> {
    let (mut cluster, [_task]) =
        Cluster::with_web("fp-relay", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    cluster.kill_agent(0)?;
    ensure!(!pins(&cluster, 0).is_empty(), "nothing is pinned");
    cluster.start_agent_with(0, &["--plane", "relay"])?;
    cluster.wait_node_ready(0)?;
    ensure!(pins(&cluster, 0).is_empty(), "{:?}", pins(&cluster, 0));
    cluster.wait_healthy(0, "web", 1)?;
    let [_, seen] = addresses_seen(&cluster.client, cluster.node(0).at(8080), Protocol::Tcp)?;
    ensure!(seen != cluster.client.ipv4(), "{seen}");
    Ok(())
}

#[test]
fn a_new_table_size_waits_until_no_flow_is_lost() -> Result<()> {
    let (mut cluster, [task]) =
        Cluster::with_web("fp-size", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    let _echo = echo_server(&task.netns, 90)?;
    let mut held = connect(&cluster.client, cluster.node(0).at(9000))?;
    echo(&mut held, b"before")?;
    cluster.kill_agent(0)?;
    cluster.start_agent_with(0, &["--fast-path-flows", "2048"])?;
    cluster.wait_ready()?;
    echo(&mut held, b"after")?;
    is_seen_itself(&cluster, 0)?;
    let status = cluster.json(0, &["status"])?;
    let mut problems = status["problems"].as_array().into_iter().flatten();
    ensure!(
        problems.any(|p| p.as_str().is_some_and(|p| p.contains("flows, not 2048"))),
        "{status:#}"
    );
    Ok(())
}

#[test]
fn a_drain_waits_for_the_flows_of_the_fast_path() -> Result<()> {
    let mut cluster = Cluster::with_stack(
        "fp-drain",
        Options::nodes(1).plane(Plane::Ebpf),
        &STACK.replace("drain: 1s", "drain: 1m"),
    )?;
    let task = cluster.whoami("web1", 0, "web")?;
    let _echo = echo_server(&task.netns, 90)?;
    cluster.wait_for(0, "the plane", &["status"], |status| {
        port(status, "*:9000/tcp").is_ok_and(|row| row["plane"] == "ebpf")
    })?;
    let mut held = connect(&cluster.client, cluster.node(0).at(9000))?;
    echo(&mut held, b"before")?;
    cluster.agent(0)?.signal(Signal::TERM)?;
    cluster.wait_for(0, "leaving", &["status"], |status| status["state"] == "leaving")?;
    ensure!(cluster.agent(0)?.wait(Duration::from_secs(2)).is_err(), "it has not waited");
    echo(&mut held, b"while it drains")?;
    drop(held);
    cluster.agent(0)?.wait(Duration::from_secs(5))?;
    Ok(())
}

#[test]
fn a_build_with_other_maps_replaces_a_running_one() -> Result<()> {
    let (mut cluster, [task]) =
        Cluster::with_web("fp-layout", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    let _echo = echo_server(&task.netns, 90)?;
    let stream = PacedStream::start(&cluster.client, cluster.node(0).at(9000))?;
    let target = format!("{}/", cluster.node(0).at(8080));
    let load = Load::start(&cluster.client, &target, LoadOptions::per_second(100))?;
    cluster.kill_agent(0)?;
    // Rename the pins, so that they look like those of another build with other maps, whose programs still forward.
    let ours = cluster.layout_dir(0)?;
    let others = ours.with_file_name("v0");
    fs::rename(&ours, &others)?;
    is_seen_itself(&cluster, 0)?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    wait_until(HEALED, "only this build's programs are at work", || {
        Ok((ours.exists() && !others.exists()).then_some(()))
    })?;
    is_seen_itself(&cluster, 0)?;
    let report = load.stop()?;
    ensure!(report.requests > 0 && report.failures.is_empty(), "{report}");
    stream.stop()?;
    Ok(())
}
