//! A node that leaves an outside load balancer, and keeps serving.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, HTTP_PORT, Options, PATIENCE, Plane};
use portolan_testbed::{Load, LoadOptions, Protocol, http_get, require, wait_until};

const STACK: &str = "services: {web: {ports: ['8080:80']}}";
const FLOATING: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 200));

fn readyz(cluster: &Cluster, node: usize) -> Result<u16> {
    Ok(http_get(&cluster.client, &format!("{}/readyz", cluster.node(node).at(HTTP_PORT)))?.status)
}

#[test]
fn a_cordoned_node_is_not_ready_and_serves_also_after_a_crash() -> Result<()> {
    let options = Options::nodes(2).plane(Plane::Ebpf);
    let (mut cluster, _tasks) = Cluster::with_web("cordon", options, STACK, [0, 1])?;
    cluster.cli(0, &["address", "add", &FLOATING.to_string()])?;
    let holder = cluster.wait_holder(FLOATING)?;
    let (other, name) = (1 - holder, format!("n{}", holder + 1));
    cluster.cli(other, &["node", "cordon", &name])?;
    cluster.wait_moved(FLOATING, holder, Instant::now())?;
    cluster.kill_agent(holder)?;
    cluster.start_agent(holder)?;
    cluster.wait_served("web", 2)?;
    ensure!([readyz(&cluster, holder)?, readyz(&cluster, other)?] == [503, 200]);
    ensure!(cluster.metric(holder, "portolan_node_ready", &[])? < 1.0);
    ensure!(cluster.metric(holder, "portolan_node_cordoned", &[])? > 0.0);
    ensure!(cluster.answers(cluster.node(holder).at(8080), Protocol::Tcp, 4)?.len() == 2);
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))?;
    cluster.cli(holder, &["problems"])?;

    let last = cluster.try_cli(other, &["node", "cordon"])?;
    ensure!(!last.status.success() && last.stderr.contains("--force"), "{last:?}");
    ensure!(readyz(&cluster, other)? == 200);
    cluster.cli(other, &["node", "cordon", "--force"])?;
    ensure!(readyz(&cluster, other)? == 503 && !cluster.holders(FLOATING)?.is_empty());
    cluster.cli(holder, &["node", "uncordon"])?;
    ensure!(readyz(&cluster, holder)? == 200);
    cluster.wait_moved(FLOATING, other, Instant::now()).map(drop)
}

/// The relay's connections end with its agent, so this shows what a cordon saves.
#[test]
fn haproxy_loses_no_request_while_each_agent_is_restarted() -> Result<()> {
    require(&["haproxy"])?;
    let (mut cluster, _tasks) = Cluster::with_web("balanced", Options::nodes(3), STACK, [0, 1, 2])?;
    std::thread::scope(|scope| {
        let cluster = &cluster;
        let commands =
            [0, 1, 2].map(|node| scope.spawn(move || cluster.try_cli(node, &["node", "cordon"])));
        commands.into_iter().try_for_each(|it| {
            it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map(drop)
        })
    })?;
    let states = [readyz(&cluster, 0)?, readyz(&cluster, 1)?, readyz(&cluster, 2)?];
    ensure!(states.contains(&200), "commands at the same time have cordoned all nodes");
    (0..3).try_for_each(|node| cluster.cli(node, &["node", "uncordon"]).map(drop))?;
    let balancer = cluster.lab.client("lb2")?;
    let servers: String = (0..3)
        .map(|node| {
            let to = cluster.node(node).at(8080);
            format!(" server n{node} {to} check port {HTTP_PORT} inter 200ms rise 1 fall 1\n")
        })
        .collect();
    let config = balancer.dir().join("haproxy.cfg");
    let timeouts = " timeout connect 5s\n timeout check 5s\n timeout client 1m\n timeout server 1m";
    fs::write(
        &config,
        format!(
            "listen web\n bind :80\n retries 0\n option httpchk GET /readyz\n{timeouts}\n{servers}\
             listen stats\n bind :81\n mode http\n{timeouts}\n stats uri /\n"
        ),
    )?;
    let _haproxy = balancer
        .spawn(balancer.command("haproxy").args(["-db", "-f"]).arg(config))?
        .listening(80)?;
    let wait_state = |node: usize, state: &str| {
        wait_until(PATIENCE, format!("HAProxy has n{} {state}", node + 1), || {
            let csv = balancer.run(["curl", "-sS", "http://127.0.0.1:81/;csv"])?.stdout;
            let row = csv.lines().find(|line| line.starts_with(&format!("web,n{node},")));
            let cells: Vec<&str> = row.into_iter().flat_map(|it| it.split(',')).collect();
            // The fifth cell counts the open connections.
            Ok((cells.contains(&state) && (state == "UP" || cells.get(4) == Some(&"0")))
                .then_some(()))
        })
    };
    let load =
        Load::start(&cluster.client, &balancer.at(80).to_string(), LoadOptions::per_second(50))?;
    for node in 0..3 {
        cluster.cli(node, &["node", "cordon"])?;
        wait_state(node, "DOWN")?;
        cluster.stop_agent(node, Duration::from_secs(30))?;
        cluster.start_agent(node)?;
        cluster.wait_served("web", 3)?;
        ensure!(readyz(&cluster, node)? == 503);
        cluster.cli(node, &["node", "uncordon"])?;
        wait_state(node, "UP")?;
        load.wait_answers(20, PATIENCE)?;
    }
    load.stop()?.without_failures().map(drop)
}
