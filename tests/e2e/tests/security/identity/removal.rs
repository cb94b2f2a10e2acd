//! The removal of a member.

use std::{fs, thread, time::Duration};

use anyhow::{Result, anyhow, ensure};
use portolan_e2e::{Cluster, PATIENCE};
use portolan_testbed::wait_until;
use serde_json::json;

use super::{
    WEB, does_not_start, founded, identity_file, join, names, refuses, restore_disk, wait_members,
};

/// Waits until nothing of n3 and its task is in a node's lists, on its disk or in its kernel.
fn has_forgotten(cluster: &Cluster, node: usize, task: &str) -> Result<()> {
    let address = cluster.node(2).ipv4().to_string();
    wait_until(PATIENCE, format!("n{} forgets n3", node + 1), || {
        let mut all = cluster.cli(node, &["nodes"])? + &cluster.cli(node, &["tasks"])?;
        all += &fs::read_to_string(cluster.file(node, "state/node.json"))?;
        for file in fs::read_dir(cluster.file(node, "state/members"))? {
            all += &String::from_utf8_lossy(&fs::read(file?.path())?);
        }
        for command in [["ip", "route"], ["nft", "list ruleset"]] {
            all += &cluster.node(node).run(command)?.stdout;
        }
        let left = [&address, "\"n3\"", task].into_iter().find(|it| all.contains(it));
        ensure!(left.is_none(), "{left:?} is in {all}");
        Ok(Some(()))
    })
}

#[test]
fn a_removed_node_is_refused_by_all_and_stays_out() -> Result<()> {
    let mut cluster = founded("id-remove", 4, 2)?;
    let used = join(&mut cluster, 2, 0)?;
    join(&mut cluster, 3, 0)?;
    cluster.apply(0, WEB)?;
    let task = cluster.whoami("web3", 2, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    // The overlay accepts packets from the addresses in its filter.
    let filter = cluster.node(1).run(["nft", "list ruleset"])?.stdout;
    ensure!(filter.contains(&cluster.node(2).ipv4().to_string()), "{filter}");
    let before = identity_file(&cluster, 2)?;
    refuses(&cluster, 1, &["node", "remove", "n3"], "this node is not a signer")?;
    refuses(&cluster, 0, &["node", "remove", "n9"], "there is no node 'n9'")?;
    refuses(&cluster, 0, &["node", "remove", "n1"], "cannot remove or demote itself")?;

    cluster.kill_agent(3)?;
    let removed = thread::scope(|scope| {
        let command = scope.spawn(|| cluster.json(0, &["node", "remove", "n3"]));
        cluster.wait_within(Duration::from_secs(1), 1, "n3 is gone", &["nodes"], |rows| {
            names(rows) == "n1 n2 n4"
        })?;
        command.join().map_err(|_| anyhow!("the command has crashed"))?
    })?;
    ensure!(removed["unconfirmed"] == json!(["n4"]), "{removed:#}");
    has_forgotten(&cluster, 0, &task.id)?;
    has_forgotten(&cluster, 1, &task.id)?;
    cluster.wait_problem(2, "this node was removed")?;

    // The signer is away now, the other members restart, and n3 has its disk from before the removal.
    (0..3).try_for_each(|node| cluster.kill_agent(node))?;
    restore_disk(&cluster, 2, &before)?;
    cluster.start_agent(1)?;
    let seed = cluster.node(1).ipv4().to_string();
    cluster.start_agent_with(2, &["--join-token", &used, "--join", &seed])?;
    cluster.wait_problem(2, "this node was removed")?;
    ensure!(cluster.metric(1, "portolan_gossip_drops_total", &["not_admitted"])? > 0.0);
    cluster.start_agent(3)?;
    cluster
        .wait_for(3, "the removal", &["identity"], |list| names(&list["nodes"]) == "n1 n2 n4")?;
    cluster.start_agent(0)?;
    for node in [0, 1, 3] {
        wait_members(&cluster, node, "n1 n2 n4")?;
        has_forgotten(&cluster, node, &task.id)?;
    }
    ensure!(cluster.json(0, &["node", "remove", "n3"])?["unconfirmed"] == json!([]));

    // The used token admits no new key either. A new token does.
    cluster.kill_agent(2)?;
    fs::remove_dir_all(cluster.file(2, "state"))?;
    does_not_start(&mut cluster, 2, &["--join-token", &used], "was already used")?;
    restore_disk(&cluster, 2, &before)?;
    join(&mut cluster, 2, 0)?;
    (0..4).try_for_each(|node| wait_members(&cluster, node, "n1 n2 n3 n4"))
}
