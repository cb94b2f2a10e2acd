//! A running firewalld that locks its table. The tests run each firewall command that the manual or a message prints.

use std::{env, fs};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    installation::{ask, deploy, refused, sh, try_sh},
    manual::example,
    rows,
};
use portolan_testbed::{Engine, Process, http_get, output_within, wait_until};
use serde_json::Value;

use crate::form_swarm;

const INSTALL: &str = "$PORTOLAN swarm install --encryption auto";

/// Mounts a copy of the Debian system `$1` at `/run/host`, with the node's `/run`. The default
/// zone has the ports that a Swarm needs.
const PREPARE: &str = r#"
set -e
mkdir -p /run/host /run/host.upper /run/host.work /run/dbus
mount -t overlay -o "lowerdir=$1,upperdir=/run/host.upper,workdir=/run/host.work" host /run/host
for dir in run dev proc sys; do mount --bind /$dir /run/host/$dir; done
cp "$2"/*.xml /run/host/usr/lib/firewalld/services
for port in 2377/tcp 7946/tcp 7946/udp 4789/udp; do
    ports="$ports<port port=\"${port%/*}\" protocol=\"${port#*/}\"/>"
done
sed "s,</zone>,$ports&," /run/host/usr/lib/firewalld/zones/public.xml >/run/host/etc/firewalld/zones/public.xml
cp systemctl /run/host/usr/local/bin
chmod +x /run/host/usr/local/bin/systemctl
"#;

/// Stands in for systemd, which does not run on the nodes. The loop in [`Host::start`] starts the next daemon.
const SYSTEMCTL: &str = r#"#!/bin/sh
set -e
[ "$*" = 'restart firewalld' ]
pid=$(cat /run/firewalld.test)
kill "$pid"
timeout 60 tail -s 0.1 --pid="$pid" -f /dev/null
timeout 120 sh -c 'until firewall-cmd -q --state 2>/dev/null; do sleep 0.2; done'
"#;

/// A node with firewalld and its D-Bus.
struct Host(Process);

impl Host {
    fn start(engine: &Engine) -> Result<Self> {
        let system = env::var("PORTOLAN_TEST_FIREWALLD").context("run `make test-hosts`")?;
        fs::write(engine.dir().join("systemctl"), SYSTEMCTL)?;
        fs::write(engine.dir().join("prepare"), PREPARE)?;
        let (dir, profiles) = (engine.dir(), deploy("firewalld"));
        sh(engine, &format!("cd {} && sh prepare {system} {}", dir.display(), profiles.display()))?;

        let daemons = "dbus-daemon --system --nofork --nopidfile --nosyslog & \
            timeout 60 sh -c 'until [ -S /run/dbus/system_bus_socket ]; do sleep 0.1; done'; for start in 1 2 3; do \
            firewalld --nofork --nopid --log-target console & echo $! >/run/firewalld.test; wait $!; done";
        let mut command = engine.command("chroot");
        let host = Self(engine.spawn(command.args(["/run/host", "sh", "-c", daemons]))?);
        wait_until(PATIENCE, "firewalld runs", || {
            host.run(engine, "firewall-cmd --state").map(Some)
        })?;
        Ok(host)
    }

    /// Runs lines of the shell as the node's administrator. Each has to succeed.
    fn run(&self, engine: &Engine, lines: &str) -> Result<String> {
        let mut output = String::new();
        for line in lines.lines().map(|line| line.trim_start_matches("# ")) {
            let mut command = engine.command("chroot");
            command.args([
                "/run/host",
                "env",
                "PATH=/usr/local/bin:/usr/sbin:/usr/bin",
                "sh",
                "-c",
                line,
            ]);
            let done = output_within(&mut command, 3 * PATIENCE)?.success();
            output += &done.with_context(|| format!("{line}\n{}", self.0.log_tail()))?.stdout;
        }
        Ok(output)
    }
}

/// Starts firewalld and then Docker, as a boot does, and forms a Swarm with one task on the second node.
fn swarm(prefix: &str) -> Result<(Vec<Host>, Cluster)> {
    let mut cluster = Cluster::prepare(prefix, Options::nodes(2).on(Machines::Engines))?;
    let mut hosts = Vec::new();
    for node in 0..2 {
        let engine = cluster.engine_mut(node)?;
        engine.stop()?;
        hosts.push(Host::start(engine)?);
        engine.start_again()?;
    }
    cluster.load_images()?;

    let [first, second] = [0, 1].map(|node| cluster.node(node).ipv4().to_string());
    form_swarm(&cluster, [&first, &second])?;
    let placement = "--no-resolve-image --constraint node.hostname==n2";
    cluster.docker(0, &format!("service create -d {placement} --name web -p 8080:80 web:blue"))?;
    Ok((hosts, cluster))
}

/// Returns the commands that the installer prints for a node.
fn commands_for(printed: &str, node: &str) -> String {
    let mut is_own = false;
    let mut commands = Vec::new();
    for line in printed.lines() {
        match line.strip_prefix("    ") {
            Some(command) if is_own => commands.push(command),
            Some(_) => {}
            None => is_own = line.starts_with(node),
        }
    }
    commands.join("\n")
}

/// Waits until no node has a problem, and clients reach the task through both nodes and from the first one itself.
fn works(cluster: &Cluster) -> Result<()> {
    wait_until(2 * PATIENCE, "the cluster works", || {
        let problems = sh(cluster.engine(0)?, "$PORTOLAN problems")?;
        ensure!(problems.contains("No problems on 2 nodes"), "{problems}");
        for node in 0..2 {
            let answer = http_get(&cluster.client, &cluster.node(node).at(8080).to_string())?.body;
            ensure!(answer.contains(&format!("client: {}:", cluster.client.ipv4())), "{answer}");
        }
        http_get(cluster.node(0), "127.0.0.1:8080").map(|_| Some(()))
    })
}

#[test]
#[ignore = "needs firewalld: `make test-hosts` runs it"]
fn the_installer_refuses_and_its_commands_lead_to_a_working_cluster() -> Result<()> {
    let (hosts, cluster) = swarm("fwd-i")?;
    let manager = cluster.engine(0)?;

    let printed = refused(manager, INSTALL)?;
    ensure!(printed.matches("firewalld has locked its table").count() == 2, "{printed}");
    ensure!(sh(manager, "docker service ls -qf name=portolan")?.is_empty(), "{printed}");
    let script = refused(manager, &format!("sh {}", deploy("install.sh").display()))?;
    let (_, unlock) = script.trim_end().rsplit_once("\n    ").context(script.clone())?;
    ensure!(printed.contains(unlock), "the installers differ: {script}");

    for (node, host) in hosts.iter().enumerate() {
        let commands = commands_for(&printed, &format!("n{} ", node + 1));
        host.run(cluster.engine(node)?, &commands)?;
    }
    sh(manager, INSTALL)?;
    works(&cluster)?;

    for (node, host) in hosts.iter().enumerate() {
        host.run(cluster.engine(node)?, "firewall-cmd --reload")?;
    }
    works(&cluster)?;

    // The zone blocks the relay's clients, until the problem's command lets them in.
    let labels = "-l portolan.publish=8090:80 -l portolan.plane=relay";
    cluster.docker(0, &format!("run -d --name relayed {labels} web:green"))?;
    let command = wait_until(PATIENCE, "a problem has a command", || {
        let status = ask(manager, "status")?;
        let mut problems = rows(&status["problems"]).filter_map(Value::as_str);
        Ok(problems.find_map(|text| Some(text.split_once("to let them in: ")?.1.to_owned())))
    })?;
    hosts[0].run(manager, &command)?;
    wait_until(PATIENCE, "the relay's port answers", || {
        http_get(&cluster.client, &cluster.node(0).at(8090).to_string()).map(|_| Some(()))
    })
}

#[test]
#[ignore = "needs firewalld: `make test-hosts` runs it"]
fn the_manual_opens_the_ports_and_the_agent_names_the_lock_once() -> Result<()> {
    let (hosts, cluster) = swarm("fwd-m")?;
    let manager = cluster.engine(0)?;
    let manual = example("host.md", "firewall-cmd --permanent")?;
    let lines: Vec<&str> = manual.lines().filter(|line| line.contains("firewall-cmd")).collect();
    for (node, host) in hosts.iter().enumerate() {
        host.run(cluster.engine(node)?, &lines.join("\n"))?;
    }
    let printed = refused(manager, &format!("{INSTALL} --dry-run"))?;
    ensure!(!printed.contains("blocks Portolan's ports"), "{printed}");

    // The installer's exit code depends on how much the firewall drops.
    try_sh(manager, &format!("{INSTALL} --ignore-firewall"))?;
    let unlock = example("host.md", "NftablesTableOwner")?;
    for (node, host) in hosts.iter().enumerate() {
        let engine = cluster.engine(node)?;
        wait_until(PATIENCE, "one problem has the manual's command", || {
            let status = ask(engine, "status")?;
            let problems = rows(&status["problems"]).filter_map(Value::as_str);
            let locks: Vec<&str> = problems.filter(|it| it.contains("locked its table")).collect();
            ensure!(locks.len() == 1 && locks[0].contains(unlock[2..].trim()), "{status:#}");
            Ok(Some(()))
        })?;
        host.run(engine, &unlock)?;
    }
    works(&cluster)
}
