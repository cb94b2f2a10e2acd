//! Clusters in which each node has its own key, as docs/security.md describes them.

mod removal;
mod restore;
mod signers;
mod switch;
mod tokens;
mod workers;

use std::fs;

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE};
use serde_json::Value;

const WEB: &str = "services: {web: {ports: ['8080:80']}}\n";

/// Creates machines whose agents get neither a key nor an address to join.
fn machines(prefix: &str, nodes: usize) -> Result<Cluster> {
    Cluster::prepare(prefix, Options { shared_key: false, ..Options::nodes(nodes) })
}

/// Founds a cluster on n1, and joins the first `members` of `nodes` machines to it.
fn founded(prefix: &str, nodes: usize, members: usize) -> Result<Cluster> {
    let mut cluster = machines(prefix, nodes)?;
    cluster.start_agent_with(0, &["--new-cluster"])?;
    cluster.wait_node_ready(0)?;
    for node in 1..members {
        join(&mut cluster, node, 0)?;
    }
    cluster.wait_ready()?;
    Ok(cluster)
}

fn token(cluster: &Cluster, signer: usize, options: &[&str]) -> Result<String> {
    Ok(cluster.cli(signer, &[&["join-token", "-q"], options].concat())?.trim().to_owned())
}

/// Starts an agent with a new token, and returns the token.
fn join(cluster: &mut Cluster, node: usize, signer: usize) -> Result<String> {
    let token = token(cluster, signer, &[])?;
    cluster.start_agent_with(node, &["--join-token", &token])?;
    cluster.wait_node_ready(node)?;
    Ok(token)
}

/// Checks that an agent ends at its start, with these words.
fn does_not_start(cluster: &mut Cluster, node: usize, args: &[&str], words: &str) -> Result<()> {
    cluster.start_agent_with(node, args)?;
    let agent = cluster.agent(node)?;
    let (status, log) = (agent.wait(PATIENCE)?, agent.log_text()?);
    ensure!(!status.success() && log.contains(words), "{status}, and not '{words}' in: {log}");
    cluster.kill_agent(node)
}

/// Checks that a command exits with 1, with these words.
fn refuses(cluster: &Cluster, node: usize, args: &[&str], words: &str) -> Result<()> {
    let output = cluster.try_cli(node, args)?;
    ensure!(
        output.status.code() == Some(1) && output.stderr.contains(words),
        "{args:?}: {}",
        output.stderr
    );
    Ok(())
}

/// Returns the names in a list of nodes, in order and joined by spaces.
fn names(rows: &Value) -> String {
    let mut names: Vec<_> =
        rows.as_array().into_iter().flatten().filter_map(|row| row["name"].as_str()).collect();
    names.sort_unstable();
    names.join(" ")
}

/// Waits until a node lists exactly these members, and all are alive.
fn wait_members(cluster: &Cluster, node: usize, expected: &str) -> Result<()> {
    let is_up = |row: &Value| row["membership"] == "alive" && row["state"] == "up";
    let right =
        |rows: &Value| names(rows) == expected && rows.as_array().into_iter().flatten().all(is_up);
    cluster.wait_for(node, expected, &["nodes"], right).map(drop)
}

/// Returns the content of a node's identity file.
fn identity_file(cluster: &Cluster, node: usize) -> Result<String> {
    fs::read_to_string(cluster.file(node, "state/identity.json")).context("no identity")
}

/// Replaces a node's state by nothing but an identity file.
fn restore_disk(cluster: &Cluster, node: usize, identity: &str) -> Result<()> {
    // A machine that never ran an agent has no state.
    drop(fs::remove_dir_all(cluster.file(node, "state")));
    fs::create_dir(cluster.file(node, "state"))?;
    Ok(fs::write(cluster.file(node, "state/identity.json"), identity)?)
}
