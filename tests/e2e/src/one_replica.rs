//! A Swarm's service with one replica, which Docker stops before it starts the next.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_testbed::{Load, LoadOptions, Protocol, Report, http_get, wait_until};

use crate::{
    Cluster, PATIENCE,
    answers::check_client_address,
    links::{forward, run, vpn},
};

/// The published port of the service `single`.
pub const PORT: u16 = 8031;

/// Creates the service `single` on the last node. Its server listens after this time.
pub fn create(cluster: &Cluster, start: Duration, options: &str) -> Result<()> {
    let (node, start_ms) = (cluster.len(), start.as_millis());
    let line = format!(
        "service create -d --name single -p {PORT}:80 --constraint node.hostname==n{node} \
         --env START_AFTER_MS={start_ms} --update-monitor 100ms --rollback-monitor 100ms {options} web:blue"
    );
    cluster.docker(0, &line).map(drop)
}

/// Updates the service, and waits until each load has answers from the new task.
pub fn update(cluster: &Cluster, loads: &[Load]) -> Result<()> {
    replace(cluster, loads, |_| cluster.docker(0, "service update -d --force single"))
}

/// Runs some updates, a rollback and a crash of a task with a health check. The clients wait for this time. They use both IP
/// versions, and come directly, past an ipset, through a VPN, and from a container. The agents need `ipv6_clients = "auto"`.
///
/// # Errors
/// Fails if a client is lost that had no connection to a task yet, if a task does not see an outside client's address, or if a
/// client counts as failed.
pub fn loses_no_client(cluster: &Cluster, updates: u32, wait: Duration) -> Result<()> {
    let [gated, plain] = [0, cluster.len() - 1].map(|node| cluster.node(node));
    forward(gated)?;
    let chain = if portolan_testbed::Engine::uses_nftables() { "FORWARD" } else { "DOCKER-USER" };
    run(
        gated,
        &[
            "ipset create listed hash:ip",
            &format!("iptables -I {chain} -m set --match-set listed src -j DROP"),
        ],
    )?;
    let _vpn = vpn(cluster)?;
    let options = format!(
        "--env DUAL_STACK=1 --health-cmd 'wget -qO- http://127.0.0.1/' --health-interval 2s --health-start-period 1m --label portolan.hold={}s",
        wait.as_secs()
    );
    create(cluster, Duration::from_secs(1), &options)?;
    cluster.wait_served("single", 1)?;
    let by_vpn = SocketAddr::from(([100, 64, 0, 11], PORT));
    [by_vpn, gated.at(PORT)]
        .into_iter()
        .try_for_each(|to| cluster.takes_gate(to, Protocol::Tcp))?;

    let mut loads = Vec::new();
    for to in [by_vpn, gated.at(PORT), gated.at_v6(PORT), plain.at(PORT), plain.at_v6(PORT)] {
        let options = LoadOptions::per_second(3)
            .patient(wait)
            .check(|answer| check_client_address(answer.client, &answer.body));
        loads.push(Load::start(&cluster.client, &to.to_string(), options)?);
    }
    let calls = format!(
        "for i in $(seq 3600); do wget -qO /dev/null http://{} && echo served; sleep 0.3; done",
        gated.at(PORT)
    );
    cluster.docker(0, &format!("run -d --name caller busybox:testbed sh -c '{calls}'"))?;
    loads.iter().try_for_each(|load| load.wait_answers(1, PATIENCE))?;
    (0..updates).try_for_each(|_| update(cluster, &loads))?;
    replace(cluster, &loads, |_| cluster.docker(0, "service rollback -d single"))?;
    replace(cluster, &loads, |id| cluster.docker(cluster.len() - 1, &format!("kill {id}")))?;
    for load in loads {
        let report = load.stop()?;
        ensure!(report.by_body.len() == updates as usize + 3, "{report}");
        only_open_connections_failed(&report)?;
    }
    ensure!(cluster.metric(0, "portolan_plane_held_total", &["single"])? > f64::from(updates));
    let calls = cluster.try_docker(0, "logs caller")?;
    ensure!(
        calls.stdout.contains("served") && !calls.stderr.contains("can't connect"),
        "{}",
        calls.stderr
    );
    for node in 0..cluster.len() {
        wait_until(PATIENCE, "no client counts as waiting", || {
            Ok((cluster.metric(node, "portolan_plane_held_clients", &[])? < 1.0).then_some(()))
        })?;
        let failed = cluster.metric(node, "portolan_plane_refused_total", &["single"])?;
        ensure!(failed < 1.0, "n{} counts {failed} failed clients", node + 1);
    }
    cluster.docker(0, "rm -f caller")?;

    cluster.docker(0, "service scale -d single=0")?;
    cluster.wait_healthy_everywhere("single", 0)?;
    turned_away(cluster, cluster.node(0).at(PORT))?;
    cluster.docker(0, "service rm single").map(drop)
}

/// Checks that at most two requests failed, each on a connection that a task had accepted when it stopped.
pub fn only_open_connections_failed(report: &Report) -> Result<()> {
    // `connect` too reports a reset only after the handshake. A reset before it is a refusal.
    let was_open = |error: &str| error.contains("reset") || error.contains("closed");
    let all_were_open = report.failures.iter().all(|it| was_open(&it.error));
    ensure!(report.requests > 0 && report.failures.len() <= 2 && all_were_open, "{report}");
    Ok(())
}

/// Waits until a client is refused or reset without a wait.
pub fn turned_away(cluster: &Cluster, to: SocketAddr) -> Result<()> {
    wait_until(Duration::from_secs(10), format!("{to} turns clients away"), || {
        let begun = Instant::now();
        let is_failed = http_get(&cluster.client, &to.to_string()).is_err();
        Ok((is_failed && begun.elapsed() < Duration::from_millis(900)).then_some(()))
    })
}

/// Calls `act` with the id of the container, and waits for its successor.
fn replace(cluster: &Cluster, loads: &[Load], act: impl Fn(&str) -> Result<String>) -> Result<()> {
    let running = || cluster.docker(cluster.len() - 1, "ps -q -f name=single");
    let old = running()?;
    act(&old)?;
    wait_until(2 * PATIENCE, "another container runs", || {
        Ok(Some(running()?).filter(|now| !now.is_empty() && !now.contains(&old)))
    })?;
    loads.iter().try_for_each(|load| load.wait_caught_up(2 * PATIENCE))
}
