//! An address that all nodes hold, behind a router with BIRD and ECMP.

use std::{fs, net::IpAddr};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane};
use portolan_testbed::{Node, Process, require, wait_until};

use super::{connections::Servers, sh};

const EXAMPLE: &str = include_str!("../../../../../deploy/bird.conf");
const ROUTER: &str = r#"
protocol device {}
protocol kernel { merge paths on; ipv4 { export all; }; }
protocol bfd { interface "*" { interval 200 ms; multiplier 5; }; }
template bgp node { local as 65000; bfd on; connect delay time 1; error wait time 1, 2; ipv4 { import all; export none; }; }
protocol bgp from node { neighbor 10.77.0.11 as 65001; }
protocol bgp from node { neighbor 10.77.0.12 as 65001; }
protocol bgp from node { neighbor 10.77.0.13 as 65001; }
"#;

type Step = fn(&mut Cluster) -> Result<()>;

fn bird(node: &Node, configuration: &str) -> Result<Process> {
    let file = node.dir().join("bird.conf");
    fs::write(&file, configuration)?;
    node.spawn(
        node.command("bird")
            .args(["-f", "-c"])
            .arg(file)
            .arg("-s")
            .arg(node.dir().join("bird.ctl")),
    )
}

#[test]
fn nodes_come_and_go_behind_a_router_and_no_connection_breaks() -> Result<()> {
    require(&["bird"])?;
    let ip: IpAddr = "192.0.2.100".parse()?;
    let mut cluster = Cluster::prepare("ecmp", Options::nodes(4).plane(Plane::Ebpf))?;
    let router = cluster.lab.client("c2")?;
    for (key, value) in [
        ("ip_forward", "1"),
        ("fib_multipath_hash_policy", "1"),
        ("conf.all.send_redirects", "0"),
        ("conf.eth0.send_redirects", "0"),
    ] {
        router.set_sysctl(&format!("net.ipv4.{key}"), value)?;
    }
    sh(&cluster.client, &format!("ip route add {ip} via {}", router.ipv4()))?;
    let example = EXAMPLE.replace("10.0.0.1", &router.ipv4().to_string());
    let mut birds = vec![bird(&router, ROUTER)?];
    for node in 0..3 {
        birds.push(bird(cluster.node(node), &example)?);
    }
    (0..4).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    let servers = Servers::start(&mut cluster, 3)?;
    let routes_to = |expected: &[usize]| {
        wait_until(PATIENCE, format!("the router has the next hops {expected:?}"), || {
            let route = sh(&router, &format!("ip route show {ip}"))?;
            let hops: Vec<usize> = (0..3)
                .filter(|node| route.contains(&format!("via 10.77.0.1{} ", node + 1)))
                .collect();
            ensure!(hops == expected, "{route}{}", birds[1].log_tail());
            Ok(Some(()))
        })
    };
    cluster
        .cli(0, &["address", "add", &ip.to_string(), "--mode", "routed", "--nodes", "n1,n2,n3"])?;
    routes_to(&[0, 1, 2])?;
    let connections = servers.connect(&cluster, ip, 20)?;
    for node in 0..3 {
        ensure!(
            cluster.fast_path_counters(node)?.contains_key("new_flow"),
            "n{} gets no client",
            node + 1
        );
    }

    let steps: [(&str, Step, &[usize]); 7] = [
        ("a drain", |it| it.cli(0, &["node", "drain"]).map(drop), &[1, 2]),
        ("a stop", |it| it.stop_agent(1, PATIENCE), &[2]),
        ("an activation", |it| it.cli(0, &["node", "activate"]).map(drop), &[0, 2]),
        ("a start", |it| it.start_agent(1), &[0, 1, 2]),
        ("a reload", |it| it.reload(1), &[0, 1, 2]),
        ("a crash", |it| it.kill_agent(2), &[0, 1]),
        ("a pulled cable", |it| it.lab.link_down(it.node(0)), &[1]),
    ];
    for (name, step, expected) in steps {
        step(&mut cluster)?;
        connections.send()?;
        routes_to(expected).context(name)?;
        connections.receive().and_then(|()| connections.go_on()).context(name)?;
    }
    Ok(())
}
