//! The socket calls to which programs are attached, and the names of their pins.

use std::path::Path;

/// The programs, named after the calls to which they are attached, with the kernel's numbers of these calls (`enum
/// bpf_attach_type`). Programs that restore an address are attached before those that change it, so that no process
/// ever sees a changed address.
pub(crate) const HOOKS: [(&str, u32); 7] = [
    ("recvmsg4", 19),
    ("recvmsg6", 20),
    ("getpeername4", 29),
    ("getpeername6", 30),
    ("sendmsg4", 14),
    ("connect4", 10),
    ("connect6", 11),
];

/// The hooks that every datagram without a connection passes, of all processes of the node.
pub(crate) const UDP_HOOKS: [&str; 3] = ["recvmsg4", "recvmsg6", "sendmsg4"];

/// The suffix of a new link's pin, until it replaces the old one.
pub(crate) const NEW: &str = "-new";

/// Returns the place of a pin in the order in which to detach these programs, or `None` for other pins.
pub(crate) fn rank(pin: &Path) -> Option<usize> {
    let name = pin.file_name()?.to_str()?.trim_end_matches(NEW);
    HOOKS.iter().rev().position(|(hook, _)| *hook == name)
}
