//! A client gets in if Docker alone would let it in, and if no rule drops the port by name (docs/host.md). The
//! tests create Docker's chains as Docker does, with both back ends of iptables.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, on_both_planes};
use portolan_testbed::{Node, Protocol, wait_until};

const STACK: &str = "services: {web: {ports: ['8080:80', '8081:80']}}\n";
const BACK_ENDS: [&str; 2] = ["iptables-nft", "iptables-legacy"];

on_both_planes! {
    clients_that_docker_user_drops_get_no_answer,
    rules_that_only_the_kernel_can_apply_are_applied,
}

/// Runs a program on the first node. Spaces separate its arguments.
fn run(cluster: &Cluster, program: &str, line: &str) -> Result<()> {
    let words = [program].into_iter().chain(line.split(' '));
    cluster.node(0).run(words)?;
    Ok(())
}

/// Returns true if a client gets an answer within a second.
fn is_served(cluster: &Cluster, client: &Node, port: u16) -> Result<bool> {
    let url = format!("http://{}/", cluster.node(0).at(port));
    let line = ["curl", "-sS", "--max-time", "1", &url];
    Ok(client.output(line)?.status.success())
}

fn clients_that_docker_user_drops_get_no_answer(plane: Plane) -> Result<()> {
    let (cluster, _task) = Cluster::with_web("duser", Options::nodes(2).plane(plane), STACK, [1])?;
    let (one, other) = (&cluster.client, cluster.lab.client("c2")?);
    for program in BACK_ENDS {
        let iptables = |line: &str| run(&cluster, program, line);
        iptables("-N DOCKER-USER")?;
        iptables("-I FORWARD -j DOCKER-USER")?;
        // The example of Docker's documentation.
        iptables(&format!("-I DOCKER-USER -i eth0 ! -s {} -j DROP", other.ipv4()))?;
        wait_until(PATIENCE, "one client is kept out", || {
            Ok((!is_served(&cluster, one, 8080)?).then_some(()))
        })?;
        ensure!(is_served(&cluster, &other, 8080)?, "{program}: the other client, too");
        iptables("-F DOCKER-USER")?;
        iptables(&format!("-A DOCKER-USER -s {} -p tcp --dport 8081 -j DROP", one.ipv4()))?;
        wait_until(PATIENCE, "only one port is closed", || {
            Ok((is_served(&cluster, one, 8080)? && !is_served(&cluster, one, 8081)?).then_some(()))
        })?;
        ensure!(is_served(&cluster, &other, 8081)?, "{program}: the port is closed to others");
        iptables("-F DOCKER-USER")?;
        wait_until(PATIENCE, "the port is open again", || {
            Ok(is_served(&cluster, one, 8081)?.then_some(()))
        })?;
    }
    Ok(())
}

/// Returns the reason for a port's plane in the output of `portolan status`.
fn reason(cluster: &Cluster, port: u16) -> Result<String> {
    let status = cluster.json(0, &["status"])?;
    let rows = status["ports"].as_array().context("no ports")?;
    let name = format!("*:{port}/tcp");
    let row = rows.iter().find(|row| row["frontend"] == name.as_str());
    let row = row.with_context(|| format!("no {port}: {rows:?}"))?;
    Ok(row["plane_reason"].as_str().unwrap_or_default().to_owned())
}

fn rules_that_only_the_kernel_can_apply_are_applied(plane: Plane) -> Result<()> {
    let (cluster, _task) = Cluster::with_web("duser", Options::nodes(2).plane(plane), STACK, [1])?;
    let (one, other) = (&cluster.client, cluster.lab.client("c2")?);
    for program in BACK_ENDS {
        let iptables = |line: &str| run(&cluster, program, line);
        iptables("-N DOCKER-USER")?;
        iptables("-I FORWARD -j DOCKER-USER")?;
        // No packet has this mark, but the agent cannot know that.
        let marked = format!("DOCKER-USER -s {}/32 -m mark --mark 0x7 -j DROP", one.ipv4());
        iptables(&format!("-A {marked}"))?;
        wait_until(PATIENCE, "the rule is named", || {
            let reason = reason(&cluster, 8080)?;
            ensure!(reason.contains(&marked) && reason.contains("the relay serves"), "{reason}");
            Ok(Some(()))
        })?;
        ensure!(is_served(&cluster, one, 8080)?, "{program}: a client is refused for nothing");
        cluster.ask_from(&other, cluster.node(0).at(8080), Protocol::Tcp)?;
        // Every packet has this mark.
        iptables(&format!("-A DOCKER-USER -s {} -m mark --mark 0x0 -j DROP", one.ipv4()))?;
        ensure!(!is_served(&cluster, one, 8080)?, "{program}: the rule is not applied");
        cluster.ask_from(&other, cluster.node(0).at(8080), Protocol::Tcp)?;
        // A reload of the firewall flushes chains, and does not delete them.
        for chain in ["INPUT", "PORTOLAN"] {
            iptables(&format!("-F {chain}"))?;
            wait_until(PATIENCE, format!("{program}: {chain} has its rule again"), || {
                Ok((!is_served(&cluster, one, 8080)?).then_some(()))
            })?;
        }
        iptables("-F DOCKER-USER")?;
        wait_until(PATIENCE, "the port is open, and the way to the rules is gone", || {
            let chains = cluster.node(0).run([program, "-S"])?.stdout;
            ensure!(!chains.contains("PORTOLAN"), "{chains}");
            Ok(is_served(&cluster, one, 8080)?.then_some(()))
        })?;
    }
    Ok(())
}
