//! `install.sh` and the packages on fresh machines with systemd.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options,
    booted::Booted,
    fresh_machine::{boot, is_current, pid, serve},
};

use crate::packages::pack;

/// Starts another apt, which holds dpkg's lock until something is written to `/run/go`.
const HOLD_LOCK: &str = "
mkfifo /run/locked /run/go
systemd-run apt-get -y -o 'DPkg::Pre-Invoke::=echo >/run/locked; cat /run/go' install /srv/debian/other.deb
cat /run/locked
";

/// Runs a script that has to exit with 1, and returns both its outputs.
fn refused(machine: &Booted, script: &str) -> Result<String> {
    machine.sh(&format!("status=0; ({script}) 2>&1 || status=$?; [ $status = 1 ]"))
}

#[test]
fn the_installer_checks_sums_waits_for_apt_and_an_upgrade_survives_a_wrong_configuration()
-> Result<()> {
    let cluster = Cluster::prepare("deb", Options::nodes(1))?;
    let packages = pack(cluster.node(0).dir(), &["deb"])?;
    let machine = boot(&cluster, 0, &packages, "")?;

    machine.sh("mkdir /srv/www; cp /packages/*.deb /srv/www")?;
    let from = serve(&cluster, &machine, "/srv/www")?;
    let install = |from: &str| format!("sh /packages/install.sh --no-encryption --from {from}");
    let printed = refused(&machine, &install(&from))?;
    ensure!(printed.contains("put that file alongside the packages"), "{printed}");
    machine.sh("cp /packages/SHA256SUMS /srv/www; truncate -s -1 /srv/www/*.deb")?;
    for from in [&from, "/srv/www"] {
        let printed = refused(&machine, &install(from))?;
        ensure!(printed.contains("does not match its checksum in SHA256SUMS"), "{printed}");
    }
    machine.sh("[ ! -e /usr/bin/portolan ]; cp /packages/*.deb /srv/www")?;

    machine.sh(HOLD_LOCK)?;
    let release =
        "while read -r line; do echo \"$line\"; case $line in Waiting*) echo >/run/go; esac; done";
    machine.sh(&format!(
        "{{ {} 2>&1 && touch /run/installed; }} | {release}; [ -e /run/installed ]",
        install(&from)
    ))?;
    machine.sh("dpkg --status nftables other")?;
    let first = pid(&machine)?;

    machine.sh("echo 'log_formt = 1' >> /etc/portolan.toml")?;
    let printed = machine.sh("apt-get install -y --reinstall /packages/*.deb 2>&1")?;
    ensure!(printed.contains("WARNING") && printed.contains("log_formt"), "{printed}");
    ensure!(!is_current(&machine)?, "the agent has reloaded a wrong configuration");
    let printed = refused(&machine, &install(&from))?;
    ensure!(printed.contains("fix /etc/portolan.toml and run this again"), "{printed}");
    machine.sh(&format!("sed -i /log_formt/d /etc/portolan.toml; {}", install(&from)))?;
    ensure!(is_current(&machine)?, "the agent runs the earlier program");
    ensure!(pid(&machine)? == first, "the agent was restarted");
    Ok(())
}

#[test]
fn a_second_run_with_the_tar_file_reloads_the_agent() -> Result<()> {
    let cluster = Cluster::prepare("tar", Options::nodes(1))?;
    let packages = pack(cluster.node(0).dir(), &["tar"])?;
    let machine = boot(&cluster, 0, &packages, "rm -f usr/bin/apt-get usr/bin/dnf usr/bin/zypper")?;
    let printed = machine.sh("sh /packages/install.sh --no-encryption")?;
    portolan_e2e::transcript::check_sample("install.md", "sh install.sh", &printed)?;
    let first = pid(&machine)?;
    machine.sh("sh /packages/install.sh")?;
    ensure!(is_current(&machine)?, "the agent runs the earlier program");
    ensure!(pid(&machine)? == first, "the agent was restarted");
    machine.sh("[ -s /usr/local/share/licenses/portolan/crates.txt ]").map(drop)
}
