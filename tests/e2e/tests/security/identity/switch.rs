//! The move of a running cluster from its shared key to identities.

use std::fs;

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE,
    stream::{PacedStream, echo_server},
};
use portolan_testbed::{LoadOptions, wait_until};
use serde_json::json;

use super::{WEB, refuses, restore_disk, wait_members};

#[test]
fn one_command_moves_a_cluster_under_load() -> Result<()> {
    let mut cluster = Cluster::with_stack(
        "id-switch",
        Options::nodes(3),
        "services: {web: {ports: ['8080:80']}, echo: {ports: ['9000:90']}}\n",
    )?;
    let (_web, echo) = (cluster.whoami("web2", 1, "web")?, cluster.task("echo2", 1, "echo")?);
    let _echo = echo_server(&echo.netns, 90)?;
    cluster.wait_healthy_everywhere("web", 1)?;
    cluster.wait_healthy_everywhere("echo", 1)?;
    refuses(&cluster, 0, &["node", "remove", "n3"], "`portolan identity on`")?;
    refuses(&cluster, 0, &["join-token", "--quiet"], "`portolan identity on`")?;

    cluster.kill_agent(2)?;
    refuses(&cluster, 0, &["identity", "on"], "node n3 is unreachable")?;
    ensure!(cluster.json(1, &["identity"])?["cluster"].is_null());
    cluster.start_agent(2)?;
    cluster.wait_ready()?;

    let downs = |cluster: &Cluster| -> Result<Vec<f64>> {
        (0..3).map(|node| cluster.metric(node, "portolan_gossip_downs_total", &[])).collect()
    };
    let before = downs(&cluster)?;
    let load = cluster.load(cluster.node(0).at(8080), LoadOptions::per_second(100))?;
    let stream = PacedStream::start(&cluster.client, cluster.node(2).at(9000))?;
    stream.goes_on(5)?;
    ensure!(cluster.json(0, &["identity", "on"])?["unconfirmed"] == json!([]));
    cluster.apply(2, &WEB.replace("web", "late").replace("8080", "8081"))?;
    cluster.wait_healthy_everywhere("late", 0)?;
    for node in 0..3 {
        ensure!(cluster.json(node, &["status"])?["encryption"] == "on, a key for each node");
        cluster.cli(node, &["netcheck"])?;
    }
    let answers = load.answers();
    wait_until(PATIENCE, "more answers", || Ok((load.answers() > answers + 100).then_some(())))?;
    stream.goes_on(5)?;
    stream.stop()?;
    load.stop()?.without_failures()?;
    ensure!(downs(&cluster)? == before, "a member was taken for down");

    // The shared key brings no node back, and the others start as before.
    cluster.cli(0, &["node", "remove", "n3"])?;
    (0..3).try_for_each(|node| cluster.kill_agent(node))?;
    fs::remove_dir_all(cluster.file(2, "state"))?;
    (0..3).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_problem(2, "refuses the shared key")?;
    (0..2).try_for_each(|node| wait_members(&cluster, node, "n1 n2"))
}

#[test]
fn a_node_that_is_left_out_needs_a_token() -> Result<()> {
    let mut cluster = Cluster::start("id-without", Options::nodes(3))?;
    cluster.cli(1, &["identity", "on", "--without", "n3"])?;
    wait_members(&cluster, 0, "n1 n2")?;
    cluster.wait_problem(2, "refuses the shared key")?;
    cluster.kill_agent(2)?;
    super::join(&mut cluster, 2, 1)?;
    (0..3).try_for_each(|node| wait_members(&cluster, node, "n1 n2 n3"))
}

#[test]
fn a_move_that_a_full_disk_has_stopped_ends_by_itself() -> Result<()> {
    let mut cluster = Cluster::prepare("id-stuck", Options::nodes(2))?;
    // n2 has a key to offer, and cannot write its admission, because a directory is in the way of the new file.
    let key = json!({"name": "n2", "key": format!("{}a2s=", "a2tr".repeat(10))});
    restore_disk(
        &cluster,
        1,
        &json!({"format": 1, "next_key": key, "invitations": {}}).to_string(),
    )?;
    let obstacle = cluster.file(1, "state/identity.json.new");
    fs::create_dir(&obstacle)?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    let socket = cluster.file(0, "agent.sock");
    let mut command = cluster.node(0).command(cluster.program(0)?);
    let _command =
        cluster.node(0).spawn(command.args(["identity", "on", "--socket"]).arg(socket))?;
    cluster.wait_problem(0, "not confirmed: n1, n2")?;
    cluster.wait_problem(1, "identity.json")?;

    // The two nodes still talk, also after the founder has crashed.
    cluster.kill_agent(0)?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    fs::remove_dir(obstacle)?;
    for node in 0..2 {
        cluster.wait_for(node, "the end of the move", &["status"], |status| {
            status["encryption"] == "on, a key for each node" && status["problems"] == json!([])
        })?;
    }
    Ok(())
}
