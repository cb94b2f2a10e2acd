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
    links, maps, pins, syscall,
};

/// The programs, named after the calls to which they are attached, with the kernel's numbers of these calls (`enum
/// bpf_attach_type`). Programs that restore an address are attached before those that change it, so that no process
/// ever sees a changed address.
const HOOKS: [(&str, u32); 7] = [
    ("recvmsg4", 19),
    ("recvmsg6", 20),
    ("getpeername4", 29),
    ("getpeername6", 30),
    ("sendmsg4", 14),
    ("connect4", 10),
    ("connect6", 11),
];

/// The hooks that every datagram without a connection passes, of all processes of the node.
const UDP_HOOKS: [&str; 3] = ["recvmsg4", "recvmsg6", "sendmsg4"];

/// The suffix of a new link's pin, until it replaces the old one.
const NEW: &str = "-new";

/// Returns the place of a pin in the order in which to detach these programs, or `None` for other pins.
pub(crate) fn rank(pin: &Path) -> Option<usize> {
    let name = pin.file_name()?.to_str()?.trim_end_matches(NEW);
    HOOKS.iter().rev().position(|(hook, _)| *hook == name)
}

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
