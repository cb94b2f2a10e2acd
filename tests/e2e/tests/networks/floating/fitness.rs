//! An address is where its clients are served.

use std::{net::IpAddr, time::Instant};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, on_both_planes};
use portolan_testbed::{Protocol, wait_until};

use super::{V4, add, sh};

fn in_host_mode(name: &str, port: u16, options: &str) -> String {
    format!(
        "  {name}: {{ports: [{{target: 80, published: {port}, mode: host}}], x-portolan: {{drain: 200ms, {options}}}}}\n"
    )
}

fn wait_holders(cluster: &Cluster, ip: IpAddr, expected: &[usize]) -> Result<()> {
    wait_until(PATIENCE, format!("{expected:?} hold {ip}"), || {
        let holders = cluster.holders(ip)?;
        ensure!(holders == expected, "{holders:?}");
        Ok(Some(()))
    })
}

on_both_planes!(an_address_follows_the_tasks_of_ports_in_host_mode);
fn an_address_follows_the_tasks_of_ports_in_host_mode(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::start("hostm", Options::nodes(3).plane(plane))?;
    let routed: IpAddr = "192.0.2.100".parse()?;
    let proxy = in_host_mode("proxy", 8080, &format!("address: {V4}"));
    let edge = format!("address: {routed}, address_mode: routed, address_exclusive: true");
    let edge = format!(
        "  edge: {{ports: [{{target: 80, published: 8443, mode: host, host_ip: {routed}}}], x-portolan: {{{edge}}}}}\n"
    );
    cluster.apply(0, &format!("services:\n{proxy}{edge}{}", in_host_mode("mail", 8025, "")))?;
    let first = cluster.wait_holder(V4)?;
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    wait_holders(&cluster, routed, &[0, 1, 2])?;

    let _proxy = cluster.whoami("p2", second, "proxy")?;
    let _edge = cluster.whoami("e3", third, "edge")?;
    wait_holders(&cluster, V4, &[second])?;
    wait_holders(&cluster, routed, &[third])?;
    cluster.answered_by((V4, 8080).into(), Protocol::Tcp, "p2")?;
    cluster.wait_address(first, V4, |row| row["moved"]["reason"] == "no_task")?;

    // The address stays with the service that declares it.
    let _mail = cluster.whoami("m3", third, "mail")?;
    let problem =
        cluster.wait_problem(first, "port 8025/tcp of service mail is unreachable there")?;
    ensure!(problem.contains(&V4.to_string()) && cluster.holders(V4)? == [second], "{problem}");
    let both = cluster.whoami("p3", third, "proxy")?;
    wait_holders(&cluster, V4, &[third])?;
    cluster.wait_no_problem(first)?;

    let cordon = cluster.try_cli(third, &["node", "cordon"])?;
    let refusal = format!("service mail would stop answering at {V4}");
    ensure!(!cordon.status.success() && cordon.stderr.contains(&refusal), "{cordon:?}");
    cluster.cli(first, &["node", "cordon"])?;
    cluster.cli(first, &["node", "uncordon"])?;

    cluster.retire(both)?;
    wait_holders(&cluster, V4, &[second])?;
    cluster.answered_by((V4, 8080).into(), Protocol::Tcp, "p2")
}

#[test]
fn an_address_leaves_a_node_that_has_lost_its_default_route() -> Result<()> {
    let cluster = Cluster::start("noroute", Options::nodes(2))?;
    let route = format!("ip route add default via {}", cluster.client.ipv4());
    (0..2).try_for_each(|node| sh(cluster.node(node), &route).map(drop))?;
    let from = add(&cluster, V4, &[])?;
    sh(cluster.node(from), "ip route delete default")?;
    let (to, took) = cluster.wait_moved(V4, from, Instant::now())?;
    ensure!(took.as_secs() < 4, "{took:?}");
    cluster.wait_address(to, V4, |row| row["moved"]["reason"] == "no_route")?;
    cluster.wait_problem(to, &format!("node n{}: it lost its default route", from + 1))?;
    sh(cluster.node(from), &route)?;
    cluster.wait_no_problem(to)?;
    ensure!(cluster.wait_holder(V4)? == to);
    Ok(())
}

#[test]
fn the_addresses_of_a_prefix_that_a_cloud_routes_as_a_whole_stay_together() -> Result<()> {
    let options = Options::nodes(3).args(&["--address-command", "/bin/true"]);
    let cluster = Cluster::start("prefix", options)?;
    let mut holders = Vec::new();
    for ip in ["2001:db8:1::1", "2001:db8:1::2", "2001:db8:2::1"] {
        holders.push(add(&cluster, ip.parse()?, &["--mode", "command"])?);
    }
    ensure!(holders[0] == holders[1] && holders[0] != holders[2], "{holders:?}");
    cluster.cli(holders[0], &["node", "drain"])?;
    let (to, _) = cluster.wait_moved("2001:db8:1::1".parse()?, holders[0], Instant::now())?;
    wait_holders(&cluster, "2001:db8:1::2".parse()?, &[to])
}
