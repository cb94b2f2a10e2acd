//! Signers that are removed, demoted or lost.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{founded, join, names, refuses, token, wait_members};

#[test]
fn a_removed_signer_leaves_only_the_named_admissions() -> Result<()> {
    let mut cluster = founded("id-signer", 5, 1)?;
    let signer = token(&cluster, 0, &["--signer"])?;
    cluster.start_agent_with(1, &["--join-token", &signer])?;
    cluster.wait_node_ready(1)?;
    for node in [2, 3] {
        join(&mut cluster, node, 1)?;
    }
    cluster.wait_ready()?;

    // The signer is cut off, so it does not hear of its removal, and goes on signing.
    for other in [0, 2, 3] {
        cluster.lab.cut_between(cluster.node(1), cluster.node(other))?;
    }
    let removed = cluster.json(0, &["node", "remove", "n2", "--keep=n3"])?;
    ensure!(
        removed == json!({"kept": ["n3"], "dropped": ["n4"], "unconfirmed": []}),
        "{removed:#}"
    );
    join(&mut cluster, 4, 1)?;
    cluster.wait_problem(3, "admission is no longer valid")?;
    cluster.lab.heal_all()?;
    cluster.wait_problem(1, "this node was removed")?;
    for node in [0, 2] {
        wait_members(&cluster, node, "n1 n3")?;
        ensure!(names(&cluster.json(node, &["identity"])?["nodes"]) == "n1 n3");
    }

    cluster.kill_agent(3)?;
    join(&mut cluster, 3, 0)?;
    wait_members(&cluster, 2, "n1 n3 n4")
}

#[test]
fn a_member_replaces_the_lost_signers() -> Result<()> {
    let mut cluster = founded("id-lost", 4, 3)?;
    cluster.cli(0, &["node", "promote", "n2"])?;
    token(&cluster, 1, &[])?;
    cluster.cli(0, &["node", "demote", "n2"])?;
    cluster.kill_agent(0)?;
    refuses(&cluster, 1, &["join-token"], "portolan identity recover")?;

    // No member believes another one's word alone.
    cluster.cli(1, &["identity", "recover", "n2"])?;
    let removed = cluster.json(1, &["node", "remove", "n1"])?;
    ensure!(removed["unconfirmed"] == json!(["n3"]), "{removed:#}");
    ensure!(names(&cluster.json(2, &["identity"])?["nodes"]) == "n1 n2 n3");
    cluster.cli(2, &["identity", "recover", "n2"])?;
    join(&mut cluster, 3, 1)?;
    (1..4).try_for_each(|node| wait_members(&cluster, node, "n2 n3 n4"))
}
