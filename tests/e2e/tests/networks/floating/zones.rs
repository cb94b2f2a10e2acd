//! Services that prefer nearby tasks.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, on_both_planes};
use portolan_testbed::{Namespace, Protocol, wait_until};

on_both_planes!(a_service_prefers_its_node_then_its_zone_then_any_task);

fn a_service_prefers_its_node_then_its_zone_then_any_task(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::prepare("zones", Options::nodes(3).plane(plane))?;
    for (node, zone) in ["west", "west", "east"].into_iter().enumerate() {
        cluster.start_agent_with(node, &["--zone", zone])?;
    }
    cluster.wait_ready()?;
    ensure!(cluster.json(0, &["nodes"])?[2]["zone"] == "east");
    let stack = |options: &str| {
        format!(
            "services:\n  caller: {{}}\n  web:\n    ports: ['8080:80', '8080:80/udp']\n    \
             x-portolan: {{health: {{tcp: 80, interval: 100ms, rise: 1}}, {options}}}"
        )
    };
    cluster.apply(0, &stack("zone_first: true"))?;
    cluster.wait_healthy_everywhere("web", 0)?;
    let mut tasks = (0..3)
        .map(|node| cluster.whoami(&format!("web{}", node + 1), node, "web"))
        .collect::<Result<Vec<_>>>()?;
    let caller = cluster.task("caller", 0, "caller")?;
    cluster.wait_served("web", 3)?;
    let services = cluster.json(0, &["services"])?;
    let vip: SocketAddr =
        format!("{}:80", services[1]["vips"][0][1].as_str().unwrap_or_default()).parse()?;
    let are = |from: &Namespace, to: SocketAddr, expected: &[&str]| {
        wait_until(PATIENCE, format!("only {expected:?} answer at {to}"), || {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let seen = cluster.answers_from(from, to, protocol, 6)?;
                ensure!(seen.keys().eq(expected), "{protocol}: {seen:?}");
            }
            Ok(Some(()))
        })
    };
    let first_has = |expected: &[&str]| {
        are(&cluster.client, cluster.node(0).at(8080), expected)?;
        are(&caller.netns, vip, expected)
    };
    first_has(&["web1", "web2"])?;
    are(&cluster.client, cluster.node(2).at(8080), &["web3"])?;
    cluster.apply(0, &stack("zone_first: true, local_first: true"))?;
    first_has(&["web1"])?;
    tasks[0].program = None;
    cluster.wait_healthy(0, "web", 2)?;
    first_has(&["web2"])?;
    tasks[1].program = None;
    cluster.wait_healthy(0, "web", 1)?;
    first_has(&["web3"])
}
