//! The names and indexes of network links.

use rustix::net::{
    AddressFamily, SocketFlags, SocketType,
    netdevice::{index_to_name, name_to_index},
    socket_with,
};

use crate::{EbpfError, error::Doing};

/// Returns the index of a network link in the namespace of the calling thread.
pub(crate) fn index(link: &str) -> Result<u32, EbpfError> {
    let index = socket().and_then(|socket| name_to_index(socket, link));
    Ok(index.doing(format_args!("find link {link}"))?)
}

/// Returns true if there is certainly no network link with this name.
pub(crate) fn is_gone(link: &str) -> bool {
    socket().and_then(|socket| name_to_index(socket, link)) == Err(rustix::io::Errno::NODEV)
}

/// Returns the name of the network link with this index.
pub(crate) fn name(index: u32) -> rustix::io::Result<String> {
    index_to_name(socket()?, index)
}

fn socket() -> rustix::io::Result<std::os::fd::OwnedFd> {
    socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)
}
