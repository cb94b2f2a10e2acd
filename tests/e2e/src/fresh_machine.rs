//! Fresh machines with systemd, on which `install.sh` installs the packages.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use portolan_testbed::wait_until;

use crate::{Cluster, PATIENCE, booted::Booted, stream::PacedStream};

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

/// Publishes an echo server in a network namespace of its own.
const PUBLISH_ECHO: &str = r#"
ip netns add box
systemd-run --unit box ip netns exec box socat TCP-LISTEN:80,reuseaddr,fork EXEC:cat
echo "services: {echo: {ports: ['8080:80']}}" | portolan apply -f -
portolan task add echo --netns /run/netns/box
"#;

/// Boots a fresh machine. Before that, the shell script `prepare` runs in its root directory.
pub fn boot(cluster: &Cluster, node: usize, packages: &Path, prepare: &str) -> Result<Booted> {
    let prepare = format!("{FRESH}{prepare}");
    let machine = Booted::start(cluster, node, &prepare, &[("PACKAGES", packages)])?;
    wait_until(PATIENCE, "systemd runs", || {
        machine.run(&["systemctl", "is-system-running"]).map(Some)
    })?;
    Ok(machine)
}

/// Starts a web server for a directory of the first node's machine, and returns its URL.
pub fn serve(cluster: &Cluster, machine: &Booted, dir: &str) -> Result<String> {
    machine.run(&["systemd-run", "busybox", "httpd", "-f", "-p", "7000", "-h", dir])?;
    cluster.node(0).wait_listening(portolan_testbed::Protocol::Tcp, 7000)?;
    Ok(format!("http://{}", cluster.node(0).at(7000)))
}

/// Returns the process id of the agent.
pub fn pid(machine: &Booted) -> Result<String> {
    Ok(machine.sh("systemctl show --value -p MainPID portolan")?.trim().to_owned())
}

/// Returns true if the agent runs the program that is installed now.
pub fn is_current(machine: &Booted) -> Result<bool> {
    let program = machine.run(&["readlink", &format!("/proc/{}/exe", pid(machine)?)])?;
    Ok(program.trim().ends_with("/bin/portolan"))
}

/// Installs two machines from a web server, the second by the command that the first one prints.
pub fn install_cluster(cluster: &Cluster, packages: &Path) -> Result<[Booted; 2]> {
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
pub fn connect_through_both(cluster: &Cluster, machines: &[Booted; 2]) -> Result<PacedStream> {
    machines[0].sh(PUBLISH_ECHO)?;
    for machine in machines {
        // One active task, no draining one, and the plane.
        machine.wait_status("   1       0          ebpf")?;
    }
    wait_until(PATIENCE, "the service answers", || {
        let stream = PacedStream::start(&cluster.client, cluster.node(1).at(8080))?;
        stream.goes_on(1)?;
        Ok(Some(stream))
    })
}
