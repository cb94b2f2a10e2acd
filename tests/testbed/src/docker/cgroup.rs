//! The processes of an engine's containers, which are found by their cgroup.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::wait_until;

const ROOT: &str = "/sys/fs/cgroup";
const PREFIX: &str = "pt-engine-";

/// The parent cgroup of an engine's containers, in every hierarchy.
#[derive(Debug)]
pub(super) struct Parent {
    name: String,
}

impl Parent {
    /// Returns the cgroup for the engine in a node's namespace. Removes the cgroups of tests that have ended.
    ///
    /// The name has the test's pid, because a test in a user namespace does not see the others' network namespaces.
    pub(super) fn new(namespace: &str) -> Result<Self> {
        let own = format!("{PREFIX}{}-{namespace}", process::id());
        for dir in directories()? {
            let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let owner = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
            let is_abandoned = owner.is_some_and(|pid| !Path::new("/proc").join(pid).exists());
            if is_abandoned || name == own {
                Self { name }.remove()?;
            }
        }
        Ok(Self { name: own })
    }

    /// Returns the value for `dockerd --cgroup-parent`.
    pub(super) fn path(&self) -> String {
        format!("/{}", self.name)
    }

    /// Kills all processes in the cgroup and removes it.
    pub(super) fn remove(&self) -> Result<()> {
        let what = format!("nothing is left in the cgroup {}", self.name);
        wait_until(Duration::from_secs(10), what, || {
            let mut left = Vec::new();
            for dir in directories()?.iter().filter(|dir| dir.ends_with(&self.name)) {
                for pid in processes(dir)? {
                    self.kill(pid)?;
                    left.push(pid);
                }
            }
            if !left.is_empty() {
                bail!("{left:?} are left");
            }
            Ok(Some(()))
        })?;
        for dir in directories()?.iter().filter(|dir| dir.ends_with(&self.name)) {
            remove_tree(dir).with_context(|| dir.display().to_string())?;
        }
        Ok(())
    }

    /// Kills a process. Opens the process first, and then checks its cgroup again: the process may have ended, and
    /// another one may have got its pid.
    fn kill(&self, pid: Pid) -> Result<()> {
        let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) else {
            return Ok(());
        };
        let of = fs::read_to_string(format!("/proc/{}/cgroup", pid.as_raw_nonzero()));
        let ours = of.is_ok_and(|of| of.split(['/', '\n']).any(|part| part == self.name));
        if !ours {
            return Ok(());
        }
        match pidfd_send_signal(&pidfd, Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("kill {pid:?}")),
        }
    }
}

/// Returns the top directories of all hierarchies. cgroup v2 has one hierarchy, v1 has one for each controller.
fn directories() -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for hierarchy in subdirectories(Path::new(ROOT)).context(ROOT)? {
        // Controllers with a common hierarchy are symlinks.
        if !hierarchy.is_symlink() {
            found.extend(subdirectories(&hierarchy).unwrap_or_default());
        }
        found.push(hierarchy);
    }
    Ok(found)
}

fn subdirectories(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    let paths = entries.into_iter().map(|entry| entry.path());
    Ok(paths.filter(|path| path.is_dir()).collect())
}

/// Returns the processes of a cgroup and its children. A cgroup that no longer exists has none.
fn processes(dir: &Path) -> Result<Vec<Pid>> {
    let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    let pids = text.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?));
    let mut pids: Vec<Pid> = pids.collect();
    for below in subdirectories(dir).unwrap_or_default() {
        pids.extend(processes(&below)?);
    }
    Ok(pids)
}

fn remove_tree(dir: &Path) -> io::Result<()> {
    for below in subdirectories(dir).unwrap_or_default() {
        remove_tree(&below)?;
    }
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
