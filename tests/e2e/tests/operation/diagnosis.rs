//! Causes one fault after the other, and checks that a single command reports each one with its remedy.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane};
use portolan_testbed::{Node, Output, Signal, output_within, wait_until};

const WEB: &str = "
services:
  web:
    ports: ['8080:80']
    x-portolan: {health: {tcp: 80, interval: 100ms, fall: 1, rise: 1}}
";

/// Waits until a command prints all these texts with this exit code.
fn wait_says(
    cluster: &Cluster,
    node: usize,
    args: &[&str],
    code: i32,
    texts: &[&str],
) -> Result<()> {
    let mut last = String::new();
    let said = wait_until(PATIENCE, format!("portolan {args:?} says {texts:?}"), || {
        let Output { status, stdout, stderr, .. } = cluster.try_cli(node, args)?;
        last = format!("{status}\n{stdout}{stderr}");
        let named = texts.iter().all(|text| last.contains(text));
        Ok((status.code() == Some(code) && named).then_some(()))
    });
    said.with_context(|| format!("last said: {last}"))
}

/// A table of nft rules on a node. Drop removes it.
struct Rules<'a>(&'a Node);

impl<'a> Rules<'a> {
    /// Adds a rule that drops incoming packets that match.
    fn dropping(node: &'a Node, matching: &str) -> Result<Self> {
        let script = node.dir().join("fault.nft");
        let rule = format!(
            "table inet fault {{ chain in {{ type filter hook input priority 0; {matching} drop; }}; }}\n"
        );
        fs::write(&script, rule)?;
        node.run(["nft", "-f", &script.display().to_string()])?;
        Ok(Self(node))
    }
}

impl Drop for Rules<'_> {
    fn drop(&mut self) {
        drop(self.0.run(["nft", "delete table inet fault"]));
    }
}

#[test]
fn one_command_names_each_fault_with_its_remedy() -> Result<()> {
    let options = Options::nodes(2).plane(Plane::Ebpf).args(&["--log", "info,db_password=debug"]);
    let mut cluster = Cluster::with_stack("diag", options, WEB)?;
    let mut first = cluster.whoami("a1", 0, "web")?;
    let _second = cluster.whoami("a2", 1, "web")?;
    cluster.wait_served("web", 2)?;
    nothing_is_wrong(&cluster)?;
    ways_between_nodes(&cluster)?;
    ports_and_tasks(&cluster, &mut first)?;
    kernel(&mut cluster)?;
    support_has_no_secrets(&cluster)?;
    other_key(&mut cluster)
}

fn nothing_is_wrong(cluster: &Cluster) -> Result<()> {
    wait_says(cluster, 0, &["netcheck"], 0, &["n2", "No problems"])?;
    wait_says(cluster, 0, &["verify"], 0, &["overlay and kernel", "records and other nodes"])?;
    let explained = cluster.cli(0, &["explain", "8080/tcp"])?;
    for text in
        ["service web", "web.1", "web.2", "n1, n2   *:8080/tcp   2       ebpf", "No problems"]
    {
        ensure!(explained.contains(text), "{text}: {explained}");
    }
    // No service publishes port 80, and no service is called `wbe`.
    wait_says(
        cluster,
        1,
        &["explain", "80"],
        1,
        &["no such service or published port: 80", "8080:80/tcp of service web"],
    )?;
    wait_says(cluster, 1, &["explain", "wbe"], 1, &["service web"])
}

fn ways_between_nodes(cluster: &Cluster) -> Result<()> {
    let (n1, n2) = (cluster.node(0), cluster.node(1));
    let from = format!("ip saddr {}", n1.ipv4());
    for (rule, texts) in [
        (
            format!("{from} udp dport 4789"),
            ["n2: member n1", "no overlay packets arrive from it", "rule `inet fault in"],
        ),
        (
            format!("{from} udp dport 7946"),
            ["n2: member n1", "no gossip arrives from it over UDP", "rule `inet fault in"],
        ),
        (
            format!("{from} tcp dport 7946"),
            ["member n2", "TCP port 7946 does not answer", "firewall"],
        ),
        // A card that leaves checksums unfinished looks the same to the receiver.
        (
            "ip saddr 10.208.0.0/12 udp dport 7946 udp checksum != 0".to_owned(),
            ["n2: member n1", "have wrong checksums", "ethtool -K ptvx"],
        ),
    ] {
        let fault = Rules::dropping(n2, &rule)?;
        // The fault is on n2, and n1 reports it.
        wait_says(cluster, 0, &["netcheck"], 1, &texts)?;
        drop(fault);
        wait_says(cluster, 0, &["netcheck"], 0, &["No problems"])?;
    }
    let path = |mtu: &str| cluster.lab.switch().run(["ip", "link", "set", "n2", "mtu", mtu]);
    path("1400")?;
    wait_says(
        cluster,
        0,
        &["netcheck"],
        1,
        &["large overlay packets", "lower the interface MTU on every node"],
    )?;
    path("1500")?;
    wait_says(cluster, 0, &["netcheck"], 0, &["No problems"])
}

fn ports_and_tasks(cluster: &Cluster, first: &mut portolan_e2e::Task) -> Result<()> {
    let client = cluster.client.ipv4().to_string();
    let fault = Rules::dropping(cluster.node(1), &format!("ip saddr {client} tcp dport 8080"))?;
    wait_says(
        cluster,
        0,
        &["explain", "8080"],
        0,
        &["closed to some clients by the rule", "inet fault in"],
    )?;
    wait_says(cluster, 1, &["explain", &client], 0, &["*:8080/tcp of web", "change the rule"])?;
    drop(fault);
    wait_says(cluster, 1, &["explain", &client], 0, &["No problems"])?;

    first.program.take().context("no program")?.kill()?;
    wait_says(
        cluster,
        1,
        &["explain", "web"],
        0,
        &["web.1", "unhealthy", "failing its health check"],
    )
}

fn kernel(cluster: &mut Cluster) -> Result<()> {
    let n1 = cluster.node(0);
    let routes = n1.run(["ip", "route", "show", "dev", "ptvx"])?.stdout;
    let to = routes.split_whitespace().next().context("no route to n2")?;
    // Any change in the cluster makes the agent restore the route, and the task's failure is still spreading.
    wait_until(PATIENCE, "verify names the missing route", || {
        n1.output(["ip", "route", "del", to])?;
        let Output { status, stdout, stderr, .. } = cluster.try_cli(0, &["verify"])?;
        let said = stdout + &stderr;
        let named = said.contains(&format!("route {to} is missing")) && said.contains("SIGHUP");
        ensure!(status.code() == Some(1) && named, "{said}");
        Ok(Some(()))
    })?;
    // Apply the remedy that the message names.
    cluster.agent(0)?.signal(Signal::HUP)?;
    wait_says(cluster, 0, &["verify"], 0, &["agree"])
}

fn support_has_no_secrets(cluster: &Cluster) -> Result<()> {
    let file = cluster.file(0, "support.tar").display().to_string();
    cluster.cli(0, &["support", &file])?;
    let mut tar = std::process::Command::new("tar");
    let all = output_within(tar.args(["-xOf", &file]), Duration::from_secs(10))?.success()?.stdout;
    for text in
        ["Linux version", "\"table_hash\"", "key_file", "*:8080/tcp", "db_password=REDACTED"]
    {
        ensure!(all.contains(text), "{text} is missing");
    }
    for secret in ["6b".repeat(32).as_str(), "a2tra2tra2tra2"] {
        ensure!(!all.contains(secret), "the file contains {secret}");
    }
    Ok(())
}

fn other_key(cluster: &mut Cluster) -> Result<()> {
    cluster.kill_agent(1)?;
    cluster.write_key(1, &"7c".repeat(32))?;
    cluster.start_agent(1)?;
    for node in [0, 1] {
        wait_says(
            cluster,
            node,
            &["netcheck"],
            1,
            &["does not have this node's gossip key", "give both nodes the same key"],
        )?;
    }
    Ok(())
}
