//! The answers of `status`, `services`, `explain` and `netcheck` in a Swarm, and the agents' logs.

use std::time::Duration;

use anyhow::{Result, ensure};
use portolan_e2e::Cluster;
use portolan_testbed::wait_until;

use crate::answered::{DOCKER, scale};

/// Checks the logs of everything that has happened in the cluster so far, and of a drain and two restarts.
pub(crate) fn ordinary_events_log_no_warning(cluster: &mut Cluster) -> Result<()> {
    cluster.docker(0, "service create -d --name web --replicas 3 -p 8080:80 web:blue")?;
    cluster.wait_served("web", 3)?;
    let logs = (0..3).map(|node| Ok(cluster.agent(node)?.log_text()?.lines().count()));
    let earlier_lines = logs.collect::<Result<Vec<usize>>>()?;
    cluster.reload(0)?;
    cluster.reload(1)?;
    cluster.docker(0, "node update --availability drain n3")?;
    wait_until(DOCKER, "n3 has no task", || {
        Ok(cluster.docker(2, "ps -q")?.is_empty().then_some(()))
    })?;
    cluster.docker(0, "node update --availability active n3")?;
    scale(cluster, 0, "web", 0)?;
    cluster.wait_served("web", 0)?;
    let mut warnings = Vec::new();
    for (node, earlier) in earlier_lines.into_iter().enumerate() {
        says(cluster, node, &["status"], "No problems")?;
        let log = cluster.agent(node)?.log_text()?;
        // A busy machine may have missed probes during the minutes of the other checks.
        let counts = |(at, line): &(usize, &str)| *at >= earlier || !line.contains("::probes");
        let lines = log.lines().enumerate().filter(counts).map(|(_, line)| line);
        let lines = lines.filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
        // This limit is the test machine's.
        let lines = lines.filter(|line| !line.contains("the open file limit"));
        warnings.extend(lines.map(|line| format!("n{}: {line}", node + 1)));
    }
    ensure!(warnings.is_empty(), "{}", warnings.join("\n"));
    Ok(())
}

pub(crate) fn faults_of_the_swarm_are_reported(cluster: &mut Cluster) -> Result<()> {
    cluster.docker(0, "service create -d --name web --mode global -p 8080:80 web:blue")?;
    cluster.docker(
        0,
        "service create -d --name broken -p 8081:80 --constraint node.hostname==n2 web:blue false",
    )?;
    cluster.wait_served("web", 3)?;
    cluster.stop_agent(2, Duration::from_secs(30))?;
    let key = std::fs::read_to_string(cluster.file(2, "key"))?;
    cluster.write_key(2, &cluster.cli(0, &["keygen"])?)?;
    cluster.start_agent(2)?;
    let stranger = format!("Swarm node n3 ({}): it has no agent", cluster.node(2).ipv4());
    // A worker's engine knows none of this.
    for node in 0..2 {
        says(cluster, node, &["status"], "service broken: its tasks keep exiting: task: non-zero")?;
        says(cluster, node, &["status"], &stranger)?;
        says(cluster, node, &["services"], " 2/3 ")?;
    }
    says(cluster, 0, &["netcheck"], "does not have this node's gossip key")?;
    says(cluster, 2, &["status"], "has no agent in this cluster")?;

    cluster.docker(0, "service rm broken")?;
    cluster.kill_agent(2)?;
    cluster.write_key(2, key.trim())?;
    cluster.start_agent(2)?;
    cluster.wait_served("web", 3)?;
    says(cluster, 0, &["status"], "No problems")
}

/// Waits until a command prints some words on a node, with any exit status.
pub(crate) fn says(cluster: &Cluster, node: usize, command: &[&str], words: &str) -> Result<()> {
    wait_until(DOCKER, format!("n{}: {command:?} says {words:?}", node + 1), || {
        let output = cluster.try_cli(node, command)?;
        ensure!(output.stdout.contains(words), "{}{}", output.stdout, output.stderr);
        Ok(Some(()))
    })
}
