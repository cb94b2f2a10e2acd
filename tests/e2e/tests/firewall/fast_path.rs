//! The fast path with a node's own firewall. docs/host.md describes the behaviour.

use std::fs;

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, answers::each};
use portolan_testbed::{Protocol, wait_until};

const STACK: &str = "
services:
  web:
    ports: ['8080:80']
";
const BOTH: [Plane; 2] = [Plane::Relay, Plane::Ebpf];

/// Adds a chain with one rule to a node's own firewall.
fn rule(cluster: &Cluster, node: usize, family: &str, hook: &str, rule: &str) -> Result<()> {
    let path = cluster.file(node, "firewall.nft");
    let script = format!(
        "table {family} own {{\n  chain own {{\n    type filter hook {hook} priority 0; policy accept;\n    {rule}\n  }}\n}}\n"
    );
    fs::write(&path, script)?;
    cluster.node(node).run(["nft", "-f", &path.to_string_lossy()])?;
    Ok(())
}

fn is_served(cluster: &Cluster) -> Result<()> {
    let seen = cluster.answers(cluster.node(0).at(8080), Protocol::Tcp, 3)?;
    ensure!(seen == each(&["a2"], 3), "{seen:?}");
    Ok(())
}

/// Removes the chain that [`rule`] added.
fn no_rule(cluster: &Cluster, node: usize, family: &str) -> Result<()> {
    let line = ["nft", "delete", "table", family, "own"];
    cluster.node(node).run(line)?;
    Ok(())
}

/// Returns true if nothing answers within a second.
fn is_cut(cluster: &Cluster) -> Result<bool> {
    let url = format!("http://{}/", cluster.node(0).at(8080));
    let line = ["curl", "-sS", "--max-time", "1", &url];
    Ok(!cluster.client.output(line)?.status.success())
}

/// Waits until nothing answers, because the agent has read the rule.
fn closes(cluster: &Cluster) -> Result<()> {
    wait_until(PATIENCE, "the port is closed", || Ok(is_cut(cluster)?.then_some(())))
}

#[test]
fn a_rule_that_drops_the_port_by_name_closes_it_on_either_plane() -> Result<()> {
    for plane in BOTH {
        let (cluster, _task) =
            Cluster::with_web("firewall", Options::nodes(2).plane(plane), STACK, [1])?;
        rule(&cluster, 0, "inet", "input", "tcp dport 8080 drop")?;
        closes(&cluster)?;
        no_rule(&cluster, 0, "inet")?;
        wait_until(PATIENCE, "the port is open again", || {
            is_served(&cluster)?;
            Ok(Some(()))
        })?;
        // Only the kernel can count connections for this rule, so the relay has to serve them.
        rule(
            &cluster,
            0,
            "inet",
            "prerouting",
            "tcp dport 8080 ct state new limit rate over 1/day burst 1 packets drop",
        )?;
        closes(&cluster)?;
        no_rule(&cluster, 0, "inet")?;
        // The fast path's programs see packets before this hook.
        let hook = "ingress device eth0";
        rule(&cluster, 0, "netdev", hook, "tcp dport 8080 drop")?;
        closes(&cluster)?;
    }
    Ok(())
}

#[test]
fn a_rule_without_a_port_does_not_affect_the_fast_path() -> Result<()> {
    let (cluster, _task) =
        Cluster::with_web("firewall", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    let rules = "udp dport 4789 accept; tcp dport 7946 accept; udp dport 7946 accept; ct state established accept; drop";
    rule(&cluster, 0, "inet", "input", rules)?;
    let problem = wait_until(PATIENCE, "the rule has been read", || {
        let relayed = "services: {web: {ports: ['8080:80'], x-portolan: {plane: relay}}}\n";
        cluster.apply(0, relayed)?;
        let problems = cluster.json(0, &["status"])?["problems"].to_string();
        Ok(problems.contains("--dport 8080 -j ACCEPT").then_some(problems))
    })?;
    ensure!(is_cut(&cluster)?, "the relay is reached behind a drop: {problem}");
    cluster.apply(0, STACK)?;
    cluster.wait_served("web", 1)?;
    is_served(&cluster)
}

#[test]
fn the_fast_path_bypasses_the_egress_hook() -> Result<()> {
    for plane in BOTH {
        let (cluster, _task) =
            Cluster::with_web("firewall", Options::nodes(2).plane(plane), STACK, [1])?;
        // Packets that a program redirects skip this hook (`nf_skip_egress` in the kernel).
        rule(&cluster, 0, "netdev", "egress device eth0", "tcp sport 8080 drop")?;
        match plane {
            Plane::Relay => ensure!(is_cut(&cluster)?, "the relay answers through a drop"),
            Plane::Ebpf => is_served(&cluster)?,
        }
    }
    Ok(())
}

#[test]
fn the_hosts_firewall_has_to_allow_the_tunnel() -> Result<()> {
    for plane in BOTH {
        let (cluster, _task) =
            Cluster::with_web("firewall", Options::nodes(2).plane(plane), STACK, [1])?;
        wait_until(PATIENCE, "the fast path's programs unpack the packets", || {
            let before = cluster.unpacked_by_kernel(1)?;
            is_served(&cluster)?;
            let by_kernel = cluster.unpacked_by_kernel(1)? - before;
            // Three requests take at least 15 packets.
            Ok((plane == Plane::Relay || by_kernel < 10).then_some(()))
        })?;
        rule(&cluster, 1, "inet", "input", "udp dport 4789 drop")?;
        closes(&cluster)?;
        no_rule(&cluster, 1, "inet")?;
        wait_until(PATIENCE, "the task is reached again", || {
            cluster.ask(cluster.node(0).at(8080), Protocol::Tcp)?;
            Ok(Some(()))
        })?;
        rule(&cluster, 0, "inet", "output", "udp dport 4789 drop")?;
        ensure!(is_cut(&cluster)?, "{plane:?}: the tunnel goes out in spite of a drop");
    }
    Ok(())
}

#[test]
fn a_list_of_clients_closes_a_port_on_either_plane() -> Result<()> {
    for plane in BOTH {
        let (cluster, _task) =
            Cluster::with_web("firewall", Options::nodes(2).plane(plane), STACK, [1])?;
        cluster.apply(
            0,
            "services: {web: {ports: ['8080:80'], x-portolan: {allow: [192.0.2.0/24]}}}\n",
        )?;
        wait_until(PATIENCE, "the client is refused", || Ok(is_cut(&cluster)?.then_some(())))?;
        cluster.apply(
            0,
            "services: {web: {ports: ['8080:80'], x-portolan: {allow: [10.77.0.0/24]}}}\n",
        )?;
        cluster.wait_served("web", 1)?;
        wait_until(PATIENCE, "the client is served", || {
            is_served(&cluster)?;
            Ok(Some(()))
        })?;
    }
    Ok(())
}
