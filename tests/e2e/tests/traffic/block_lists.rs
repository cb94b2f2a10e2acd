//! Block lists and exemptions in a cluster.

use std::{fs, net::Ipv4Addr, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task, on_both_planes,
    stream::{PacedStream, echo_servers, is_echoed},
};
use portolan_testbed::wait_until;

const STACK: &str = "services: {web: {ports: ['9000:90'], x-portolan: {ipv6: true}}}";

on_both_planes! {
    a_list_skips_the_nodes_networks_and_an_exemption_beats_it,
}

fn start(nodes: usize, plane: Plane) -> Result<(Cluster, Task)> {
    let mut cluster = Cluster::with_stack("lists", Options::nodes(nodes).plane(plane), STACK)?;
    let task = cluster.task("a1", 0, "web")?;
    echo_servers(&task.netns, 90)?;
    cluster.wait_served("web", 1)?;
    Ok((cluster, task))
}

/// Writes a list's file, and returns its path.
fn file(cluster: &Cluster, text: &str) -> Result<String> {
    let path = cluster.file(0, "list.txt");
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}

fn a_list_skips_the_nodes_networks_and_an_exemption_beats_it(plane: Plane) -> Result<()> {
    let (cluster, _task) = start(2, plane)?;
    let client = &cluster.client;
    let all = [cluster.node(0).at(9000), cluster.node(1).at(9000), cluster.node(1).at_v6(9000)];
    let served = || all.map(|to| is_echoed(client, to));
    let list = file(&cluster, "# Bogons\r\n10.0.0.0/8\r\n224.0.0.0/3\r\nfc00::/7 ; private\r\n")?;
    let added = cluster.try_cli(0, &["ban", "--list", "level1", "-f", &list])?.success()?;
    ensure!(added.stdout.contains("3 entries; 2 of 2 nodes confirmed"), "{added:?}");
    ensure!(added.stderr.contains("skips 10.77.0.0/24") && served() == [true; 3], "{added:?}");

    let stream = PacedStream::start(client, all[1])?;
    stream.goes_on(3)?;
    cluster.cli(1, &["ban", "--list", "level1", "-f", &list, "--force"])?;
    stream.broken_within(Duration::from_secs(2))?;
    ensure!(served() == [false; 3] && is_echoed(cluster.node(0), all[1]));
    let ip = client.ipv4().to_string();
    ensure!(cluster.cli(0, &["explain", &ip])?.contains("on the block list level1"));

    cluster.cli(0, &["ban", &ip])?;
    cluster.cli(0, &["ban", "--exempt", &ip, "--reason", "office"])?;
    ensure!(served() == [true, true, false] && cluster.cli(1, &["bans"])?.contains("office"));
    cluster.cli(1, &["unban", "--exempt", &ip])?;
    let lifted = cluster.try_cli(1, &["unban", &ip])?.success()?;
    ensure!(lifted.stderr.contains("level1 still bans") && served() == [false; 3], "{lifted:?}");
    cluster.cli(0, &["unban", "--list", "level1"])?;
    ensure!(served() == [true; 3] && !cluster.file(1, "state/lists").exists());
    Ok(())
}

#[test]
fn a_full_list_reaches_a_node_that_was_away_and_a_refused_one_changes_nothing() -> Result<()> {
    let (mut cluster, _task) = start(2, Plane::Ebpf)?;
    let to = cluster.node(1).at(9000);
    let client = cluster.client.ipv4();
    let full = |first: u32| {
        let others = (1..300_000).map(|at| Ipv4Addr::from_bits(first + 2 * at));
        others.chain([client]).map(|ip| format!("{ip}\t3")).collect::<Vec<_>>().join("\n")
    };
    cluster.kill_agent(1)?;
    // The fast path has no room for both versions at a time.
    cluster.cli(0, &["ban", "--list", "ipsum", "-f", &file(&cluster, &full(0xc640_0000))?])?;
    let list = file(&cluster, &full(0xc612_0000))?;
    let added =
        cluster.try_cli(0, &["ban", "--list", "ipsum", "-f", &list, "--force"])?.success()?;
    ensure!(added.stderr.contains("not confirmed: member n2"), "{added:?}");
    ensure!(added.stdout.contains("300000 entries; 1 of 2 nodes confirmed"), "{added:?}");
    for (name, text, fault) in
        [("more", "192.0.2.1", "the limit is 300000"), ("ipsum", "<html>", "list.txt:1")]
    {
        let refused = cluster.try_cli(0, &["ban", "--list", name, "-f", &file(&cluster, text)?])?;
        ensure!(refused.stderr.contains(fault), "{refused:?}");
    }
    cluster.start_agent(1)?;
    let stored = cluster.file(1, "state/lists/ipsum.json");
    wait_until(2 * PATIENCE, "n2 has the list", || Ok(stored.exists().then_some(())))?;

    // A node applies its stored lists without any other node.
    (0..2).try_for_each(|node| cluster.kill_agent(node))?;
    cluster.start_agent(1)?;
    let ip = cluster.client.ipv4().to_string();
    cluster.wait_for(1, "the entry", &["explain", &ip], |it| {
        it["client"]["bans"][0]["list"] == "ipsum"
    })?;
    cluster.start_agent(0)?;
    cluster.wait_served("web", 1)?;
    ensure!(!is_echoed(&cluster.client, to) && is_echoed(&*cluster.lab.client("c2")?, to));
    Ok(())
}

#[test]
fn each_address_of_a_node_is_exempt_and_a_ban_of_its_network_warns() -> Result<()> {
    let (cluster, _task) = start(2, Plane::Relay)?;
    cluster.node(1).run(["ip", "address", "add", "203.0.113.9/25", "dev", "eth0"])?;
    wait_until(PATIENCE, "n1 knows the second address of n2", || {
        let banned = cluster.try_cli(0, &["ban", "203.0.113.9", "--for", "1s"])?;
        Ok(banned.stderr.contains("belongs to the cluster").then_some(()))
    })?;
    let banned = cluster.try_cli(0, &["ban", "203.0.113.0/24"])?.success()?;
    ensure!(banned.stderr.contains("203.0.113.0/25, a network that node n2 is on"), "{banned:?}");

    // `sudo` removes the variable, as `env -u` does.
    let over_ssh = format!(
        "env -u SSH_CONNECTION {} --socket {} ban 198.51.100.0/24 2>&1; true",
        cluster.program(0)?.display(),
        cluster.file(0, "agent.sock").display()
    );
    let output = cluster.node(0).run([
        "env",
        "SSH_CONNECTION=198.51.100.7 50000 192.0.2.1 22",
        "sh",
        "-c",
        &over_ssh,
    ])?;
    ensure!(
        output.stdout.contains("198.51.100.7, the address you are logged in from"),
        "{output:?}"
    );
    Ok(())
}
