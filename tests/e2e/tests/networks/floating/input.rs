//! The ways to declare an address, what answers there, and addresses that the cluster cannot have.

use std::{fs, net::IpAddr, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, on_both_planes, stream::listen};
use portolan_testbed::{Protocol, http_get, wait_until};
use serde_json::json;

use super::{V4, V6, add, refuses, sh};

#[test]
fn a_wrong_address_is_refused_and_changes_nothing() -> Result<()> {
    let cluster = Cluster::start("floatbad", Options::nodes(2))?;
    let link = sh(&cluster.client, "ip -brief link show eth0")?;
    let answered =
        format!("the machine {} answers for it", link.split_whitespace().nth(2).unwrap_or("?"));
    sh(
        cluster.node(1),
        "ip address add 10.77.0.150/24 dev eth0; ip route add default via 10.77.0.1",
    )?;
    let (v4, v6) = (cluster.client.ipv4().to_string(), cluster.client.ipv6().to_string());
    for (arguments, code, words) in [
        (&*v4, 1, &*answered),
        (&*v6, 1, &*answered),
        ("192.0.2.100", 1, "no node has a working interface in its subnet; choose"),
        ("10.77.0.12", 1, "it is the address of node n2"),
        ("10.77.0.150", 1, "node n2: interface eth0 already has it"),
        ("10.77.0.1", 1, "it is the default gateway"),
        ("10.77.0.255", 1, "broadcast address of 10.77.0.0/24"),
        ("10.208.7.7", 1, "inside the overlay network ingress"),
        ("10.77.0.200 --nodes n1,n7", 1, "there is no node 'n7'"),
        ("10.77.0.200 --mode routed", 1, "use mode arp"),
        ("10.77.0.200 --mode command", 1, "no node has an address_command"),
        ("10.77.0.200/24", 2, "without a prefix length"),
        ("224.0.0.18", 2, "not an address that other machines can connect to"),
    ] {
        refuses(&cluster, &format!("address add {arguments}"), code, words)?;
    }
    refuses(&cluster, "address rm 10.77.0.200", 1, "there is no floating address")?;
    let file = cluster.file(0, "stack.yml");
    fs::write(
        &file,
        format!("services: {{web: {{ports: ['8080:80'], x-portolan: {{address: {v4}}}}}}}"),
    )?;
    refuses(&cluster, &format!("apply -f {}", file.display()), 1, &answered)?;
    fs::write(&file, "services: {web: {x-portolan: {address_mode: routed}}}")?;
    refuses(&cluster, &format!("apply -f {}", file.display()), 2, "no address for it to apply to")?;
    ensure!(
        cluster.json(1, &["addresses"])? == json!([])
            && cluster.json(0, &["services"])? == json!([])
    );
    Ok(())
}

#[test]
fn addresses_spread_and_outlive_the_node_that_added_them() -> Result<()> {
    let mut cluster = Cluster::start("floatall", Options::nodes(3))?;
    let ips: Vec<IpAddr> = (201..=205).map(|last| [10, 77, 0, last].into()).collect();
    cluster.apply(
        0,
        &format!(
            "services: {{web: {{ports: ['8080:80'], x-portolan: {{address: {}}}}}}}",
            json!(ips)
        ),
    )?;
    ips.iter().try_for_each(|ip| cluster.wait_holder(*ip).map(drop))?;
    add(&cluster, V6, &[])?;
    let holders = ips.iter().chain([&V6]).map(|ip| cluster.wait_holder(*ip));
    let mut holders = holders.collect::<Result<Vec<_>>>()?;
    holders.sort_unstable();
    ensure!(holders == [0, 0, 1, 1, 2, 2], "{holders:?}");
    refuses(&cluster, "address rm 10.77.0.201", 1, "service web declares 10.77.0.201")?;
    cluster.cli(0, &["rm", "web"])?;
    wait_until(PATIENCE, "the service's addresses are gone", || {
        let left = ips.iter().map(|ip| cluster.holders(*ip)).collect::<Result<Vec<_>>>()?;
        Ok(left.concat().is_empty().then_some(()))
    })?;

    // The list of nodes moves the address, and the others keep it when its node has left for good.
    cluster.cli(0, &["address", "add", &V6.to_string(), "--nodes", "n1"])?;
    ensure!(cluster.wait_holder(V6)? == 0);
    ensure!(add(&cluster, V6, &[])? == 0);
    cluster.cli(0, &["leave", "--clean"])?;
    cluster.agent(0)?.wait(PATIENCE)?;
    cluster.kill_agent(0)?;
    let holder = cluster.wait_holder(V6)?;
    ensure!(
        holder != 0 && (cluster.metric(holder, "portolan_address_held", &[])? - 1.0).abs() < 0.5
    );
    ensure!(cluster.cli(holder, &["addresses"])?.contains("n1 was stopped"));

    // A node that has missed the removal does not bring the address back.
    cluster.kill_agent(holder)?;
    cluster.cli(3 - holder, &["address", "rm", &V6.to_string()])?;
    cluster.start_agent(holder)?;
    cluster.wait_ready()?;
    cluster.wait_for(holder, "the removal", &["addresses"], |rows| *rows == json!([]))?;
    wait_until(PATIENCE, "no node has it", || Ok(cluster.holders(V6)?.is_empty().then_some(())))
}

on_both_planes!(an_exclusive_address_has_only_the_ports_that_name_it);

fn an_exclusive_address_has_only_the_ports_that_name_it(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::start("floatex", Options::nodes(2).plane(plane))?;
    let ports = "['8080:80', '8080:80/udp', '10.77.0.200:443:80', '10.77.0.200:443:80/udp']";
    cluster.apply(0, &format!("services: {{web: {{ports: {ports}}}}}"))?;
    let _task = cluster.whoami("web2", 1, "web")?;
    let _own_server = listen(cluster.node(0), 22)?;
    cluster.wait_served("web", 1)?;
    add(&cluster, V4, &["--nodes", "n1"])?;
    let answers = |port| {
        [Protocol::Tcp, Protocol::Udp]
            .into_iter()
            .try_for_each(|it| cluster.answered_by((V4, port).into(), it, "web2"))
    };
    [8080, 443].into_iter().try_for_each(answers)?;
    let seen = http_get(&cluster.client, &format!("{V4}:8080"))?.body;
    ensure!(seen.contains(&cluster.client.ipv4().to_string()) == (plane == Plane::Ebpf), "{seen}");

    let is_open = |port| {
        let to = (V4, port).into();
        cluster.client.enter(|| {
            Ok(std::net::TcpStream::connect_timeout(&to, Duration::from_millis(300)).is_ok())
        })
    };
    ensure!(is_open(22)?);
    add(&cluster, V4, &["--nodes", "n1", "--exclusive"])?;
    wait_until(PATIENCE, "the other ports are closed", || {
        Ok((!is_open(8080)? && !is_open(22)?).then_some(()))
    })?;
    answers(443)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "web2")
}
