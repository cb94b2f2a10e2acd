//! A machine with a real systemd, which is process 1 of its own namespaces and uses a copy of this machine's files.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::{Process, output_within, wait_until};

use crate::{Cluster, PATIENCE};

/// The maximum time of a command. The longest is an installation on an emulated machine.
const COMMAND: Duration = Duration::from_mins(4);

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

/// A booted machine.
pub struct Booted {
    unshare: Process,
    cgroup: PathBuf,
}

impl Booted {
    /// Boots a machine in the network namespace of a node. Before that, the shell script `prepare` runs in the
    /// machine's root directory with these variables.
    pub fn start(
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
    pub fn run(&self, words: &[&str]) -> Result<String> {
        let pid = self.unshare.pid();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        let systemd = children.split_whitespace().next().context("no systemd")?;
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", systemd, "--"]).args(words);
        Ok(output_within(&mut command, COMMAND)?.success()?.stdout)
    }

    /// Like [`Self::run`], for a shell script.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.run(&["sh", "-ec", script])
    }

    /// Waits until a property of the unit contains a value.
    pub fn wait(&self, property: &str, value: &str) -> Result<()> {
        let what = format!("{property} is {value}");
        wait_until(PATIENCE, what, || {
            let shown = self.run(&["systemctl", "show", "portolan", "-p", property])?;
            ensure!(shown.contains(value), "{shown}");
            Ok(Some(()))
        })
    }

    /// Waits until `portolan status` contains a text.
    pub fn wait_status(&self, text: &str) -> Result<()> {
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
pub fn repository(file: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "../..", file].iter().collect()
}
