//! Attaches the programs on sockets, each by a pinned link, which keeps it attached while no agent runs.

use std::{
    fs::{self, File},
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use aya::{
    Ebpf,
    programs::{CgroupAttachMode, CgroupSockAddr, links::FdLink},
};

use crate::{
    EbpfError,
    error::{Cause, Doing},
    hooks::{HOOKS, NEW, UDP_HOOKS},
    links, maps, pins, syscall,
};

/// Attaches the programs to a cgroup, and to no other. Without `udp`, detaches those that only UDP needs. Adds the pins
/// of programs that someone had detached to `detached`.
pub(crate) fn attach(
    object: &mut Ebpf,
    cgroup: &Path,
    dir: &Path,
    udp: bool,
    detached: &mut Vec<PathBuf>,
) -> Result<(), EbpfError> {
    let root = File::open(cgroup).doing(format_args!("use cgroup {}", cgroup.display()))?;
    for (hook, number) in HOOKS {
        let (pin, what) = (dir.join(hook), format_args!("attach program {hook} to the cgroup"));
        if udp || !UDP_HOOKS.contains(&hook) {
            let was_detached =
                attach_one(maps::program(object, hook)?, number, &root, &pin).doing(what)?;
            detached.extend(was_detached.then_some(pin));
        } else if pin.exists() {
            pins::remove(dir, |other| other == pin)?;
        }
    }
    Ok(())
}

/// Attaches a program, and then detaches the one of an earlier agent. For a moment both run, but the second finds
/// nothing to do: a backend is no frontend, and a restored address is no backend. Returns true if there was a pin, but
/// someone had detached the program.
fn attach_one(
    program: &mut CgroupSockAddr,
    hook: u32,
    root: &File,
    pin: &Path,
) -> Result<bool, Cause> {
    let attached = syscall::attached(root.as_fd(), hook)?;
    if pin.exists() && attached.contains(&program.info()?.id()) {
        return Ok(false);
    }
    let was_detached = links::is_detached(pin, &attached);
    let mut new = pin.to_owned();
    new.as_mut_os_string().push(NEW);
    if new.exists() {
        fs::remove_file(&new)?;
    }
    // With a link, this never excludes the programs of others, whatever the mode.
    let id = program.attach(root, CgroupAttachMode::Single)?;
    FdLink::try_from(program.take_link(id)?)?.pin(&new)?;
    fs::rename(&new, pin)?;
    Ok(was_detached)
}
