//! Bans, limits and `top` in a cluster. The contract of the planes has the details for one node.

#![expect(clippy::indexing_slicing, reason = "a test of missing JSON has failed")]

use std::{
    fs,
    io::Write as _,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task, on_both_planes, rows,
    stream::{PacedStream, both_ends, connect, echo, echo_servers, is_echoed, listen},
};
use portolan_testbed::{udp_exchange, wait_until};

const STACK: &str = "services: {web: {ports: ['9000:90', '9000:90/udp'], x-portolan: {ipv6: true, client_connections: 3}}}";

on_both_planes! {
    a_ban_ends_a_client_at_all_nodes_and_spares_their_own_ports,
    top_shows_a_limited_client_of_another_node,
    connections_that_a_client_has_lost_stop_counting,
}

fn start(nodes: usize, plane: Plane) -> Result<(Cluster, Task)> {
    let mut cluster = Cluster::with_stack("bans", Options::nodes(nodes).plane(plane), STACK)?;
    let task = cluster.task("a1", 0, "web")?;
    echo_servers(&task.netns, 90)?;
    cluster.wait_served("web", 1)?;
    Ok((cluster, task))
}

fn wait_bans(cluster: &Cluster, node: usize, count: usize) -> Result<()> {
    wait_until(PATIENCE, format!("n{} has {count} bans", node + 1), || {
        Ok((cluster.metric(node, "portolan_bans", &[])? as usize == count).then_some(()))
    })
}

fn a_ban_ends_a_client_at_all_nodes_and_spares_their_own_ports(plane: Plane) -> Result<()> {
    let (cluster, _task) = start(2, plane)?;
    echo_servers(cluster.node(1), 22)?;
    let client = &cluster.client;
    let all: Vec<SocketAddr> = (0..2)
        .flat_map(|node| [cluster.node(node).at(9000), cluster.node(node).at_v6(9000)])
        .collect();
    let streams =
        all.iter().map(|to| PacedStream::start(client, *to)).collect::<Result<Vec<_>>>()?;
    streams.iter().try_for_each(|stream| stream.goes_on(3))?;
    let ranges = ["10.77.0.0/24", &client.ipv6().to_string()];
    cluster.cli(0, &["ban", ranges[0], ranges[1], "--reason", "a <test>"])?;
    streams.iter().try_for_each(|stream| stream.broken_within(Duration::from_secs(2)).map(drop))?;
    for to in &all {
        ensure!(
            !is_echoed(client, *to)
                && udp_exchange(client, *to, b"x", Duration::from_millis(200)).is_err(),
            "{to}"
        );
    }
    ensure!(
        is_echoed(client, cluster.node(1).at(22))
            && is_echoed(cluster.node(0), cluster.node(1).at(9000))
    );
    let explained = cluster.cli(1, &["explain", &client.ipv4().to_string()])?;
    ensure!(explained.contains("is banned") && explained.contains("a <test>"), "{explained}");
    let own = cluster.try_cli(1, &["ban", &cluster.node(0).ipv4().to_string()])?;
    ensure!(own.stderr.contains("belongs to the cluster"), "{own:?}");
    cluster.cli(1, &["unban", ranges[0], ranges[1]])?;
    ensure!(all.iter().all(|to| is_echoed(client, *to)));
    Ok(())
}

fn top_shows_a_limited_client_of_another_node(plane: Plane) -> Result<()> {
    let (cluster, _task) = start(2, plane)?;
    let (client, to) = (&cluster.client, cluster.node(1).at_v6(9000));
    let _busy = PacedStream::start(client, to)?;
    let mut open = [connect(client, to)?, connect(client, to)?];
    open.iter_mut().try_for_each(|stream| echo(stream, b"x"))?;
    ensure!(!is_echoed(client, to) && is_echoed(client, cluster.node(1).at(9000)));
    let top = cluster.json(0, &["top", "9000/tcp"])?;
    let first = &top["clients"][0];
    ensure!(first["client"] == "fd77::/64" && first["nodes"][0] == "n2", "{top:#}");
    ensure!(first["open"] == 3 && first["attempts"] == 4 && first["refused"] == 1, "{top:#}");
    ensure!(
        rows(&top["ports"]).count() == 1 && top["ports"][0]["bytes_in_per_s"].as_f64() > Some(0.0),
        "{top:#}"
    );
    ensure!(cluster.metric(1, "portolan_plane_refused_total", &["client_connections"])? > 0.0);
    ensure!(
        cluster.cli(1, &["explain", "fd77::1234"])?.contains("limited by client_connections 3")
    );
    ensure!(cluster.findings(1)?.is_empty());
    Ok(())
}

fn connections_that_a_client_has_lost_stop_counting(plane: Plane) -> Result<()> {
    let stack = "services: {web: {ports: ['9000:90'], x-portolan: {client_connections: 2}}}";
    let mut cluster = Cluster::with_stack("lost", Options::nodes(2).plane(plane), stack)?;
    let task = cluster.task("a1", 0, "web")?;
    let listener = listen(&task.netns, 90)?;
    cluster.wait_served("web", 1)?;
    let client = &cluster.client;
    let to = cluster.node(1).at(9000);
    let (first, mut pinging) = both_ends(client, to, &listener)?;
    let (second, closing) = both_ends(client, to, &listener)?;
    let ports = format!("{}, {}", first.local_addr()?.port(), second.local_addr()?.port());
    client.run(["nft", &format!("table inet gone {{ chain input {{ type filter hook input priority 0; tcp dport {{ {ports} }} drop; }}; }}")])?;
    pinging.write_all(b"ping")?;
    drop((closing, listener));
    echo_servers(&task.netns, 90)?;
    ensure!(!is_echoed(client, to), "the limit does not hold");
    wait_until(Duration::from_mins(1), "the client has both connections again", || {
        let mut again = [connect(client, to)?, connect(client, to)?];
        again.iter_mut().try_for_each(|stream| echo(stream, b"x")).map(Some)
    })
}

#[test]
fn bans_outlive_their_node_and_an_unban_outlasts_an_old_disk() -> Result<()> {
    let (mut cluster, _task) = start(3, Plane::Ebpf)?;
    let (ip, to) = (cluster.client.ipv4().to_string(), cluster.node(0).at(9000));
    cluster.kill_agent(0)?;
    let many: Vec<_> =
        (0..9999).map(|at| Ipv4Addr::from_bits(0xc612_0000 + 2 * at).to_string()).collect();
    let mut line = vec!["ban", "--for", "forever", &ip];
    line.extend(many.iter().map(String::as_str));
    let banned = cluster.try_cli(2, &line)?.success()?;
    ensure!(banned.stderr.contains("not confirmed: member n1"), "{}", banned.stderr);
    ensure!(cluster.try_cli(1, &["ban", "192.0.2.1"])?.stderr.contains("the limit is 10000"));
    wait_until(PATIENCE, "the full table is reported", || {
        Ok(cluster.findings(1)?.iter().any(|it| it.contains("new ones are refused")).then_some(()))
    })?;

    (1..3).try_for_each(|node| cluster.kill_agent(node))?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    wait_bans(&cluster, 0, 10_000)?;
    cluster.wait_served("web", 1)?;
    ensure!(!is_echoed(&cluster.client, to));
    cluster.cli(0, &["unban", &ip])?;
    cluster.start_agent(2)?;
    (0..3).rev().try_for_each(|node| wait_bans(&cluster, node, 9999))?;
    cluster.wait_ready()?;

    fs::remove_file(cluster.file(1, "state/bans.journal"))?;
    fs::create_dir(cluster.file(1, "state/bans.new"))?;
    let banned = cluster.try_cli(0, &["ban", &ip, "--for", "6s"])?;
    ensure!(banned.stderr.contains("member n2: cannot save"), "{banned:?}");
    cluster.kill_agent(0)?;
    ensure!(!is_echoed(&cluster.client, to));
    wait_until(Duration::from_secs(8), "the ban ends without an agent", || {
        Ok(is_echoed(&cluster.client, to).then_some(()))
    })?;
    cluster.wait_problem(1, "cannot save the bans").map(drop)
}
