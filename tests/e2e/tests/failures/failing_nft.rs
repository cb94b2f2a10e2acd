//! An `nft` or `iptables` that stops working on a node that already serves.

use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, Task, links::imitate_docker, rows};
use portolan_testbed::{Protocol, wait_until};
use serde_json::{Value, json};

fn stack(options: &str) -> String {
    format!("services: {{web: {{ports: ['8080:80', '8080:80/udp'], x-portolan: {{{options}}}}}}}")
}

/// Lists rules, but changes none.
const BROKEN_NFT: &str = r#"#!/bin/sh
case "$*" in *list*) PATH=${PATH#*:} exec nft "$@" ;; esac
exit 1
"#;

/// Lists rules, but never finishes a change.
const HANGING_NFT: &str = r#"#!/bin/sh
case "$*" in *list*) PATH=${PATH#*:} exec nft "$@" ;; esac
exec sleep 30
"#;

/// Records the time of its last call. Only the IPv4 program works.
const BROKEN_FOR_IPV6: &str = r#"#!/bin/sh
touch "$0.last"
case $0 in */ip6tables*) exit 1 ;; esac
PATH=${PATH#*:} exec "${0##*/}" "$@"
"#;

/// Fails for longer than the node's links take to settle, so that nothing but a retry calls it afterwards.
const BROKEN_FOR_A_WHILE: &str = r#"#!/bin/sh
[ -e "$0.first" ] || touch "$0.first"
[ $(($(date +%s) - $(stat -c %Y "$0.first"))) -ge 8 ] || exit 1
PATH=${PATH#*:} exec "${0##*/}" "$@"
"#;

/// Never finishes its first call.
const HANGS_ONCE: &str = r#"#!/bin/sh
[ -e "$0.first" ] || { touch "$0.first"; exec sleep 30; }
PATH=${PATH#*:} exec "${0##*/}" "$@"
"#;

/// Cannot get the lock to list Portolan's chain.
const LOCKED: &str = r#"#!/bin/sh
case "$*" in *"-S PORTOLAN") exit 4 ;; esac
PATH=${PATH#*:} exec "${0##*/}" "$@"
"#;

const RESTORE_PROGRAMS: [&str; 2] = ["iptables-nft-restore", "ip6tables-nft-restore"];

/// Starts a node with one task, and waits until it has no problem.
fn started(name: &str, plane: Plane) -> Result<(Cluster, Task)> {
    let under = ["sh", "-c", r#"PATH=${4%/key}:$PATH exec "$@""#, "sh"].map(str::to_owned);
    let options = Options::nodes(1).plane(plane).under(under.into());
    let (cluster, [task]) = Cluster::with_web(name, options, &stack(""), [0])?;
    cluster.wait_no_problem(0)?;
    Ok((cluster, task))
}

fn replace_program(cluster: &Cluster, name: &str, script: &str) -> Result<()> {
    let next = cluster.file(0, "next");
    fs::write(&next, script)?;
    fs::set_permissions(&next, fs::Permissions::from_mode(0o755))?;
    Ok(fs::rename(next, cluster.file(0, name))?)
}

/// Adds a rule that only the kernel can apply, so that the fast path needs the gate, and the relay a chain of its own.
fn restrict(cluster: &Cluster) -> Result<()> {
    imitate_docker(cluster.node(0))?;
    let rule = "iptables-nft -A DOCKER-USER -m mark --mark 0x7 -j DROP";
    cluster.node(0).run(rule.split(' ')).map(drop)
}

/// Declares a service that the packet filter cannot take.
fn fail_filter(cluster: &Cluster, nft: &str) -> Result<()> {
    replace_program(cluster, "nft", nft)?;
    cluster.apply(0, "services: {other: {ports: ['8081:80']}}")?;
    wait_code(cluster, "overlay_failed")
}

fn has_code(status: &Value, code: &str) -> bool {
    rows(&status["findings"]).any(|it| it["code"] == code)
}

fn wait_code(cluster: &Cluster, code: &str) -> Result<()> {
    cluster.wait_for(0, code, &["status"], |status| has_code(status, code)).map(drop)
}

#[test]
fn a_node_stays_ready_if_its_packet_filter_cannot_be_updated() -> Result<()> {
    let (cluster, _task) = started("nftready", Plane::Relay)?;
    fail_filter(&cluster, BROKEN_NFT)?;

    let status = cluster.json(0, &["status"])?;
    ensure!(status["waiting_for"] == json!([]), "{status}");
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "a1")
}

#[test]
fn a_node_is_not_ready_if_it_has_also_lost_the_earlier_rules() -> Result<()> {
    for loss in ["flush ruleset", "flush table inet portolan_overlay"] {
        let (cluster, _task) = started("nftlost", Plane::Relay)?;
        fail_filter(&cluster, BROKEN_NFT)?;
        cluster.node(0).run(["nft", loss])?;
        cluster.wait_for(0, loss, &["status"], |it| rows(&it["not_ready"]).next().is_some())?;

        fs::remove_file(cluster.file(0, "nft"))?;
        cluster.wait_for(0, "it is ready", &["status"], |it| it["not_ready"] == json!([]))?;
        cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "a1")?;
    }
    Ok(())
}

#[test]
fn a_node_is_not_ready_if_its_rules_are_flushed_while_nft_hangs() -> Result<()> {
    let (cluster, _task) = started("nfthang", Plane::Relay)?;
    fail_filter(&cluster, HANGING_NFT)?;
    let status = cluster.json(0, &["status"])?;
    ensure!(status["not_ready"] == json!([]), "{status}");

    cluster.node(0).run(["nft", "flush table inet portolan_overlay"])?;
    let is_unready = |status: &Value| rows(&status["not_ready"]).next().is_some();
    cluster.wait_for(0, "it is not ready", &["status"], is_unready).map(drop)
}

#[test]
fn a_failed_change_of_a_task_that_is_taken_back_leaves_no_problem() -> Result<()> {
    let (cluster, _task) = started("nftback", Plane::Relay)?;
    fail_filter(&cluster, BROKEN_NFT)?;
    cluster.apply(0, &stack("udp_idle_timeout: 1m"))?;
    wait_code(&cluster, "task_failed")?;

    cluster.apply(0, &stack(""))?;
    fs::remove_file(cluster.file(0, "nft"))?;
    cluster.wait_no_problem(0)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Udp, "a1")
}

#[test]
fn a_gate_that_failed_and_is_no_longer_needed_leaves_no_problem() -> Result<()> {
    let (cluster, _task) = started("nftgate", Plane::Ebpf)?;
    replace_program(&cluster, "nft", BROKEN_NFT)?;
    restrict(&cluster)?;
    wait_code(&cluster, "netfilter_failed")?;

    cluster.apply(0, "services: {web: {}}")?;
    let is_gone =
        |status: &Value| status["findings"].is_array() && !has_code(status, "netfilter_failed");
    cluster.wait_for(0, "the gate's error is gone", &["status"], is_gone).map(drop)
}

#[test]
fn the_relay_serves_again_when_iptables_recovers() -> Result<()> {
    let (cluster, _task) = started("nftuser", Plane::Relay)?;
    for name in RESTORE_PROGRAMS {
        replace_program(&cluster, name, BROKEN_FOR_A_WHILE)?;
    }
    restrict(&cluster)?;
    wait_code(&cluster, "netfilter_failed")?;

    cluster.wait_no_problem(0)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "a1")
}

#[test]
fn a_healthy_chain_is_not_rewritten_while_the_other_iptables_fails() -> Result<()> {
    let (cluster, _task) = started("nfthalf", Plane::Relay)?;
    for name in RESTORE_PROGRAMS {
        replace_program(&cluster, name, BROKEN_FOR_IPV6)?;
    }
    restrict(&cluster)?;
    wait_code(&cluster, "netfilter_failed")?;

    let last_call = |name: &str| cluster.file(0, &format!("{name}.last")).metadata()?.modified();
    wait_until(PATIENCE, "only the failing program is tried again", || {
        let [healthy, failing] = RESTORE_PROGRAMS.map(last_call);
        Ok((failing? > healthy? + Duration::from_secs(5)).then_some(()))
    })
}

#[test]
fn a_hanging_iptables_delays_no_ban_and_is_tried_again() -> Result<()> {
    let (cluster, _task) = started("iphang", Plane::Relay)?;
    replace_program(&cluster, RESTORE_PROGRAMS[0], HANGS_ONCE)?;
    restrict(&cluster)?;
    let first_call = cluster.file(0, &format!("{}.first", RESTORE_PROGRAMS[0]));
    wait_until(PATIENCE, "iptables hangs", || Ok(first_call.exists().then_some(())))?;

    cluster.cli(0, &["ban", "192.0.2.1"])?;
    let status = cluster.json(0, &["status"])?;
    ensure!(!has_code(&status, "netfilter_failed"), "the ban has waited for the timeout");

    wait_code(&cluster, "netfilter_failed")?;
    cluster.wait_no_problem(0)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "a1")
}

#[test]
fn a_chain_that_cannot_be_listed_does_not_count_as_removed() -> Result<()> {
    let (cluster, _task) = started("iplock", Plane::Relay)?;
    restrict(&cluster)?;
    wait_until(PATIENCE, "the chain exists", || {
        cluster.node(0).run("iptables-nft -C INPUT -j PORTOLAN".split(' ')).map(Some)
    })?;
    replace_program(&cluster, "iptables-nft", LOCKED)?;
    ensure!(!cluster.try_cli(0, &["leave", "--clean"])?.status.success());
    Ok(())
}
