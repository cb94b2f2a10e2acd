//! A Swarm's service with one replica, which Docker stops before it starts the next.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_testbed::{Load, LoadOptions, Report, http_get, wait_until};

use crate::{Cluster, PATIENCE};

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

/// Runs some updates, a rollback and a crash, with clients of both IP versions at each node that wait for this time.
///
/// # Errors
/// Fails if a client is lost that had no connection to a task yet, or if a task does not see an IPv4 client's address.
pub fn loses_no_client(cluster: &Cluster, updates: u32, wait: Duration) -> Result<()> {
    create(cluster, Duration::from_secs(1), &format!("--label portolan.hold={}s", wait.as_secs()))?;
    cluster.wait_served("single", 1)?;
    let ends = [0, cluster.len() - 1].map(|node| cluster.node(node));
    let addresses = ends.iter().flat_map(|node| [node.at(PORT), node.at_v6(PORT)]);
    let loads = addresses.map(|to| cluster.load(to, LoadOptions::per_second(3).patient(wait)));
    let loads = loads.collect::<Result<Vec<_>>>()?;
    (0..updates).try_for_each(|_| update(cluster, &loads))?;
    replace(cluster, &loads, |_| cluster.docker(0, "service rollback -d single"))?;
    replace(cluster, &loads, |id| cluster.docker(cluster.len() - 1, &format!("kill {id}")))?;
    for load in loads {
        let report = load.stop()?;
        ensure!(report.by_body.len() == updates as usize + 3, "{report}");
        only_open_connections_failed(&report)?;
    }
    ensure!(cluster.metric(0, "portolan_plane_held_total", &["single"])? > f64::from(updates));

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
