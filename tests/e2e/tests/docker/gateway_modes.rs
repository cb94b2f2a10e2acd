//! Allow lists and bans at a container's own address, to which the clients have a route.
//!
//! Docker before 27 ignores the options of these networks, and leaves that way open on every network.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Machines, PATIENCE, Plane, stream::connect};
use portolan_testbed::{Node, wait_until};

const OPTION: &str = "-o com.docker.network.bridge";
/// The wait for an answer. A client that gets none counts as shut out.
const TIMEOUT: Duration = Duration::from_millis(700);

#[test]
fn restrictions_hold_at_the_own_address_of_a_container() -> Result<()> {
    let cluster = crate::start("modes", 1, Machines::Engines, Plane::Ebpf)?;
    let node = cluster.node(0);
    let friend = &cluster.client;
    let stranger = cluster.lab.client("c2")?;
    node.run(["sh", "-c", "echo 1 >/proc/sys/net/ipv6/conf/all/forwarding"])?;
    let mut ports = Vec::new();
    for (number, options) in [
        (1, format!("{OPTION}.gateway_mode_ipv4=routed {OPTION}.gateway_mode_ipv6=routed")),
        (
            2,
            format!(
                "{OPTION}.gateway_mode_ipv4=nat-unprotected {OPTION}.gateway_mode_ipv6=nat-unprotected"
            ),
        ),
        (3, format!("{OPTION}.trusted_host_interfaces=eth0")),
    ] {
        let subnets = format!("--subnet 10.90.{number}.0/24 --subnet fd90:{number}::/64");
        cluster.docker(0, &format!("network create --ipv6 {subnets} {options} net{number}"))?;
        for ip in [format!("10.90.{number}.2"), format!("fd90:{number}::2")] {
            let ip: IpAddr = ip.parse()?;
            let via = if ip.is_ipv4() { node.ipv4().to_string() } else { node.ipv6().to_string() };
            for client in [friend, &stranger] {
                client.run(["ip", "route", "add", &ip.to_string(), "via", &via])?;
            }
            ports.push(SocketAddr::new(ip, 7));
        }
    }
    let run_all = |allow: &str| {
        (1..=3).try_for_each(|number| {
            cluster.try_docker(0, &format!("rm -f echo{number}"))?;
            let place = format!("--network net{number} -p 900{number}:7 -l portolan.allow={allow}");
            let run = format!("run -d --name echo{number} {place} web:blue nc -ll -p 7 -e cat");
            cluster.docker(0, &run).map(drop)
        })
    };

    run_all("0.0.0.0/0,::/0")?;
    wait_served(&stranger, &ports, true)?;
    let open = ports.iter().map(|port| connect(&stranger, *port));
    let mut open = open.collect::<Result<Vec<_>>>()?;
    let addresses = [stranger.ipv4().to_string(), stranger.ipv6().to_string()];
    cluster.cli(0, &["ban", &addresses[0], &addresses[1]])?;
    wait_served(&stranger, &ports, false)?;
    wait_served(friend, &ports, true)?;
    ensure!(open.iter_mut().all(|stream| echo(stream).is_err()), "a banned connection goes on");
    cluster.cli(0, &["unban", &addresses[0], &addresses[1]])?;
    wait_served(&stranger, &ports, true)?;

    run_all(&format!("{},{}", friend.ipv4(), friend.ipv6()))?;
    wait_served(friend, &ports, true)?;
    wait_served(&stranger, &ports, false)?;
    let explained = cluster.cli(0, &["explain", &addresses[1]])?;
    ensure!(explained.contains("[fd90:1::2]:7/tcp of echo1: "), "{explained}");
    neighbours_are_no_clients(&cluster)?;
    cluster.wait_no_problem(0)
}

fn neighbours_are_no_clients(cluster: &Cluster) -> Result<()> {
    // Only with these does the packet filter see what a bridge carries.
    let filter_bridges =
        "for ip in ip ip6; do echo 1 >/proc/sys/net/bridge/bridge-nf-call-${ip}tables; done";
    cluster.node(0).run(["sh", "-c", filter_bridges])?;
    let calls = "nc -w 5 10.90.1.2 7 -e true && nc -w 5 fd90:1::2 7 -e true";
    cluster.docker(0, &format!("run --rm --network net1 web:blue sh -c '{calls}'")).map(drop)
}

fn wait_served(client: &Node, ports: &[SocketAddr], is_served: bool) -> Result<()> {
    wait_until(PATIENCE, format!("{} is served: {is_served}", client.label()), || {
        for port in ports {
            let call = || echo(&mut TcpStream::connect_timeout(port, TIMEOUT)?);
            let outcome = client.enter(|| Ok(call()))?;
            ensure!(outcome.is_ok() == is_served, "{port}: {outcome:?}");
        }
        Ok(Some(()))
    })
}

fn echo(stream: &mut TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}
