//! Encrypted clusters whose nodes are not on one IPv4 network.

use std::{
    net::{Ipv4Addr, TcpStream},
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    internet::{CLIENT, Internet, Site},
    stream::{PacedStream, connect, echo},
};
use portolan_testbed::{Protocol, http_get, wait_until};

use super::{MARKER, has_no_problems, is_readable, start_tasks, switch};

#[test]
#[ignore = "needs a kernel with WireGuard: `make test-kernels KERNELS=sites` runs it on one"]
fn a_client_reaches_a_task_at_home_through_a_cloud_node() -> Result<()> {
    let mut cluster =
        Cluster::prepare("sites", Options { shared_key: false, ..Options::nodes(4) })?;
    let internet = Internet::new(&cluster, &[Site::Cloud, Site::Cloud, Site::Home, Site::Home])?;
    cluster.set_plane(0, Plane::Ebpf);
    cluster.set_plane(2, Plane::Ebpf);
    internet.start_agent(&mut cluster, 0)?;
    cluster.wait_ready()?;
    switch(&cluster, 0, "on")?;
    (1..3).try_for_each(|node| internet.start_agent(&mut cluster, node))?;
    cluster.wait_ready()?;
    let _tasks = start_tasks(&mut cluster, 2)?;
    let sees_client = || {
        wait_until(PATIENCE, "the task at home sees the client", || {
            let answer = http_get(&cluster.client, &Internet::at(0, 8080).to_string())?.body;
            Ok(answer.contains(&format!("client: {CLIENT}:")).then_some(()))
        })
    };
    sees_client()?;
    let streams = [0, 1].map(|node| connect(&cluster.client, Internet::at(node, 9000)));
    let mut streams = streams.into_iter().collect::<Result<Vec<_>>>()?;
    ensure!(!is_readable(&cluster, &mut streams)?, "the marker is on the wire");
    // A cloud node can ask the one at home only through the tunnel.
    println!("{}", cluster.cli(0, &["netcheck"])?);

    let refusal = cluster.try_cli(1, &["encryption", "off"])?.stderr;
    ensure!(
        refusal.contains("node n3: no unencrypted overlay packet")
            && refusal.contains("nothing has changed"),
        "{refusal}"
    );
    ensure!(cluster.json(2, &["encryption"])?["state"] == "on");

    let new = Ipv4Addr::new(203, 0, 113, 77);
    internet.change_address(2, new)?;
    for node in 0..2 {
        cluster.wait_for(node, "the new address", &["encryption"], |report| {
            report.to_string().contains(&new.to_string())
        })?;
    }
    ensure!(!is_readable(&cluster, &mut streams)?, "the marker is on the wire");

    // A second home has the same private address as the first, and no path to it.
    internet.start_agent(&mut cluster, 3)?;
    cluster.wait_ready()?;
    let _local = cluster.whoami("web4", 3, "web")?;
    cluster.wait_for(3, "the pair without a path", &["status"], |status| {
        let problems = status["problems"].to_string();
        problems.contains("node n3: it is unreachable")
            && problems.contains("they cannot reach each other")
    })?;
    println!("{}", cluster.cli(3, &["status"])?);
    let own =
        cluster.answers_from(cluster.node(3), "192.168.1.5:8080".parse()?, Protocol::Tcp, 4)?;
    ensure!(own.keys().eq(["web4"]), "{own:?}");
    for task in ["web1", "web4"] {
        cluster.answered_by(Internet::at(1, 8080), Protocol::Tcp, task)?;
    }
    a_removed_node_loses_the_tunnel(&cluster, streams)?;
    println!("\nplane: ebpf behind NAT");
    Ok(())
}

/// The streams lead through n1 and n2 to the task on n3.
fn a_removed_node_loses_the_tunnel(cluster: &Cluster, mut streams: Vec<TcpStream>) -> Result<()> {
    let paced = PacedStream::start(&cluster.client, Internet::at(0, 9000))?;
    println!("{}", cluster.cli(0, &["node", "remove", "n2"])?);
    for node in [0, 2] {
        cluster.wait_for(node, "n2 is no peer", &["encryption"], |report| {
            !report.to_string().contains("\"n2\"")
        })?;
    }
    streams[1].set_read_timeout(Some(Duration::from_secs(2)))?;
    ensure!(echo(&mut streams[1], MARKER).is_err(), "the removed node reaches a task");
    echo(&mut streams[0], MARKER)?;
    paced.stop().map(drop)
}

#[test]
#[ignore = "needs a kernel with WireGuard: `make test-kernels KERNELS=sites` runs it on one"]
fn nodes_that_share_only_ipv6_have_the_fast_path() -> Result<()> {
    let mut cluster = Cluster::prepare("wg6", Options::nodes(2))?;
    let first = cluster.node(0).ipv6().to_string();
    cluster.node(1).run("ip -4 address flush dev eth0".split(' '))?;
    for node in 0..2 {
        let own = cluster.node(node).ipv6().to_string();
        cluster
            .start_agent_with(node, &["--advertise", &own, "--join", &first, "--plane", "auto"])?;
    }
    cluster.wait_ready()?;
    let _tasks = start_tasks(&mut cluster, 1)?;
    let mut streams = vec![connect(&cluster.client, cluster.node(0).at(9000))?];
    switch(&cluster, 1, "on")?;
    (0..2).for_each(|node| cluster.set_plane(node, Plane::Ebpf));
    cluster.wait_served("web", 1)?;
    cluster.wait_served("echo", 1)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "web1")?;
    streams.push(connect(&cluster.client, cluster.node(0).at(9000))?);
    ensure!(!is_readable(&cluster, &mut streams)?, "the marker is on the wire");
    ensure!(cluster.json(0, &["status"])?["overlay_mtu"] == 1358);
    has_no_problems(&cluster)?;
    switch(&cluster, 0, "off")?;
    (0..2).for_each(|node| cluster.set_plane(node, Plane::Relay));
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "web1")
}
