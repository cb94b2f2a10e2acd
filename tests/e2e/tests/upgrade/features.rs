//! The features that need every node, in a cluster with both versions. Each version commands the other one.

use std::{fs, net::Ipv4Addr, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, answers::each, rows};
use portolan_testbed::{Protocol, wait_until};
use serde_json::Value;

use crate::{path_in, stack};

/// The node with this version, and the one with the earlier version.
const NEW: usize = 0;
const OLD: usize = 1;
/// The node that gets a command, and the one that has to follow.
const DIRECTIONS: [[usize; 2]; 2] = [[NEW, OLD], [OLD, NEW]];

const WITH_CANARY: &str = "
services:
  web:
    ports: ['8080:80']
  next:
    x-portolan: {canary_of: web, share: 50%}
";

#[test]
#[ignore = "needs an earlier version of the program: `make test-upgrade` builds it"]
fn both_versions_share_canaries_block_lists_cordons_and_events() -> Result<()> {
    let mut cluster = start("upboth")?;
    cluster.apply(OLD, WITH_CANARY)?;
    let _web = cluster.whoami("web", OLD, "web")?;
    cluster.wait_served("web", 1)?;
    let _next = cluster.whoami("next", NEW, "next")?;
    for node in [NEW, OLD] {
        wait_until(PATIENCE, "the canary gets half of the clients", || {
            let answers = cluster.answers(cluster.node(node).at(8080), Protocol::Tcp, 20)?;
            Ok((answers == each(&["next", "web"], 10)).then_some(()))
        })?;
    }
    for [commanding, following] in DIRECTIONS {
        shares_lists_and_exemptions(&cluster, commanding, following)?;
        obeys_a_cordon(&cluster, commanding, following)?;
    }
    the_earlier_version_loads_a_long_list(&cluster)?;
    for node in [NEW, OLD] {
        cluster.wait_for(node, "an event that both have seen", &["events"], |history| {
            rows(&history["events"]).any(|event| rows(&event["seen_by"]).count() == 2)
        })?;
        cluster.wait_no_problem(node)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs an earlier version of the program: `make test-upgrade` builds it"]
fn an_address_follows_its_task_to_the_other_version() -> Result<()> {
    let address = Ipv4Addr::new(10, 77, 0, 200);
    let mut cluster = start("updraw")?;
    let options = format!("address: {address}, local_first: true");
    cluster.apply(
        NEW,
        &format!("services: {{web: {{ports: ['8080:80'], x-portolan: {{{options}}}}}}}"),
    )?;
    let holder = cluster.wait_holder(address.into())?;
    let other = 1 - holder;
    let _task = cluster.whoami("web", other, "web")?;
    cluster.wait_served("web", 1)?;

    // The address moves once the tasks have been unchanged for 30 s.
    let has_moved = |addresses: &Value| addresses[0]["moved"]["reason"] == "local_first";
    cluster.wait_within(Duration::from_mins(1), holder, "the move", &["addresses"], has_moved)?;
    ensure!(cluster.wait_holder(address.into())? == other);
    Ok(())
}

#[test]
#[ignore = "needs an earlier version of the program: `make test-upgrade` builds it"]
fn a_signer_of_either_version_restricts_a_worker_of_the_other() -> Result<()> {
    for [signer, worker] in DIRECTIONS {
        let mut cluster = start("limit")?;
        cluster.cli(signer, &["identity", "on"])?;
        cluster.cli(signer, &["identity", "restrict", "on"])?;
        cluster.wait_for(worker, "the restriction", &["identity"], |identities| {
            identities["restricts_workers"] == true
        })?;
        cluster.apply(signer, &stack("web", 8080))?;
        cluster.wait_healthy(worker, "web", 0)?;
        let _task = cluster.whoami("a", worker, "web")?;
        cluster.wait_served("web", 1)?;
        cluster.answered_by(cluster.node(signer).at(8080), Protocol::Tcp, "a")?;

        let range = cluster.try_cli(worker, &["ban", "192.0.2.0/24"])?;
        ensure!(!range.status.success() && range.stderr.contains("manager"), "{range:?}");
        confirmed(&cluster, worker, &["ban", "192.0.2.7"])?;
        cluster.wait_for(signer, "the worker's ban", &["bans"], |bans| {
            bans[0]["range"] == "192.0.2.7/32"
        })?;
    }
    Ok(())
}

/// Bans and lifts on both versions, in a cluster of three. Leaves one ban.
pub(crate) fn both_versions_share_bans(cluster: &Cluster) -> Result<()> {
    confirmed(cluster, NEW, &["ban", "192.0.2.7", "192.0.2.8"])?;
    confirmed(cluster, OLD, &["ban", "192.0.2.9"])?;
    confirmed(cluster, OLD, &["unban", "192.0.2.8"])?;
    confirmed(cluster, NEW, &["unban", "192.0.2.9"])?;
    for node in 0..3 {
        cluster.wait_for(node, "one ban", &["bans"], |bans| rows(bans).count() == 1)?;
    }
    Ok(())
}

fn start(prefix: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(prefix, Options::nodes(2).plane(Plane::Ebpf))?;
    cluster.install(OLD, &path_in("PORTOLAN_PREVIOUS")?)?;
    cluster.start_agent(NEW)?;
    cluster.start_agent(OLD)?;
    cluster.wait_ready()?;
    Ok(cluster)
}

/// Runs a command that warns of each node that does not confirm it.
fn confirmed(cluster: &Cluster, node: usize, command: &[&str]) -> Result<()> {
    let output = cluster.try_cli(node, command)?.success()?;
    ensure!(output.stderr.is_empty(), "{command:?}: {output:?}");
    Ok(())
}

fn shares_lists_and_exemptions(
    cluster: &Cluster,
    commanding: usize,
    following: usize,
) -> Result<()> {
    let client = cluster.client.ipv4().to_string();
    let wait_let_in = |expected: bool| {
        wait_until(PATIENCE, format!("the client gets in: {expected}"), || {
            let answer = cluster.ask(cluster.node(following).at(8080), Protocol::Tcp);
            Ok((answer.is_ok() == expected).then_some(()))
        })
    };
    let file = cluster.file(commanding, "list.txt");
    fs::write(&file, "192.0.2.0/24\n198.51.100.7\n")?;
    cluster.cli(commanding, &["ban", "--list", "drop", "-f", &file.to_string_lossy()])?;
    let wait_listed = |expected: bool| {
        wait_until(PATIENCE, format!("an address is on the list: {expected}"), || {
            let explained = cluster.try_cli(following, &["explain", "198.51.100.7"])?.stdout;
            let is_listed = explained.contains("on the block list drop");
            Ok((!explained.is_empty() && is_listed == expected).then_some(()))
        })
    };
    wait_listed(true)?;
    confirmed(cluster, following, &["unban", "--list", "drop"])?;
    wait_listed(false)?;

    confirmed(cluster, commanding, &["ban", &client])?;
    wait_let_in(false)?;
    confirmed(cluster, commanding, &["ban", "--exempt", &client])?;
    wait_let_in(true)?;
    confirmed(cluster, following, &["unban", &client])?;
    confirmed(cluster, following, &["unban", "--exempt", &client])
}

/// A long list passes between the nodes in many parts.
fn the_earlier_version_loads_a_long_list(cluster: &Cluster) -> Result<()> {
    let first = Ipv4Addr::new(11, 0, 0, 0).to_bits();
    let lines = (0..=200_000).map(|number| format!("{}\n", Ipv4Addr::from(first + 2 * number)));
    let file = cluster.file(OLD, "long.txt");
    fs::write(&file, lines.collect::<String>())?;
    cluster.cli(OLD, &["ban", "--list", "long", "-f", &file.to_string_lossy()])?;
    wait_until(Duration::from_mins(2), "this version has the list", || {
        let explained = cluster.try_cli(NEW, &["explain", "11.0.0.2"])?.stdout;
        Ok(explained.contains("on the block list long").then_some(()))
    })?;
    cluster.cli(OLD, &["unban", "--list", "long"]).map(drop)
}

fn obeys_a_cordon(cluster: &Cluster, commanding: usize, following: usize) -> Result<()> {
    let name = cluster.node(following).label();
    let wait_ready = |expected: bool| {
        wait_until(PATIENCE, format!("{name} is ready: {expected}"), || {
            let is_ready = cluster.metric(following, "portolan_node_ready", &[])? > 0.0;
            Ok((is_ready == expected).then_some(()))
        })
    };
    cluster.cli(commanding, &["node", "cordon", name])?;
    wait_ready(false)?;
    // The other version has to say that it is not ready.
    let last = cluster.try_cli(commanding, &["node", "cordon"])?;
    ensure!(!last.status.success() && last.stderr.contains("is ready"), "{last:?}");
    cluster.cli(commanding, &["node", "uncordon", name])?;
    wait_ready(true)
}
