//! Detects a node that is an unprivileged container, as in Proxmox or Incus.

use std::{fs, os::unix::fs::MetadataExt, sync::LazyLock};

/// The initial user namespace's inode number (`USER_NS_INIT_INO` in `linux/nsfs.h`).
const INITIAL_INODE: u64 = 0xefff_fffd;

/// Returns true if this process runs outside the initial user namespace. The kernel then refuses eBPF programs and
/// IPVS. New kernels also refuse nftables rules that write to a packet's headers.
pub fn in_user_namespace() -> bool {
    // A kernel without user namespaces lacks the file.
    static IS_INSIDE: LazyLock<bool> = LazyLock::new(|| {
        fs::metadata("/proc/self/ns/user").is_ok_and(|file| file.ino() != INITIAL_INODE)
    });
    *IS_INSIDE
}
