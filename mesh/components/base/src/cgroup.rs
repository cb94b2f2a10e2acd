//! The root of the cgroup2 hierarchy, where the fast path attaches its socket programs. If it is
//! not mounted, the agent mounts it for itself.

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
    path::PathBuf,
};

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// The location of the cgroup root.
#[derive(Debug, Default)]
pub struct Cgroup {
    /// A mount that is not in the file tree. Nobody else sees it, and it ends with the agent.
    /// Attached programs stay, because they belong to the cgroup and not to the mount.
    own: Option<OwnedFd>,
}

impl Cgroup {
    /// Returns the path of the root, which is valid while `self` exists. Returns `None` if the
    /// kernel has no cgroup2 or the agent lacks the privilege.
    pub fn root(&mut self) -> Option<PathBuf> {
        if let Some(mounted) = portolan_ebpf::cgroup2_root() {
            return Some(mounted);
        }
        if self.own.is_none() {
            self.own = mount().ok();
        }
        let own = self.own.as_ref()?;
        Some(format!("/proc/self/fd/{}", own.as_raw_fd()).into())
    }
}

/// Mounts cgroup2 without attaching it to a path.
pub fn mount() -> io::Result<OwnedFd> {
    let fs = fsopen("cgroup2", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&fs)?;
    let mount = fsmount(&fs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    Ok(mount)
}
