//! A node that lacks something continues with everything else, and reports what is missing.

use std::{fs, os::unix::fs::PermissionsExt, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, SmallDisk, answers::each};
use portolan_testbed::{Protocol, binary, output_within, wait_until};
use serde_json::Value;

/// A telephone exchange with 1,001 published ports.
const EXCHANGE: &str = "
services:
  pbx:
    ports: ['5060:5060/udp', '10000-10999:10000-10999/udp']
";
/// A shell script that runs a program. On n1 the program may open at most 2,000 files.
const FEW_FILES: &str = r#"case "$*" in *"--name n1 "*) ulimit -n 2000;; esac; exec "$@""#;

/// A shell script that fails unless the overlay's links are up, each bridge has an address, and each task a bridge.
const WHOLE: &str = r#"
ip -o link show up | grep -q ptvx
bridges=$(ip -o link show up type bridge | grep -o 'ptbr[0-9]*')
for bridge in $bridges; do ip -4 -o address show dev $bridge | grep -q inet; done
ports=$(ip -o link show up type veth | grep ptv)
test -n "$bridges" && test -n "$ports" && ! echo "$ports" | grep -v 'master ptbr'
"#;
/// A shell script that runs systemd-networkd with a file that configures all links. With a read-only `/sys` it does not
/// wait for udev.
const NETWORKD: &str = r"
mount -t sysfs -o ro sysfs /sys
mkdir -p /run/systemd
mount -t tmpfs tmpfs /run/systemd
mkdir -p /run/systemd/netif/links /run/systemd/netif/leases /run/systemd/network
chown -R systemd-network /run/systemd/netif
printf '[Match]\nName=*\n[Network]\nDHCP=yes\n' >/run/systemd/network/99-all.network
SYSTEMD_LOG_LEVEL=debug exec /lib/systemd/systemd-networkd
";

fn problems(status: &Value) -> Vec<&str> {
    let problems = status["problems"].as_array().into_iter().flatten();
    problems.filter_map(Value::as_str).collect()
}

#[test]
fn a_full_or_read_only_disk_stops_no_agent() -> Result<()> {
    let mut cluster = Cluster::prepare("disk", Options::nodes(1))?;
    let disk = SmallDisk::mount(&cluster.file(0, "state"), "256k")?;
    disk.fill()?;
    cluster.start_agent(0)?;
    cluster.wait_node_ready(0)?;
    cluster.wait_problem(0, "changes are kept in memory only")?;
    let applied = cluster.apply(0, "services: {web: {ports: ['8080:80']}}\n")?;
    ensure!(applied.contains("kept in memory only"), "{applied}");
    let _task = cluster.whoami("a1", 0, "web")?;
    cluster.wait_served("web", 1)?;
    disk.free()?;
    cluster.wait_no_problem(0)?;

    // The disk contains the last changes now. It is read-only when the next agent starts.
    cluster.kill_agent(0)?;
    disk.remount("ro")?;
    cluster.start_agent(0)?;
    cluster.wait_node_ready(0)?;
    cluster.wait_served("web", 1)?;
    cluster.wait_problem(0, "Read-only file system")?;
    disk.remount("rw")?;
    cluster.wait_no_problem(0)
}

#[test]
fn a_stuck_disk_delays_nothing() -> Result<()> {
    let mut cluster =
        Cluster::with_stack("stuck", Options::nodes(2), "services: {web: {ports: ['8080:80']}}\n")?;
    let [first, _second] = [cluster.whoami("a1", 0, "web")?, cluster.whoami("a2", 0, "web")?];
    cluster.wait_served("web", 2)?;

    // The agent writes its state to this file first. A pipe blocks it until somebody reads.
    let file = cluster.file(0, "state").join("node.json.new");
    output_within(Command::new("mkfifo").arg(&file), PATIENCE)?.success()?;
    first.remove()?;
    cluster.wait_served("web", 1)?;
    cluster.wait_problem(0, "the disk has not responded for 5 s")?;
    let applied = cluster.apply(0, "services: {db: {}}\n")?;
    ensure!(applied.contains("in memory only"), "{applied}");
    cluster.wait_for(1, "the new service", &["services"], |services| {
        services.to_string().contains("db")
    })?;
    fs::read_to_string(&file)?;
    cluster.wait_no_problem(0)
}

#[test]
fn other_programs_that_change_the_overlays_links_cut_off_no_task() -> Result<()> {
    let (cluster, _task) = Cluster::with_web(
        "links",
        Options::nodes(2),
        "services: {web: {ports: ['8080:80']}}\n",
        [0],
    )?;
    let node = cluster.node(0);
    // The fast path can do without some of the links for a while, so answers alone do not show that all is repaired.
    let repaired = |after: &str| {
        wait_until(Duration::from_secs(10), format!("all is repaired after {after}"), || {
            node.run(["sh", "-ec", WHOLE])?;
            let answers = cluster.answers(cluster.node(1).at(8080), Protocol::Tcp, 10)?;
            ensure!(answers.len() == 1, "{answers:?}");
            Ok(Some(()))
        })
    };
    repaired("the start")?;
    let bridges = "$(ip -o link show type bridge | grep -o 'ptbr[0-9]*')";
    for change in [
        format!("for link in {bridges}; do ip address flush dev $link; done"),
        format!("for link in {bridges}; do ip link set $link down; done"),
        format!("for link in {bridges}; do ip link delete $link; done"),
        "ip link delete ptvx".to_owned(),
    ] {
        node.run(["sh", "-c", &change])?;
        repaired(&change)?;
    }

    let mut networkd = node.command("unshare");
    let networkd = node.spawn(networkd.args(["--mount", "sh", "-ec", NETWORKD]))?;
    wait_until(PATIENCE, "systemd-networkd removes a task's link from its bridge", || {
        let log = networkd.log_text()?;
        let mut lines = log.lines().filter(|line| line.starts_with("ptbr"));
        Ok(lines.any(|line| line.contains("Lost carrier")).then_some(()))
    })?;
    repaired("systemd-networkd")
}

#[test]
fn a_task_on_two_machines_is_reported() -> Result<()> {
    let mut cluster = Cluster::prepare("clone", Options::nodes(2))?;
    cluster.start_agent(0)?;
    cluster.wait_node_ready(0)?;
    cluster.apply(0, "services: {web: {ports: ['8080:80']}}\n")?;
    cluster.cli(0, &["task", "add", "web", "--address", "10.77.0.11"])?;
    // The second machine is a clone that cannot be told from the original.
    fs::create_dir_all(cluster.file(1, "state"))?;
    let state = |node| cluster.file(node, "state").join("node.json");
    fs::copy(state(0), state(1))?;
    cluster.start_agent(1)?;
    let named = || -> Result<bool> {
        let statuses = [0, 1].map(|node| cluster.json(node, &["status"]));
        let mut named = false;
        for status in statuses {
            let status = status?;
            let mut problems = problems(&status).into_iter();
            named |= problems.any(|problem| problem.contains("has a task with the same ID"));
        }
        Ok(named)
    };
    wait_until(PATIENCE, "one of the two says so", || Ok(named()?.then_some(())))
}

#[test]
fn an_agent_waits_for_its_address_and_follows_it() -> Result<()> {
    let mut cluster = Cluster::prepare("dhcp", Options::nodes(2))?;
    cluster.start_agent(0)?;
    cluster.wait_node_ready(0)?;
    let node = cluster.node(1);
    let flush = || node.run(["ip", "address", "flush", "dev", "eth0", "scope", "global"]);
    let give = |address| node.run(["ip", "address", "add", address, "dev", "eth0"]);
    flush()?;
    let mut command = node.command(binary()?);
    command.args(["agent", "--name", "n2", "--no-docker", "--plane", "relay"]);
    command.args(["--join", "10.77.0.11"]);
    for (flag, file) in [
        ("--key-file", "key"),
        ("--state-dir", "state"),
        ("--socket", "agent.sock"),
        ("--bpf-dir", "bpf"),
    ] {
        command.arg(flag).arg(cluster.file(1, file));
    }
    let agent = node.spawn(&mut command)?;
    wait_until(PATIENCE, "the agent says what it waits for", || {
        Ok(agent.log_text()?.contains("has no IPv4 address yet").then_some(()))
    })?;
    for address in ["10.77.0.12/24", "10.77.0.60/24"] {
        flush()?;
        give(address)?;
        let ip = address.trim_end_matches("/24");
        let seen = |rows: &Value| {
            let mut rows = rows.as_array().into_iter().flatten();
            rows.any(|row| {
                row["name"] == "n2" && row["address"] == ip && row["membership"] == "alive"
            })
        };
        cluster.wait_within(Duration::from_secs(40), 0, address, &["nodes"], seen)?;
    }
    ensure!(agent.is_running(), "{}", agent.log_tail());
    Ok(())
}

#[test]
fn ports_beyond_the_limit_of_open_files_are_refused_or_named() -> Result<()> {
    let under = ["sh", "-c", FEW_FILES, "sh"].map(str::to_owned);
    let mut cluster = Cluster::with_stack(
        "files",
        Options::nodes(2).under(under.into()),
        "services: {web: {ports: ['30080:80']}}\n",
    )?;
    let _task = cluster.whoami("a1", 1, "web")?;
    cluster.wait_served("web", 1)?;

    let stack = cluster.file(0, "exchange.yml");
    fs::write(&stack, EXCHANGE)?;
    let refused = cluster.try_cli(0, &["apply", "-f", &stack.to_string_lossy()])?;
    ensure!(refused.status.code() == Some(1), "{}", refused.stdout);
    for part in ["1002 ports", "serve only 250", "is 2000", "LimitNOFILE="] {
        ensure!(refused.stderr.contains(part), "{}", refused.stderr);
    }

    // Another node with enough open files accepts the stack. n1 learns of it, and serves as many ports as it can.
    cluster.apply(1, EXCHANGE)?;
    cluster.wait_for(0, "the ports that do not fit", &["status"], |status| {
        let named =
            "service pbx: 752 ports from *:10248/udp to *:10999/udp: this node serves 250 ports";
        problems(status).iter().any(|problem| problem.starts_with(named))
    })?;
    let seen = cluster.answers(cluster.node(0).at(30080), Protocol::Tcp, 3)?;
    ensure!(seen == each(&["a1"], 3), "{seen:?}");
    cluster.cli(0, &["rm", "pbx"])?;
    cluster.wait_no_problem(0)?;
    cluster.wait_no_problem(1)
}

#[test]
fn a_firewall_that_drops_gossip_is_named_with_the_command_that_opens_the_port() -> Result<()> {
    let cluster = Cluster::start("mute", Options::nodes(3))?;
    let (n1, n2) = (cluster.node(0), cluster.node(1).ipv4());
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        let rule = format!("iptables -A INPUT -s {n2} -p {protocol} --dport 7946 -j DROP");
        n1.run(rule.split(' '))?;
    }
    // Each node reports what it notices, but only n1's firewall has to change.
    let noticed = [
        (0, format!("member n2 ({n2}): no gossip arrives from it over UDP; ")),
        (
            1,
            format!("member n1 ({}): it does not accept TCP connections from this node", n1.ipv4()),
        ),
    ];
    for (node, problem) in &noticed {
        cluster.wait_problem(*node, problem)?;
    }
    cluster.wait_no_problem(2)?;
    for (node, problem) in &noticed {
        let status = cluster.json(*node, &["status"])?;
        let problem = problems(&status).into_iter().find(|found| found.starts_with(problem));
        let command = problem.and_then(|problem| problem.rsplit_once(": "));
        let (_, command) = command.with_context(|| format!("{status:#}"))?;
        n1.run(["sh", "-c", command])?;
    }
    cluster.wait_no_problem(0)?;
    cluster.wait_no_problem(1)
}

/// Returns nft rules for n1 that drop overlay packets from n2: all of them, or only large ones.
fn losing(from: &str, more: &str) -> String {
    format!(
        "add table inet closed\ndelete table inet closed\n\
         table inet closed {{ chain in {{ type filter hook input priority 0; ip saddr {from} udp dport 4789 {more} drop; }}; }}\n"
    )
}

#[test]
fn a_member_whose_overlay_packets_do_not_arrive_is_named() -> Result<()> {
    let cluster = Cluster::start("unheard", Options::nodes(2))?;
    let (n1, n2) = (cluster.node(0), cluster.node(1).ipv4());
    let member = format!("member n2 ({n2})");
    for (more, named) in [
        ("", "no overlay packets arrive from it; this node's rule `inet closed in"),
        ("udp length > 1300", "large overlay packets from it are lost"),
    ] {
        let rules = n1.dir().join("closed.nft");
        fs::write(&rules, losing(&n2.to_string(), more))?;
        n1.run(["nft", "-f", &rules.display().to_string()])?;
        cluster.wait_problem(0, &format!("{member}: {named}"))?;
        // The other direction still works.
        cluster.wait_no_problem(1)?;
        n1.run(["nft", "delete table inet closed"])?;
        cluster.wait_no_problem(0)?;
    }
    Ok(())
}

#[test]
fn an_nft_that_is_missing_crashes_or_lacks_tproxy_is_named() -> Result<()> {
    let only_own_programs = ["sh", "-c", r#"PATH=${4%/key} exec "$@""#, "sh"].map(str::to_owned);
    let mut cluster = Cluster::prepare("nonft", Options::nodes(1).under(only_own_programs.into()))?;
    let (nft, next) = (cluster.file(0, "nft"), cluster.file(0, "nft.next"));
    let install = |script: &str| -> Result<()> {
        fs::write(&next, format!("#!/bin/sh\nPATH='{}'\n{script}\n", std::env::var("PATH")?))?;
        fs::set_permissions(&next, fs::Permissions::from_mode(0o755))?;
        Ok(fs::rename(&next, &nft)?)
    };
    cluster.start_agent(0)?;
    cluster.wait_problem(0, "install the nftables package")?;
    ensure!(!cluster.node(0).run(["ip", "link"])?.stdout.contains("ptbr"), "a network is open");
    install("kill -ABRT $$")?;
    cluster.wait_problem(0, "cannot program the packet filter: nft failed (signal: 6")?;
    install(r#"rules=$(cat); case $rules in *tproxy*) exit 3 ;; esac; echo "$rules" | nft "$@""#)?;
    cluster.wait_problem(0, "nft failed (exit status: 3); install the kernel module nft_tproxy")?;
    cluster.apply(0, "services: {web: {ports: ['8080:80']}}\n")?;
    let _task = cluster.whoami("a1", 0, "web")?;
    cluster.wait_served("web", 1)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "a1")
}
