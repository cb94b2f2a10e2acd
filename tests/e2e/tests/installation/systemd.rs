//! The systemd unit under a real systemd, which is process 1 of its own namespaces and uses a copy of this machine's
//! files.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, answers::each, kernel, stream::PacedStream};
use portolan_testbed::{Process, Protocol, binary, output_within, wait_until};
use serde_json::Value;

/// Prepares the machine's files under `$1`, runs the script `$3` there, and then becomes systemd in the cgroup `$2`.
/// The machine's own units are missing, except for empty targets that the unit needs.
const BOOT: &str = r#"
set -e
mkdir -p "$1" "$2"
echo $$ > "$2/cgroup.procs"
mount -t tmpfs files "$1"
mkdir "$1/new" "$1/work" "$1/root"
mount -t overlay -o "lowerdir=/,upperdir=$1/new,workdir=$1/work" files "$1/root"
cd "$1/root"
rm -rf etc/systemd/system usr/lib/systemd/system usr/lib/systemd/system-generators
hostname > etc/hostname
mkdir -p etc/systemd/system/portolan.service.d usr/lib/systemd/system mnt/old
for target in sysinit basic network-online shutdown; do
    printf '[Unit]\nDefaultDependencies=no\n' > "etc/systemd/system/$target.target"
done
printf '[Unit]\nDefaultDependencies=no\nWants=portolan.service\n' > etc/systemd/system/default.target
printf '[Service]\nStandardError=append:/var/log/agent.log\n' > etc/systemd/system/portolan.service.d/log.conf
eval "$3"
exec unshare --pid --fork --kill-child --ipc --cgroup --mount sh -ec '
    mount -t tmpfs run run
    mount -t proc proc proc
    mount -t sysfs sysfs sys
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount --rbind /dev dev
    pivot_root . mnt/old
    umount -l /mnt/old
    mount --make-rshared /
    container=test exec /lib/systemd/systemd --log-target=console'
"#;

/// Installs the unit and the program by hand, on a machine with an identity of its own. A web server runs there in the
/// network namespace `box`. It answers with the machine's name.
const BY_HAND: &str = r#"
rm -f .dockerenv
tr -d - < /proc/sys/kernel/random/uuid > etc/machine-id
mkdir -p etc/portolan usr/local/bin var/lib/portolan etc/systemd/system/default.target.wants
cp "$UNIT" etc/systemd/system/portolan.service
touch usr/local/bin/portolan
mount --bind "$PROGRAM" usr/local/bin/portolan
cp "$KEY" etc/portolan/key
printf 'key_file = "/etc/portolan/key"\nplane = "relay"\ndocker = false\n' > etc/portolan.toml
ln -s ../box.service etc/systemd/system/default.target.wants/
cat > etc/systemd/system/box.service <<END
[Unit]
DefaultDependencies=no
Before=portolan.service
[Service]
ExecStartPre=ip netns add box
ExecStart=ip netns exec box portolan whoami --http 80
END
"#;

/// Mounts a small file system without free space as the state directory.
const FULL_DISK: &str = "
mount -t tmpfs -o size=256k,mode=755 state var/lib/portolan
dd if=/dev/zero of=var/lib/portolan/ballast || true
";

/// The command of docs/operate.md for a disk that was read-only when the unit started.
const WRITABLE_AGAIN: &str = r#"
nsenter --mount --target "$(systemctl show --value -p MainPID portolan)" \
    mount -o remount,bind,rw /var/lib/portolan
"#;

/// Publishes the web server in `box`.
const PUBLISH: &str = r#"
echo "services: {web: {ports: ['8080:80']}}" | portolan apply -f -
portolan task add web --netns /run/netns/box
"#;

/// Publishes an echo server in a network namespace of its own.
const PUBLISH_ECHO: &str = r#"
ip netns add box
systemd-run --unit box ip netns exec box socat TCP-LISTEN:80,reuseaddr,fork EXEC:cat
echo "services: {echo: {ports: ['8080:80']}}" | portolan apply -f -
portolan task add echo --netns /run/netns/box
"#;

/// Imitates a user who logs in after the agent has started, and whose Podman only reports its version.
const OLD_ROOTLESS_PODMAN: &str = r#"
mkdir -p /run/user/1000
mount -t tmpfs -o uid=1000,gid=1000,mode=700 user /run/user/1000
printf 'HTTP/1.0 200 OK\r\n\r\n{"ApiVersion": "1.40", "Components": [{"Name": "Podman Engine"}]}' > /run/version
systemd-run socat UNIX-LISTEN:/run/user/1000/podman.sock,fork,user=1000,group=1000,mode=660 \
    'SYSTEM:head -n 3 >/dev/null; cat /run/version'
"#;

/// A booted machine.
struct Booted {
    unshare: Process,
    cgroup: PathBuf,
}

impl Booted {
    /// Boots a machine with the unit. Before that, the shell script `prepare` runs in the machine's root directory.
    fn with_unit(cluster: &Cluster, node: usize, prepare: &str) -> Result<Self> {
        let unit = repository("deploy/portolan.service");
        let (program, key) = (binary()?, cluster.file(node, "key"));
        let variables = [("UNIT", &*unit), ("PROGRAM", &program), ("KEY", &key)];
        Self::start(cluster, node, &format!("{BY_HAND}{prepare}"), &variables)
    }

    /// Boots a machine in the network namespace of a node. Before that, the shell script `prepare` runs in the
    /// machine's root directory with these variables.
    fn start(
        cluster: &Cluster,
        node: usize,
        prepare: &str,
        variables: &[(&str, &Path)],
    ) -> Result<Self> {
        let netns = cluster.node(node);
        let all = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(PathBuf::from);
        let mut all = all.into_iter();
        let cgroup = all.find(|dir| dir.join("cgroup.procs").exists());
        let cgroup = cgroup.context("no cgroup v2")?.join(netns.name());
        let mut command = netns.command("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-c", BOOT, "sh"]);
        command.arg(cluster.file(node, "machine")).arg(&cgroup);
        command.arg(prepare).envs(variables.iter().copied());
        Ok(Self { unshare: netns.spawn(&mut command)?, cgroup })
    }

    /// Runs a command on the machine. It must succeed. Returns its output.
    fn run(&self, words: &[&str]) -> Result<String> {
        let pid = self.unshare.pid();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        let systemd = children.split_whitespace().next().context("no systemd")?;
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", systemd, "--"]).args(words);
        Ok(output_within(&mut command, PATIENCE)?.success()?.stdout)
    }

    /// Waits until a property of the unit contains a value.
    fn wait(&self, property: &str, value: &str) -> Result<()> {
        let what = format!("{property} is {value}");
        wait_until(PATIENCE, what, || {
            let shown = self.run(&["systemctl", "show", "portolan", "-p", property])?;
            ensure!(shown.contains(value), "{shown}");
            Ok(Some(()))
        })
    }

    /// Waits until `portolan status` contains a text.
    fn wait_status(&self, text: &str) -> Result<()> {
        wait_until(PATIENCE, format!("the status has {text:?}"), || {
            let status = self.run(&["portolan", "status"])?;
            ensure!(status.contains(text), "{status}");
            Ok(Some(()))
        })
    }
}

impl Drop for Booted {
    fn drop(&mut self) {
        drop(self.unshare.kill());
        let removed = wait_until(PATIENCE, "its cgroup is removed", || {
            let mut find = Command::new("find");
            find.arg(&self.cgroup);
            find.args(["-depth", "-type", "d", "-exec", "rmdir", "{}", "+"]);
            output_within(&mut find, PATIENCE)?.success()?;
            Ok(Some(()))
        });
        drop(removed);
    }
}

/// Returns the path of a file of this repository.
fn repository(file: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "../..", file].iter().collect()
}

#[test]
fn the_unit_waits_for_an_address_rotates_keys_reloads_and_stops() -> Result<()> {
    let cluster = Cluster::prepare("systemd", Options::nodes(1))?;
    let node = cluster.node(0);
    node.run(["ip", "address", "flush", "dev", "eth0", "scope", "global"])?;
    let machine = Booted::with_unit(&cluster, 0, "")?;

    machine.wait("StatusText", "waiting for an IPv4 address")?;
    let give = ["ip", "address", "add", "10.77.0.11/24", "dev", "eth0"];
    node.run(give)?;
    machine.wait("ActiveState", "=active")?;
    machine.run(&["portolan", "keygen", "/tmp/new.key"])?;
    machine.run(&["portolan", "keys", "install", "/tmp/new.key"])?;
    let kept = machine.run(&["cat", "/etc/portolan/key"])?;
    ensure!(kept.lines().count() == 2, "the file has not both keys");
    let ids = machine.run(&["portolan", "keys", "list", "--format", "json"])?;
    let ids: Value = serde_json::from_str(&ids)?;
    let id = |at: usize| ids["ids"][at].as_str().context("no id");
    machine.run(&["portolan", "keys", "use", id(1)?])?;
    machine.run(&["portolan", "keys", "remove", id(0)?])?;
    let new = machine.run(&["cat", "/tmp/new.key"])?;
    ensure!(
        machine.run(&["cat", "/etc/portolan/key"])? == new,
        "the file has not only the new key"
    );

    let starts = || -> Result<usize> {
        let log = machine.run(&["cat", "/var/log/agent.log"])?;
        Ok(log.matches("INFO portolan_agent::agent::systemd: ready").count())
    };
    ensure!(starts()? == 1);
    machine.run(&["systemctl", "reload", "portolan"])?;
    wait_until(
        Duration::from_secs(20),
        "it is ready again",
        || Ok((starts()? == 2).then_some(())),
    )?;
    machine.wait("NRestarts", "=0")?;
    machine.run(&["systemctl", "stop", "portolan"])?;
    machine.wait("Result", "=success")
}

#[test]
fn the_unit_serves_with_a_full_and_with_a_read_only_disk() -> Result<()> {
    let cluster = Cluster::prepare("unitdisk", Options::nodes(1))?;
    let machine = Booted::with_unit(&cluster, 0, FULL_DISK)?;
    machine.wait("ActiveState", "=active")?;
    machine.wait_status("changes are kept in memory only")?;
    let log = machine.run(&["cat", "/var/log/agent.log"])?;
    ensure!(log.contains("No space left on device"), "{log}");
    machine.run(&["sh", "-ec", PUBLISH])?;
    let published = cluster.node(0).at(8080);
    cluster.answered_by(published, Protocol::Tcp, "n1")?;
    machine.run(&["rm", "/var/lib/portolan/ballast"])?;
    machine.wait_status("No problems")?;

    // The next agent knows the service only from the disk.
    machine.run(&["mount", "-o", "remount,ro", "/var/lib/portolan"])?;
    machine.run(&["systemctl", "kill", "--signal", "KILL", "portolan"])?;
    machine.wait("NRestarts", "=1")?;
    machine.wait("ActiveState", "=active")?;
    machine.wait_status("Read-only file system")?;
    cluster.answered_by(published, Protocol::Tcp, "n1")?;
    machine.run(&["mount", "-o", "remount,rw", "/var/lib/portolan"])?;
    machine.run(&["sh", "-ec", WRITABLE_AGAIN])?;
    machine.wait_status("No problems")
}

#[test]
fn the_unit_reaches_the_podman_of_a_user() -> Result<()> {
    let cluster = Cluster::prepare("unituser", Options::nodes(1))?;
    let socket =
        r#"sed -i 's,^docker = .*,docker = "/run/user/1000/podman.sock",' etc/portolan.toml"#;
    let machine = Booted::with_unit(&cluster, 0, socket)?;
    machine.wait("ActiveState", "=active")?;
    machine.run(&["sh", "-ec", OLD_ROOTLESS_PODMAN])?;
    machine.wait_status("install Podman 4.2 or later")?;
    let pid = machine.run(&["systemctl", "show", "portolan", "--value", "-p", "MainPID"])?;
    let homes = ["home", "root"].map(|dir| format!("/proc/{}/root/{dir}", pid.trim()));
    let seen = machine.run(&["find", &homes[0], &homes[1], "-mindepth", "1", "-maxdepth", "1"])?;
    ensure!(seen.is_empty(), "the agent sees {seen}");
    Ok(())
}

#[test]
fn a_cloned_machine_serves_beside_the_original() -> Result<()> {
    let cluster = Cluster::prepare("unitclone", Options::nodes(2))?;
    let original = Booted::with_unit(&cluster, 0, "")?;
    original.wait("ActiveState", "=active")?;
    original.run(&["sh", "-ec", PUBLISH])?;
    let state = cluster.file(1, "node.json");
    fs::write(&state, original.run(&["cat", "/var/lib/portolan/node.json"])?)?;
    let copy = format!(
        "cp {} var/lib/portolan/\necho 'join = [\"{}\"]' >> etc/portolan.toml\n",
        state.display(),
        cluster.node(0).ipv4()
    );
    let clone = Booted::with_unit(&cluster, 1, &copy)?;
    clone.wait("ActiveState", "=active")?;
    clone.wait_status("was copied from another machine")?;
    for node in [0, 1] {
        wait_until(PATIENCE, "the tasks of both take turns", || {
            let seen = cluster.answers(cluster.node(node).at(8080), Protocol::Tcp, 4)?;
            ensure!(seen == each(&["n1", "n2"], 2), "{seen:?}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the packages: `make test-packages` builds them first"]
fn the_installer_makes_a_cluster_and_the_package_leaves_nothing() -> Result<()> {
    let cluster = Cluster::prepare("package", Options::nodes(2))?;
    let packages = repository("target/packages").canonicalize()?;
    let boot =
        |node| Booted::start(&cluster, node, "cp -r $PACKAGES .", &[("PACKAGES", &*packages)]);
    let before = [kernel(cluster.node(0))?, kernel(cluster.node(1))?];
    let machines = [boot(0)?, boot(1)?];
    for machine in &machines {
        wait_until(PATIENCE, "systemd runs", || {
            Ok(machine.run(&["systemctl", "is-system-running"]).is_ok().then_some(()))
        })?;
    }
    // The packages are on a web server.
    let from = format!("http://{}", cluster.node(0).at(7000));
    machines[0].run(&["systemd-run", "busybox", "httpd", "-f", "-p", "7000", "-h", "/packages"])?;
    let printed = wait_until(PATIENCE, "the first node is installed", || {
        machines[0].run(&["sh", "/packages/install.sh", "--from", &from]).map(Some)
    })?;
    let has_wireguard = cluster.client.output("ip link add wg type wireguard".split(' '))?.status;
    let state = machines[0].run(&["portolan", "encryption"])?;
    ensure!(state.contains("overlay: on") == has_wireguard.success(), "{state}");
    let next = printed.lines().find(|line| line.contains("curl") && line.contains("--join-token"));
    let next = next.with_context(|| printed.clone())?;
    machines[1].run(&[
        "sh",
        "-c",
        &format!("{next} || {{ cat /var/log/agent.log >&2; exit 1; }}"),
    ])?;
    let joined = |machine: &Booted| -> Result<bool> {
        let nodes = machine.run(&["portolan", "nodes"])?;
        Ok(nodes.matches(" alive ").count() == 2)
    };
    wait_until(PATIENCE, "both are members", || {
        Ok((joined(&machines[0])? && joined(&machines[1])?).then_some(()))
    })?;

    // An upgrade replaces the agent in place, and keeps a connection through the fast path of both nodes.
    machines[0].run(&["sh", "-ec", PUBLISH_ECHO])?;
    for machine in &machines {
        // One active task, no draining one, and the plane.
        machine.wait_status("   1        0          ebpf")?;
    }
    let connection = wait_until(PATIENCE, "the service answers", || {
        let stream = PacedStream::start(&cluster.client, cluster.node(1).at(8080))?;
        stream.goes_on(1)?;
        Ok(Some(stream))
    })?;
    for machine in &machines {
        let pid = || machine.run(&["systemctl", "show", "portolan", "-p", "MainPID"]);
        let first = pid()?;
        machine.run(&["sh", "-c", "apt-get install -y --reinstall /packages/*.deb"])?;
        machine.wait("ActiveState", "=active")?;
        ensure!(pid()? == first, "the agent was restarted");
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
        let left = "ls -d /etc/portolan* /var/lib/portolan /usr/bin/portolan 2>/dev/null || true";
        let left = machine.run(&["sh", "-c", left])?;
        ensure!(left.is_empty(), "left: {left}");
        let (before, after) = (&before[node], kernel(cluster.node(node))?);
        ensure!(after == *before, "left:\n{after:#?}\nbefore:\n{before:#?}");
    }
    Ok(())
}
