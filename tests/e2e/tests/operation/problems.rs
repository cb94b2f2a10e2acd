//! The problems of a whole cluster, the readiness of a node that is shut out, and the logs of ordinary events.

#![expect(clippy::indexing_slicing, reason = "a test of missing JSON has failed")]

use std::{net::IpAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, HTTP_PORT, Options, PATIENCE, Plane, floating::has_address};
use portolan_testbed::{Signal, http_get, wait_until};
use serde_json::{Value, json};

const WEB: &str = "services: {web: {ports: ['8080:80']}}\n";

/// Waits until `portolan problems` on n1 has a problem with a code and these nodes. Returns its whole answer.
fn wait_reported(cluster: &Cluster, code: &str, nodes: &[&str]) -> Result<Value> {
    wait_until(PATIENCE, format!("{nodes:?} report {code}"), || {
        let output = cluster.try_cli(0, &["problems", "--format", "json"])?;
        let all: Value = serde_json::from_str(&output.stdout)?;
        let rows = all["problems"].as_array().context("no list")?;
        let found: Vec<&Value> = rows.iter().filter(|row| row["code"] == code).collect();
        ensure!(matches!(found[..], [row] if row["nodes"] == json!(nodes)), "{all:#}");
        ensure!(output.status.code() == Some(1));
        Ok(Some(all))
    })
}

/// Waits for a status of `/readyz`, and checks that `portolan status` and the metric agree.
fn wait_readiness(cluster: &Cluster, node: usize, status: u16, words: &str) -> Result<()> {
    wait_until(PATIENCE, format!("/readyz of n{} says {status}", node + 1), || {
        let response =
            http_get(&cluster.client, &format!("{}/readyz", cluster.node(node).at(HTTP_PORT)))?;
        ensure!(response.status == status && response.body.contains(words), "{}", response.body);
        Ok(Some(()))
    })?;
    let is_ready = status == 200;
    ensure!(cluster.cli(node, &["status"])?.contains("Ready       yes") == is_ready);
    ensure!((cluster.metric(node, "portolan_node_ready", &[])? > 0.0) == is_ready);
    Ok(())
}

/// Founds a cluster of three nodes with identities.
fn founded(prefix: &str, plane: Plane) -> Result<Cluster> {
    // The limit of open files of a test machine may be too low for the default.
    let options = Options::nodes(3).plane(plane).args(&["--max-connections", "100"]);
    let mut cluster = Cluster::prepare(prefix, Options { shared_key: false, ..options })?;
    cluster.start_agent_with(0, &["--new-cluster"])?;
    cluster.wait_node_ready(0)?;
    cluster.apply(0, WEB)?;
    for node in 1..3 {
        let token = cluster.cli(0, &["join-token", "-q"])?;
        cluster.start_agent_with(node, &["--join-token", token.trim()])?;
    }
    cluster.wait_ready()?;
    Ok(cluster)
}

#[test]
fn any_node_shows_each_problem_of_the_cluster_once() -> Result<()> {
    let mut cluster = Cluster::start("problems", Options::nodes(3))?;
    ensure!(cluster.cli(0, &["problems"])? == "No problems on 3 nodes\n");
    let mut squatter = cluster.node(1).command(cluster.program(1)?);
    let _squatter =
        cluster.node(1).spawn(squatter.args(["whoami", "--http", "8080"]))?.listening(8080)?;
    cluster.apply(0, WEB)?;
    wait_reported(&cluster, "port_not_served", &["n2"])?;
    ensure!(cluster.metric(1, "portolan_node_findings", &["port_not_served", "error"])? > 0.0);

    // The kernel of a starved agent still accepts connections.
    cluster.agent(2)?.signal(Signal::STOP)?;
    let all = wait_reported(&cluster, "member_down", &["n1", "n2"])?;
    ensure!(
        all["answered"] == json!(["n1", "n2"]) && all["unanswered"][0]["node"] == "n3",
        "{all:#}"
    );
    ensure!(all["unanswered"].to_string().contains("check the load"), "{all:#}");
    cluster.kill_agent(2)?;
    let shown = cluster.try_cli(0, &["problems"])?.stdout;
    println!("{shown}");
    ensure!(shown.contains("error member_down, reported by n1, n2\n"));
    ensure!(shown.ends_with("; no answer from n3\n"));
    ensure!(shown.contains("has stopped or is still starting") && !shown.contains("firewall"));
    Ok(())
}

#[test]
fn a_removed_node_is_not_ready_and_a_reinstalled_one_harms_nobody() -> Result<()> {
    let mut cluster = founded("removed", Plane::Relay)?;
    let ip: IpAddr = [10, 77, 0, 200].into();
    // n3 declares the address, and so still knows it when it is alone.
    cluster.cli(2, &["address", "add", &ip.to_string(), "--nodes", "n3"])?;
    ensure!(cluster.wait_holder(ip)? == 2);
    cluster.cli(0, &["node", "remove", "n3"])?;
    wait_readiness(&cluster, 2, 503, "this node was removed")?;
    wait_until(PATIENCE, "n3 gives up the address", || {
        Ok((!has_address(cluster.node(2), ip)?).then_some(()))
    })?;

    cluster.kill_agent(1)?;
    std::fs::remove_dir_all(cluster.file(1, "state"))?;
    cluster.start_agent_with(1, &["--new-cluster"])?;
    cluster.wait_problem(0, "does not accept this node as a member")?;
    wait_readiness(&cluster, 0, 200, "ready")
}

#[test]
fn a_node_that_its_members_refuse_is_not_ready() -> Result<()> {
    let mut cluster = Cluster::start("refused", Options::nodes(3))?;
    cluster.cli(0, &["identity", "on", "--without", "n3"])?;
    wait_readiness(&cluster, 2, 503, "the cluster refuses this node")?;
    let status = cluster.cli(2, &["status"])?;
    ensure!(!status.contains("firewall"), "{status}");
    wait_readiness(&cluster, 0, 200, "ready")?;
    cluster.kill_agent(2)?;
    let token = cluster.cli(0, &["join-token", "-q"])?;
    cluster.start_agent_with(2, &["--join-token", token.trim()])?;
    wait_readiness(&cluster, 2, 200, "ready")
}

#[test]
fn a_start_a_join_and_a_drain_log_no_warning() -> Result<()> {
    let mut cluster = founded("quiet", Plane::Ebpf)?;
    let _tasks = [cluster.whoami("a1", 0, "web")?, cluster.whoami("a2", 1, "web")?];
    cluster.wait_served("web", 2)?;
    cluster.cli(1, &["node", "drain"])?;
    cluster.wait_served("web", 1)?;
    cluster.cli(1, &["node", "activate"])?;
    cluster.wait_served("web", 2)?;
    let mut logs = cluster.agent(2)?.log_text()?;
    cluster.stop_agent(2, Duration::from_secs(30))?;
    cluster.start_agent(2)?;
    cluster.wait_ready()?;
    cluster.reload(1)?;
    cluster.wait_served("web", 2)?;
    for node in 0..3 {
        logs += &cluster.agent(node)?.log_text()?;
    }
    let warnings: Vec<&str> =
        logs.lines().filter(|it| it.contains(" WARN ") || it.contains(" ERROR ")).collect();
    ensure!(warnings.is_empty(), "{}", warnings.join("\n"));
    Ok(())
}
