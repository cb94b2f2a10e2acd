//! Lost, damaged and restored disks, and members that disagree. None of them locks a cluster out in silence.

use std::fs;

use anyhow::{Context, Result, ensure};
use portolan_e2e::Cluster;
use serde_json::json;

use super::{
    does_not_start, founded, identity_file, join, names, refuses, restore_disk, token, wait_members,
};

/// Starts an agent without state and with a signer's token.
fn join_as_signer(cluster: &mut Cluster, node: usize, signer: usize) -> Result<()> {
    let token = token(cluster, signer, &["--signer"])?;
    cluster.start_agent_with(node, &["--join-token", &token])?;
    cluster.wait_node_ready(node)
}

fn wipe(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.kill_agent(node)?;
    Ok(fs::remove_dir_all(cluster.file(node, "state"))?)
}

fn split(cluster: &Cluster, one: &[usize], other: &[usize]) -> Result<()> {
    let mut pairs = one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b)));
    pairs.try_for_each(|(a, b)| cluster.lab.cut_between(cluster.node(a), cluster.node(b)))
}

#[test]
fn a_founder_that_has_lost_its_identity_uses_the_copy_or_says_so() -> Result<()> {
    let mut cluster = founded("id-founder", 2, 2)?;
    let (file, text) = (cluster.file(0, "state/identity.json"), identity_file(&cluster, 0)?);
    for damaged in [Some(text.replacen('{', "[", 1)), None] {
        cluster.kill_agent(0)?;
        damaged.map_or_else(|| fs::remove_file(&file), |text| fs::write(&file, text))?;
        cluster.start_agent_with(0, &["--new-cluster"])?;
        cluster.wait_problem(0, "using its backup copy instead")?;
        wait_members(&cluster, 0, "n1 n2")?;
        ensure!(identity_file(&cluster, 0)? == text);
    }

    wipe(&mut cluster, 0)?;
    cluster.start_agent_with(0, &["--new-cluster"])?;
    cluster.wait_problem(0, "created a new cluster")?;
    let status = cluster.json(0, &["status"])?;
    ensure!(status["not_ready"].to_string().contains("created a new cluster"), "{status:#}");

    // The remedy, where no other signer is left.
    ensure!(cluster.try_cli(0, &["leave", "--clean"])?.stderr.is_empty());
    cluster.kill_agent(0)?;
    cluster.cli(1, &["identity", "recover", "n2"])?;
    cluster.cli(1, &["node", "remove", "n1"])?;
    join(&mut cluster, 0, 1)?;
    cluster.wait_no_problem(0)?;
    let left = cluster.try_cli(1, &["leave", "--clean"])?;
    ensure!(left.status.success() && left.stderr.contains("only signer"), "{}", left.stderr);
    Ok(())
}

#[test]
fn a_node_that_was_off_accepts_its_reinstalled_peers() -> Result<()> {
    let mut cluster = founded("id-away", 3, 3)?;
    cluster.cli(0, &["node", "promote", "n2"])?;
    cluster.kill_agent(2)?;
    for (node, signer, name) in [(0, 1, "n1"), (1, 0, "n2")] {
        wipe(&mut cluster, node)?;
        cluster.cli(signer, &["node", "remove", name])?;
        join_as_signer(&mut cluster, node, signer)?;
    }
    cluster.start_agent(2)?;
    (0..3).try_for_each(|node| wait_members(&cluster, node, "n1 n2 n3"))
}

#[test]
fn signers_that_demote_each_other_say_so_until_a_token_decides() -> Result<()> {
    let mut cluster = founded("id-split", 2, 2)?;
    cluster.cli(0, &["node", "promote", "n2"])?;
    split(&cluster, &[0], &[1])?;
    refuses(&cluster, 0, &["node", "demote", "n2"], "is unreachable")?;
    for (node, other) in [(0, "n2"), (1, "n1")] {
        cluster.cli(node, &["node", "demote", other, "--force"])?;
    }
    cluster.lab.heal_all()?;
    cluster.wait_problem(
        0,
        "n2 reject some of each other's admissions and removals; this node's signers: n1",
    )?;
    cluster.wait_problem(1, "this node's signers: n2")?;

    cluster.kill_agent(1)?;
    join(&mut cluster, 1, 0)?;
    refuses(&cluster, 1, &["join-token"], "run the command on n1")?;
    cluster
        .wait_for(0, "n2 confirms", &["identity"], |list| list["nodes"][1]["confirmed"] == true)?;
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))
}

#[test]
fn a_signer_that_has_lost_its_name_is_listed_and_can_be_removed() -> Result<()> {
    let mut cluster = founded("id-hidden", 4, 2)?;
    cluster.cli(0, &["node", "promote", "n2"])?;
    split(&cluster, &[0, 2], &[1, 3])?;
    join(&mut cluster, 2, 0)?;
    let token = token(&cluster, 1, &["--signer"])?;
    cluster.start_agent_with(3, &["--join-token", &token, "--name", "n3"])?;
    cluster.wait_for(1, "its admission", &["identity"], |it| names(&it["nodes"]) == "n1 n2 n3")?;
    cluster.kill_agent(3)?;
    cluster.lab.heal_all()?;
    let problem = cluster.wait_problem(0, "can still admit and remove nodes")?;
    let list = cluster.json(0, &["identity"])?;
    let key = list["hidden_signers"][0]["key"].as_str().context("it is not listed")?;
    ensure!(problem.ends_with(&format!("`portolan node remove {key}` on a signer")), "{problem}");
    cluster.cli(0, &["node", "remove", key])?;
    let list = cluster.json(0, &["identity"])?;
    ensure!(list["hidden_signers"] == json!([]) && names(&list["nodes"]) == "n1 n2 n3", "{list:#}");
    Ok(())
}

#[test]
fn a_restored_signer_does_not_take_a_used_token_again() -> Result<()> {
    let mut cluster = founded("id-revive", 4, 2)?;
    let used = token(&cluster, 0, &[])?;
    let backup = identity_file(&cluster, 0)?;
    cluster.start_agent_with(2, &["--join-token", &used])?;
    wait_members(&cluster, 1, "n1 n2 n3")?;
    cluster.kill_agent(0)?;
    restore_disk(&cluster, 0, &backup)?;
    cluster.start_agent(0)?;
    does_not_start(&mut cluster, 3, &["--join-token", &used], "node n1 refused")?;
    wait_members(&cluster, 0, "n1 n2 n3")?;
    join(&mut cluster, 3, 0).map(drop)
}
