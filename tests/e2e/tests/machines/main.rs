//! Three whole machines with their own kernels, systemd and virtio cards. `install.sh` makes them an encrypted cluster
//! with a floating address, which then goes through an upgrade, a reboot and cuts of power, under load.
//!
//! The machines are emulated, so the test judges what is lost and in which order things happen, and no deadline.

#![expect(
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "what is not there fails the test, which reports its progress"
)]

mod machine;
mod swarm_boot;

use std::{
    env,
    io::{BufRead, BufReader},
    net::TcpStream,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::stream::{connect, echo};
use portolan_e2e::wire::Wire;
use portolan_testbed::{Lab, Load, LoadOptions, Node, Report, wait_until};
use serde_json::{Value, json};

use machine::{LIMIT, Machine};

const FLOATING: &str = "10.77.0.200";
/// The time after which a request counts as lost.
const REQUEST: Duration = Duration::from_secs(40);

/// Declares a service with a task on each machine. The disk has the units of their servers.
const STACK: &str = "
portolan apply -f - <<END
services:
  web:
    ports: ['8080:80', '9000:90']
    x-portolan:
      tasks:
        - {node: m1, netns: /run/netns/task}
        - {node: m2, netns: /run/netns/task}
        - {node: m3, netns: /run/netns/task}
END";
/// Prints the agent's process id, and the version of the package if the agent runs its program.
const RUNNING: &str = r#"
pid=$(systemctl show --value -p MainPID portolan)
[ "$(readlink /proc/$pid/exe)" = /usr/bin/portolan ]
echo $pid $(dpkg-query -W -f '${Version}' portolan)"#;

struct Fleet<'a> {
    machines: Vec<Machine<'a>>,
    client: &'a Node,
    began: Instant,
}

#[test]
#[ignore = "boots three virtual machines: `make test-machines` runs it"]
fn a_cluster_outlives_an_upgrade_a_reboot_and_cuts_of_power() -> Result<()> {
    let dir = PathBuf::from(env::var_os("PORTOLAN_MACHINES").context("run `make test-machines`")?);
    let lab = Lab::unique("machines")?;
    let (client, wire) = (lab.client("c1")?, Wire::watch(&lab)?);
    let mut httpd = client.command("busybox");
    httpd.args(["httpd", "-f", "-p", "7000", "-h"]).arg(dir.join("packages"));
    let _httpd = client.spawn(&mut httpd)?.listening(7000)?;
    let machines = (1..=3).map(|number| Machine::new(&lab, &client, &dir, number));
    let machines = machines.collect::<Result<_>>()?;
    let mut fleet = Fleet { machines, client: &client, began: Instant::now() };

    let mut run = || -> Result<()> {
        fleet.install().context("at the installation")?;
        let members = fleet.members()?;
        fleet.upgrade().context("at the upgrade")?;
        fleet.reboot_the_holder().context("at a reboot")?;
        fleet.cut_the_holders_power().context("when one machine loses power")?;
        fleet.cut_all_power().context("when all machines lose power")?;
        ensure!(fleet.members()? == members, "the nodes have other keys than {members:?}");
        ensure!(wire.clear()? == 0 && wire.encrypted()? > 0, "the overlay has sent clear text");
        Ok(())
    };
    run().with_context(|| format!("the machines' logs are {}/m*.console", dir.display()))
}

impl Fleet<'_> {
    fn install(&mut self) -> Result<()> {
        self.machines.iter_mut().try_for_each(Machine::power_on)?;
        let mut options = String::new();
        for machine in &self.machines {
            machine.wait_booted()?;
            machine.sh("[ ! -e /bin/kill ] && [ ! -e /usr/sbin/nft ] || exit 1")?;
            if machine.name != "m1" {
                let token = self.machines[0].sh("portolan join-token --quiet")?;
                options = format!("--join-token {}", token.trim());
            }
            self.run_installer(machine, "old", &options)?;
            self.say(&format!("{} is installed", machine.name));
        }
        self.machines.iter().try_for_each(|machine| machine.sh(STACK).map(drop))?;
        self.machines[0].sh(&format!("portolan address add {FLOATING}"))?;
        self.wait_whole()
    }

    /// An upgrade loses nothing, and restarts no agent.
    fn upgrade(&self) -> Result<()> {
        let (load, mut open) = (self.load()?, self.connect_to_all()?);
        for machine in &self.machines {
            let before = machine.sh(RUNNING)?;
            self.run_installer(machine, "new", "")?;
            let after = machine.sh(RUNNING)?;
            ensure!(before == after.replace('\n', "~previous\n"), "before: {before}after: {after}");
            self.wait_whole()?;
            go_on(&mut open, None)?;
        }
        self.stop(load, "upgrade")?.without_failures().map(drop)
    }

    /// A node that shuts down hands over its address and drains its task first. So no request is lost.
    fn reboot_the_holder(&self) -> Result<()> {
        let (load, mut open) = (self.load()?, self.connect_to_all()?);
        let holder = &self.machines[self.wait_holder(None)?];
        let boot = holder.wait_booted()?;
        holder.begin_reboot()?;
        self.wait_holder(Some(&holder.name))?;
        go_on(&mut open, Some(&holder.name))?;
        holder.wait_rebooted(&boot)?;
        self.wait_whole()?;
        go_on(&mut open, Some(&holder.name))?;
        self.stop(load, "reboot")?.without_failures().map(drop)
    }

    /// Requests may be lost from the cut until the others have the address and avoid the dead task, and none later.
    fn cut_the_holders_power(&mut self) -> Result<()> {
        let (load, mut open) = (self.load()?, self.connect_to_all()?);
        let dead = self.wait_holder(None)?;
        let (name, cut) = (self.machines[dead].name.clone(), load.elapsed());
        self.machines[dead].cut_power()?;
        let heir = &self.machines[self.wait_holder(Some(&name))?];
        wait_until(LIMIT, "the dead task is out of the rotation", || {
            let ports = heir.json("status")?["ports"].take();
            ensure!(ports[0]["active"] == 2, "{ports:#}");
            Ok(Some(()))
        })?;
        let noticed = load.elapsed();
        go_on(&mut open, Some(&name))?;
        wait_answers(&load)?;
        self.machines[dead].power_on()?;
        self.machines[dead].wait_booted()?;
        self.wait_whole()?;
        go_on(&mut open, Some(&name))?;
        let report = self.stop(load, "one loses power")?;
        let mut failures = report.failures.iter();
        ensure!(failures.all(|lost| lost.at + lost.took >= cut && lost.at <= noticed), "{report}");
        Ok(())
    }

    /// The cluster returns from its disks without a command, and then loses nothing.
    fn cut_all_power(&mut self) -> Result<()> {
        let load = self.load()?;
        self.machines.iter_mut().try_for_each(Machine::cut_power)?;
        self.machines.iter_mut().try_for_each(Machine::power_on)?;
        self.machines.iter().try_for_each(|machine| machine.wait_booted().map(drop))?;
        self.wait_whole()?;
        let whole = load.elapsed();
        go_on(&mut self.connect_to_all()?, None)?;
        let report = self.stop(load, "all lose power")?;
        ensure!(!report.failures.is_empty(), "no request has met the outage");
        ensure!(report.failures.iter().all(|lost| lost.at <= whole), "{report}");
        Ok(())
    }

    fn run_installer(&self, machine: &Machine, version: &str, options: &str) -> Result<()> {
        let from = format!("http://{}/{version}", self.client.at(7000));
        let files = "install.sh SHA256SUMS portolan_amd64.deb";
        let script = format!(
            "cd $(mktemp -d); for file in {files}; do busybox wget -q {from}/$file; done; sh install.sh {options}"
        );
        machine.sh(&script).map(drop)
    }

    /// Waits until all machines serve all tasks on the fast path, with encryption and without a problem.
    fn wait_whole(&self) -> Result<()> {
        for machine in &self.machines {
            wait_until(LIMIT, format!("{} is whole", machine.name), || {
                let status = machine.json("status")?;
                let port = &status["ports"][0];
                let serves = port["active"] == 3 && port["plane"] == "ebpf";
                ensure!(serves && status["problems"] == json!([]), "{status:#}");
                let encryption = machine.json("encryption")?;
                let peers = encryption["nodes"].as_array().into_iter().flatten();
                let connected = peers.filter(|peer| peer["connected"] == true).count();
                ensure!(encryption["state"] == "on" && connected == 2, "{encryption:#}");
                Ok(Some(()))
            })?;
        }
        self.wait_holder(None).map(drop)
    }

    /// Waits until exactly one machine has the floating address on its card, and returns it. `absent` is not asked.
    fn wait_holder(&self, absent: Option<&str>) -> Result<usize> {
        wait_until(LIMIT, "one machine holds the address", || {
            let mut holders = Vec::new();
            for (at, machine) in self.machines.iter().enumerate() {
                if Some(&*machine.name) != absent && machine.sh("ip address")?.contains(FLOATING) {
                    holders.push(at);
                }
            }
            ensure!(holders.len() == 1, "{holders:?}");
            Ok(holders.pop())
        })
    }

    /// Returns the names and keys of the admitted nodes.
    fn members(&self) -> Result<Vec<(Value, Value)>> {
        let identity = self.machines[0].json("identity")?;
        let nodes = identity["nodes"].as_array().filter(|nodes| nodes.len() == 3);
        let nodes = nodes.with_context(|| identity.to_string())?.iter();
        Ok(nodes.map(|node| (node["name"].clone(), node["key"].clone())).collect())
    }

    /// Opens a connection to each task through the floating address, and checks that the tasks see the client.
    fn connect_to_all(&self) -> Result<Vec<(String, TcpStream)>> {
        let mut open: Vec<(String, TcpStream)> = Vec::new();
        let greetings = wait_until(LIMIT, "each task has a connection", || {
            let stream = connect(self.client, format!("{FLOATING}:9000").parse()?)?;
            stream.set_read_timeout(Some(2 * REQUEST))?;
            let mut greeting = String::new();
            BufReader::new(&stream).read_line(&mut greeting)?;
            if open.iter().all(|(known, _)| *known != greeting) {
                open.push((greeting, stream));
            }
            let greetings = open.iter().map(|(greeting, _)| greeting.clone());
            Ok((open.len() == 3).then(|| greetings.collect::<String>()))
        })?;
        ensure!(
            greetings.matches(&format!(" {}\n", self.client.ipv4())).count() == 3,
            "{greetings}"
        );
        Ok(open)
    }

    fn load(&self) -> Result<Load> {
        let options = LoadOptions::per_second(4).connect_timeout(REQUEST).total_timeout(REQUEST);
        let load = Load::start(self.client, &format!("{FLOATING}:8080"), options)?;
        wait_answers(&load)?;
        Ok(load)
    }

    fn stop(&self, load: Load, step: &str) -> Result<Report> {
        wait_answers(&load)?;
        let report = load.stop()?;
        self.say(&format!("{step}: {report}"));
        ensure!(report.by_body.len() == 3, "not all tasks have answered");
        Ok(report)
    }

    fn say(&self, line: &str) {
        println!("{:>4} s  {line}", self.began.elapsed().as_secs());
    }
}

/// Waits for some further answers.
fn wait_answers(load: &Load) -> Result<()> {
    let enough = load.answers() + 12;
    wait_until(LIMIT, "the load gets answers", || Ok((load.answers() >= enough).then_some(())))
}

/// Checks that open connections still work, except the one to the task of the machine `lost`.
fn go_on(open: &mut [(String, TcpStream)], lost: Option<&str>) -> Result<()> {
    for (greeting, stream) in open {
        if lost.is_none_or(|name| !greeting.starts_with(name)) {
            echo(stream, &[b'x'; 5000]).with_context(|| format!("the connection to {greeting}"))?;
        }
    }
    Ok(())
}
