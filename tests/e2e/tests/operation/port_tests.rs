//! `portolan verify --ports`, and the same test that agents run unasked.

use std::{
    io::ErrorKind,
    net::{IpAddr, TcpListener},
    thread::park_timeout,
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task,
    links::{imitate_docker, nft, run},
    on_both_planes, rows,
    stream::listen,
};
use portolan_testbed::{Namespace, wait_until};
use serde_json::Value;

on_both_planes!(each_port_is_tried_on_each_node_down_to_each_task);

const FLOATING: [&str; 2] = ["10.77.0.200", "fd77::200"];

/// Adds a task that listens at some ports and accepts nothing.
fn listening(
    cluster: &mut Cluster,
    node: usize,
    ports: impl Iterator<Item = u16>,
) -> Result<(Task, Vec<TcpListener>)> {
    let netns = cluster.lab.task(&format!("a{}", node + 1))?;
    let listeners = ports.map(|port| listen(&netns, port)).collect::<Result<_>>()?;
    Ok((cluster.add_task(netns, node, "web")?, listeners))
}

fn saboteur(inside: &Namespace, family: &str, hook: &str, rule: &str) -> Result<()> {
    let chain = format!("chain harm {{ type filter hook {hook} priority 0; {rule}; }}");
    nft(inside, &format!("table {family} saboteur {{ {chain}; }}"))
}

/// Runs the test. Returns each failure as a line, and all rows.
fn verify(cluster: &Cluster) -> Result<(Vec<String>, Vec<Value>)> {
    let output = cluster.try_cli(0, &["verify", "--ports", "--format", "json"])?;
    let (mut failures, mut all) = (Vec::new(), Vec::new());
    for node in rows(&serde_json::from_str(&output.stdout)?) {
        ensure!(node["untested"].is_null(), "{}", node["untested"]);
        for port in rows(&node["ports"]) {
            let lines = rows(&port["failures"])
                .map(|it| format!("{} {} {}", port["address"], it["step"], it["task"]));
            failures.extend(lines.map(|line| line.replace('"', "")));
            all.push(port.clone());
        }
    }
    ensure!(output.status.code() == Some(i32::from(!failures.is_empty())), "{}", output.stderr);
    Ok((failures, all))
}

fn wait_finding(cluster: &Cluster, node: usize, words: &[&str]) -> Result<()> {
    wait_until(PATIENCE, format!("n{} reports {words:?}", node + 1), || {
        park_timeout(Duration::from_millis(300));
        let found = cluster.findings(node)?;
        ensure!(
            found.iter().any(|line| words.iter().all(|word| line.contains(word))),
            "{found:#?}"
        );
        Ok(Some(()))
    })
}

fn each_port_is_tried_on_each_node_down_to_each_task(plane: Plane) -> Result<()> {
    let stack = "services: {web: {ports: ['8000-8199:8000-8199']}}";
    let mut cluster = Cluster::with_stack("ports", Options::nodes(2).plane(plane), stack)?;
    let (a1, mut listeners) = listening(&mut cluster, 0, 8000..8200)?;
    let (a2, others) = listening(&mut cluster, 1, 8000..8200)?;
    for address in FLOATING {
        cluster.cli(0, &["address", "add", address, "--nodes", "n1,n2"])?;
        cluster.wait_holder(address.parse::<IpAddr>()?)?;
    }
    cluster.wait_served("web", 2)?;
    // Many guides to hardening have this rule.
    run(
        cluster.node(1),
        &["iptables-nft -t mangle -A PREROUTING -p tcp --syn -m tcpmss ! --mss 536:65535 -j DROP"],
    )?;
    let (failures, all) = verify(&cluster)?;
    ensure!(failures.is_empty() && all.len() == 4 * 200, "{} rows: {failures:#?}", all.len());
    let from_outside = all.iter().filter(|row| row["client"].is_string()).count();
    ensure!(from_outside == 3 * 200, "only IPv6 has no client among these nodes: {from_outside}");

    drop(listeners.remove(5));
    saboteur(&a2.netns, "ip", "input", "tcp dport 8150 drop")?;
    saboteur(cluster.lab.switch(), "bridge", "forward", "ip daddr 10.77.0.11 tcp dport 8199 drop")?;
    let (mut failures, _) = verify(&cluster)?;
    failures.retain(|line| !line.contains("200:") && !line.contains("200]:"));
    let expected = [
        "10.77.0.11:8005 task web.1",
        "10.77.0.11:8150 task web.2",
        "10.77.0.11:8199 network null",
        "10.77.0.12:8005 task web.1",
        "10.77.0.12:8150 task web.2",
    ];
    ensure!(failures == expected, "{failures:#?}");
    let table = cluster.try_cli(1, &["verify", "--ports"])?.stdout;
    ensure!(
        table.contains("fails at step task: web.1 on n1 is not listening on port 8005"),
        "{table}"
    );
    ensure!(table.lines().count() < 20, "{table}");
    cluster.cli(0, &["verify"])?;

    // Nobody has to ask.
    wait_finding(
        &cluster,
        0,
        &["port_test_fails", "10.77.0.11:8199", "a client on n2 gets no answer"],
    )?;
    for listener in listeners.iter().chain(&others) {
        listener.set_nonblocking(true)?;
        let accepted = listener.accept().map_err(|error| error.kind());
        ensure!(matches!(accepted, Err(ErrorKind::WouldBlock)), "an application sees {accepted:?}");
    }
    for node in 0..2 {
        ensure!(
            cluster.metric(node, "portolan_plane_flows_total", &[])? < 1.0,
            "a test counts as a flow"
        );
    }
    drop(a1);
    Ok(())
}

#[test]
fn a_broken_gate_and_a_task_that_answers_only_its_node_are_found() -> Result<()> {
    let mut cluster = Cluster::start("gate-test", Options::nodes(2).plane(Plane::Ebpf))?;
    imitate_docker(cluster.node(0))?;
    let ban =
        "iptables-nft -A DOCKER-USER -p tcp --dport 8080 -m set --match-set banned src -j DROP";
    run(cluster.node(0), &["ipset create banned hash:ip", ban])?;
    cluster.apply(0, "services: {web: {ports: ['8080:80', '8081:81']}}")?;
    let (task, _listeners) = listening(&mut cluster, 1, 80..82)?;
    cluster.wait_served("web", 1)?;
    wait_until(PATIENCE, "the test passes the gate", || {
        let (failures, all) = verify(&cluster)?;
        ensure!(failures.is_empty() && all.iter().all(|row| row["client"].is_string()), "{all:#?}");
        Ok(cluster.cli(0, &["status"])?.contains("use the gate").then_some(()))
    })?;

    saboteur(cluster.node(0), "ip", "postrouting", "oifname ptg0 drop")?;
    saboteur(&task.netns, "ip", "input", "ip saddr 10.77.0.0/24 tcp dport 81 drop")?;
    let expected = [
        "10.77.0.11:8080 node null",
        "10.77.0.11:8081 fast_path web.1",
        "10.77.0.12:8081 fast_path web.1",
    ];
    let (failures, _) = verify(&cluster)?;
    ensure!(failures == expected, "{failures:#?}");
    wait_finding(
        &cluster,
        0,
        &["10.77.0.11:8080", "reaches the node's NIC", "before it reaches the gate"],
    )?;
    nft(cluster.node(0), "delete table ip saboteur")?;
    nft(&task.netns, "delete table ip saboteur")?;
    cluster.wait_no_problem(0)
}

#[test]
fn an_address_on_a_node_without_the_task_of_a_port_in_host_mode_is_a_problem() -> Result<()> {
    let port = "{target: 80, published: 8080, mode: host}";
    let stack = format!(
        "services: {{web: {{ports: [{port}], x-portolan: {{address: {}, address_nodes: n1}}}}}}",
        FLOATING[0]
    );
    let mut cluster = Cluster::with_stack("host-address", Options::nodes(2), &stack)?;
    let holder = cluster.wait_holder(FLOATING[0].parse()?)?;
    let _task = listening(&mut cluster, 1 - holder, 80..81)?;
    wait_finding(&cluster, holder, &["10.77.0.200:8080", "is refused", "host mode"])
}
