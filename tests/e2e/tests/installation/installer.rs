//! `install.sh` and the packages on fresh machines with systemd.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, kernel, stream::PacedStream};
use portolan_testbed::wait_until;
use serde_json::Value;

use crate::{
    booted::{Booted, repository},
    packages::pack,
    wire::Wire,
};

/// Makes a machine look like a fresh image: it has no `/bin/kill`, dpkg knows no package, and apt has no lists. Its only
/// archive is a directory with empty packages in place of the dependencies, whose programs the machine has anyway.
/// Portolan's packages are in `/packages`.
const FRESH: &str = r#"
rm -f usr/bin/kill bin/kill usr/local/bin/portolan
mkdir -p packages srv/debian var/cache/apt var/log/apt
mount --bind -o ro "$PACKAGES" packages
for dir in etc/apt var/lib/apt var/cache/apt var/lib/dpkg; do mount -t tmpfs -o mode=755 empty $dir; done
mkdir etc/apt/apt.conf.d etc/apt/preferences.d
touch var/lib/dpkg/status
echo 'deb [trusted=yes] copy:/srv/debian ./' > etc/apt/sources.list
(
    cd srv/debian
    for name in iproute2 nftables other; do
        mkdir -p -m 755 $name/DEBIAN
        printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: empty\n' $name |
            tee $name/DEBIAN/control
        dpkg-deb -Znone --build $name >/dev/null
        printf 'Filename: ./%s.deb\nSize: %s\nSHA256: %.64s\n\n' $name $(stat -c %s $name.deb) "$(sha256sum $name.deb)"
    done > Packages
)
"#;

/// Starts another apt, which holds dpkg's lock until something is written to `/run/go`.
const HOLD_LOCK: &str = "
mkfifo /run/locked /run/go
systemd-run apt-get -y -o 'DPkg::Pre-Invoke::=echo >/run/locked; cat /run/go' install /srv/debian/other.deb
cat /run/locked
";

/// Publishes an echo server in a network namespace of its own.
const PUBLISH_ECHO: &str = r#"
ip netns add box
systemd-run --unit box ip netns exec box socat TCP-LISTEN:80,reuseaddr,fork EXEC:cat
echo "services: {echo: {ports: ['8080:80']}}" | portolan apply -f -
portolan task add echo --netns /run/netns/box
"#;

/// Boots a fresh machine. Before that, the shell script `prepare` runs in its root directory.
fn boot(cluster: &Cluster, node: usize, packages: &Path, prepare: &str) -> Result<Booted> {
    let prepare = format!("{FRESH}{prepare}");
    let machine = Booted::start(cluster, node, &prepare, &[("PACKAGES", packages)])?;
    wait_until(PATIENCE, "systemd runs", || {
        machine.run(&["systemctl", "is-system-running"]).map(Some)
    })?;
    Ok(machine)
}

/// Starts a web server for a directory of the first node's machine, and returns its URL.
fn serve(cluster: &Cluster, machine: &Booted, dir: &str) -> Result<String> {
    machine.run(&["systemd-run", "busybox", "httpd", "-f", "-p", "7000", "-h", dir])?;
    cluster.node(0).wait_listening(portolan_testbed::Protocol::Tcp, 7000)?;
    Ok(format!("http://{}", cluster.node(0).at(7000)))
}

/// Runs a script that has to exit with 1, and returns both its outputs.
fn refused(machine: &Booted, script: &str) -> Result<String> {
    machine.sh(&format!("status=0; ({script}) 2>&1 || status=$?; [ $status = 1 ]"))
}

fn pid(machine: &Booted) -> Result<String> {
    Ok(machine.sh("systemctl show --value -p MainPID portolan")?.trim().to_owned())
}

/// Returns true if the agent runs the program that is installed now.
fn is_current(machine: &Booted) -> Result<bool> {
    let program = machine.run(&["readlink", &format!("/proc/{}/exe", pid(machine)?)])?;
    Ok(program.trim().ends_with("/bin/portolan"))
}

/// Installs two machines from a web server, the second by the command that the first one prints.
fn install_cluster(cluster: &Cluster, packages: &Path) -> Result<[Booted; 2]> {
    let machines = [boot(cluster, 0, packages, "")?, boot(cluster, 1, packages, "")?];
    let from = serve(cluster, &machines[0], "/packages")?;
    let printed = machines[0].sh(&format!("sh /packages/install.sh --from {from}"))?;
    let next = printed.lines().find(|line| line.contains("curl") && line.contains("--join-token"));
    let next = next.with_context(|| printed.clone())?;
    machines[1].sh(&format!("{next} || {{ cat /var/log/agent.log >&2; exit 1; }}"))?;
    for machine in &machines {
        wait_until(PATIENCE, "both are members", || {
            let nodes = machine.run(&["portolan", "nodes"])?;
            ensure!(nodes.matches(" alive ").count() == 2, "{nodes}");
            Ok(Some(()))
        })?;
    }
    Ok(machines)
}

/// Publishes a task on the first machine, and connects to it through the fast path of the second.
fn connect_through_both(cluster: &Cluster, machines: &[Booted; 2]) -> Result<PacedStream> {
    machines[0].sh(PUBLISH_ECHO)?;
    for machine in machines {
        // One active task, no draining one, and the plane.
        machine.wait_status("   1        0          ebpf")?;
    }
    wait_until(PATIENCE, "the service answers", || {
        let stream = PacedStream::start(&cluster.client, cluster.node(1).at(8080))?;
        stream.goes_on(1)?;
        Ok(Some(stream))
    })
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
    ensure!(printed.contains("put that file beside the packages"), "{printed}");
    machine.sh("cp /packages/SHA256SUMS /srv/www; truncate -s -1 /srv/www/*.deb")?;
    for from in [&from, "/srv/www"] {
        let printed = refused(&machine, &install(from))?;
        ensure!(printed.contains("does not have the sum in SHA256SUMS"), "{printed}");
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
    ensure!(printed.contains("correct /etc/portolan.toml, and run this again"), "{printed}");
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
    machine.sh("sh /packages/install.sh --no-encryption")?;
    let first = pid(&machine)?;
    machine.sh("sh /packages/install.sh")?;
    ensure!(is_current(&machine)?, "the agent runs the earlier program");
    ensure!(pid(&machine)? == first, "the agent was restarted");
    machine.sh("[ -s /usr/local/share/licenses/portolan/crates.txt ]").map(drop)
}

#[test]
#[ignore = "needs a kernel with WireGuard: `make test-kernels KERNELS=package` runs it on one"]
fn the_default_cluster_is_encrypted_and_has_identities() -> Result<()> {
    let cluster = Cluster::prepare("default", Options::nodes(2))?;
    // Packing takes an emulated machine minutes, so its host does it.
    let packages = env::var_os("PORTOLAN_PACKAGES").context("PORTOLAN_PACKAGES is not set")?;
    let wire = Wire::watch(&cluster.lab)?;
    let machines = install_cluster(&cluster, &PathBuf::from(packages))?;
    let connection = connect_through_both(&cluster, &machines)?;
    let before = wire.encrypted()?;
    connection.goes_on(20)?;
    connection.stop()?;
    ensure!(wire.clear()? == 0, "the overlay sends clear text");
    ensure!(wire.encrypted()? >= before + 20, "the connection does not pass WireGuard");

    for machine in &machines {
        machine.wait_status("No problems")?;
        let json = |command| -> Result<Value> {
            Ok(serde_json::from_str(&machine.run(&["portolan", command, "--format", "json"])?)?)
        };
        let (encryption, identity) = (json("encryption")?, json("identity")?);
        ensure!(encryption["state"] == "on", "{encryption:#}");
        let admitted = identity["nodes"].as_array().map(Vec::len);
        ensure!(admitted == Some(2) && identity["accepts_shared_key"] == false, "{identity:#}");
    }
    println!("\nplane: ebpf");
    Ok(())
}

#[test]
#[ignore = "needs the packages: `make test-packages` builds them first"]
fn the_released_package_makes_a_cluster_and_leaves_nothing() -> Result<()> {
    let cluster = Cluster::prepare("package", Options::nodes(2))?;
    let before = [kernel(cluster.node(0))?, kernel(cluster.node(1))?];
    let machines = install_cluster(&cluster, &repository("target/packages").canonicalize()?)?;
    let has_wireguard = cluster.client.output("ip link add wg type wireguard".split(' '))?.status;
    let state = machines[0].run(&["portolan", "encryption"])?;
    ensure!(state.contains("overlay: on") == has_wireguard.success(), "{state}");

    // An upgrade replaces the agent in place, and keeps a connection through the fast path of both nodes.
    let connection = connect_through_both(&cluster, &machines)?;
    for machine in &machines {
        let first = pid(machine)?;
        machine.sh("apt-get install -y --reinstall /packages/*.deb")?;
        wait_until(PATIENCE, "the new program runs", || Ok(is_current(machine)?.then_some(())))?;
        machine.wait("ActiveState", "=active")?;
        ensure!(pid(machine)? == first, "the agent was restarted");
        machine.wait("NRestarts", "=0")?;
        connection.goes_on(100)?;
    }
    connection.stop()?;

    // The demo needs no other package.
    machines[0].run(&["portolan", "demo", "--once"])?;

    // A running agent is removed, and also what a stopped one has left.
    machines[0].run(&["systemctl", "stop", "portolan"])?;
    for (node, machine) in machines.iter().enumerate() {
        machine.run(&["apt-get", "purge", "-y", "portolan"])?;
        let left = machine
            .sh("ls -d /etc/portolan* /var/lib/portolan /usr/bin/portolan 2>/dev/null || true")?;
        ensure!(left.is_empty(), "left: {left}");
        let (before, after) = (&before[node], kernel(cluster.node(node))?);
        ensure!(after == *before, "left:\n{after:#?}\nbefore:\n{before:#?}");
    }
    Ok(())
}
