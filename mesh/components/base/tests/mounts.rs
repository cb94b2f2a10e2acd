//! The file systems that the agent mounts. These tests need root, so they are not among the unit tests.
#![cfg(test)]

use std::{fs, os::fd::AsRawFd};

use portolan_agent_base::{
    bpf_fs::{prepare, release},
    cgroup,
};

#[test]
fn a_file_system_is_mounted_where_none_is_and_unmounted_when_empty() {
    let dir = tempfile::tempdir().unwrap();
    let pins = dir.path().join("pins");
    prepare(&pins).unwrap();
    prepare(&pins).unwrap();
    let inside = pins.join("v1");
    fs::create_dir(&inside).unwrap();
    release(&pins).unwrap();
    assert!(inside.exists(), "something is pinned");
    // A directory on a file system that somebody else mounted.
    release(&inside).unwrap();
    assert!(!inside.exists());
    release(&pins).unwrap();
    assert!(!pins.exists());
    release(&pins).unwrap();
}

#[test]
fn a_mount_of_its_own_is_the_root_of_the_cgroups() {
    let own = cgroup::mount().expect("root is needed");
    let path = format!("/proc/self/fd/{}/cgroup.controllers", own.as_raw_fd());
    assert!(fs::exists(path).unwrap());
}
