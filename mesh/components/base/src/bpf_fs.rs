//! The BPF file system in which the fast path pins its objects. If there is none, the agent mounts
//! it.

use std::{
    ffi::CString,
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use anyhow::{Context, Result, ensure};
use rustix::{
    fs::statfs,
    mount::{MountFlags, UnmountFlags, mount, unmount},
};

/// The usual mount point, and its path in the container of deploy/portolan-stack.yml.
const USUAL: [&str; 2] = ["/sys/fs/bpf", "/host/bpf"];
/// `BPF_FS_MAGIC` (linux/magic.h).
const MAGIC: u64 = 0xcafe_4a11;
/// The source name by which the agent recognises its own mounts. This file system does not use the
/// name.
const SOURCE: &str = "portolan";

/// The files that the kernel creates in each BPF file system.
const OF_THE_KERNEL: [&str; 2] = ["maps.debug", "progs.debug"];

/// Makes sure that a directory is on a BPF file system, or can be created on one.
///
/// # Errors
/// Fails in a user namespace, or if there is no such file system and none can be mounted.
pub fn prepare(dir: &Path) -> Result<()> {
    // The second of two mounts would hide the pins of the first.
    static TURN: Mutex<()> = Mutex::new(());

    ensure!(
        !portolan_overlay::in_user_namespace(),
        "the kernel does not allow eBPF in a user namespace, such as an unprivileged container"
    );
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let existing = dir.ancestors().find(|path| path.exists());
    let present = existing.map(statfs).transpose().context("statfs")?;
    if present.is_some_and(|fs| fs.f_type.cast_unsigned() & 0xffff_ffff == MAGIC) {
        return Ok(());
    }
    let at = mount_point(dir);
    let what = || format!("cannot mount a BPF file system at {}", at.display());
    if !at.exists() {
        fs::create_dir_all(&at).with_context(what)?;
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount(SOURCE, &at, "bpf", flags, Some(c"mode=0700")).with_context(what)?;
    tracing::info!(at = %at.display(), "mounted a BPF file system");
    Ok(())
}

/// Unmounts a BPF file system that [`prepare`] mounted for a directory, unless other objects are
/// pinned there.
///
/// # Errors
/// Fails if the file system cannot be unmounted.
pub fn release(dir: &Path) -> Result<()> {
    // Remove the agent's directory if it is empty. It may be missing, or be the mount point itself.
    let _ = fs::remove_dir(dir);
    let at = mount_point(dir);
    let mounts = fs::read_to_string("/proc/self/mountinfo").context("/proc/self/mountinfo")?;
    if !is_ours(&mounts, &at) {
        return Ok(());
    }
    let what = || format!("cannot unmount {}", at.display());
    for entry in fs::read_dir(&at).with_context(what)? {
        let name = entry.with_context(what)?.file_name();
        if !OF_THE_KERNEL.iter().any(|own| name == *own) {
            return Ok(());
        }
    }
    unmount(&at, UnmountFlags::empty()).with_context(what)?;
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| dir.display().to_string())
        }
        _ => Ok(()),
    }
}

fn mount_point(dir: &Path) -> PathBuf {
    USUAL.into_iter().find(|usual| dir.starts_with(usual)).map_or_else(|| dir.into(), PathBuf::from)
}

/// Returns true if the agent made the topmost mount at a path. Reads the format of
/// `proc_pid_mountinfo(5)`.
fn is_ours(mounts: &str, at: &Path) -> bool {
    let Some(at) = at.to_str().and_then(|at| CString::new(at).ok()) else {
        return false;
    };
    let at = escaped(&at.to_string_lossy());
    let mut here = mounts.lines().filter(|line| line.split(' ').nth(4) == Some(at.as_str()));
    let rest = here.next_back().and_then(|line| line.split_once(" - "));
    rest.is_some_and(|(_, fs)| fs.split(' ').take(2).eq(["bpf", SOURCE]))
}

/// Escapes a path as the kernel does in that file.
fn escaped(path: &str) -> String {
    path.replace('\\', "\\134").replace(' ', "\\040")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_of_ours_is_taken_for_one() {
        let theirs = "30 23 0:26 / /sys/fs/bpf rw,nosuid shared:9 - bpf bpf rw,mode=700\n";
        let ours = "31 23 0:27 / /run/my\\040pins rw - bpf portolan rw,mode=700\n";
        let mounts = format!("{theirs}{ours}");
        assert!(!is_ours(&mounts, Path::new(USUAL[0])));
        assert!(is_ours(&mounts, Path::new("/run/my pins")));
        assert!(!is_ours(&mounts, Path::new("/run")));
    }
}
