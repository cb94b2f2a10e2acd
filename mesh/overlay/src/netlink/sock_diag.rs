//! Ends TCP connections that no plane carries: those of the node's own processes, and of tasks that dial other tasks
//! directly. The layouts are from `linux/sock_diag.h` and `linux/inet_diag.h`.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, Ipv6Addr},
};

use netlink_sys::{Socket, protocols::NETLINK_SOCK_DIAG};
use rustix::io::Errno;

use crate::{
    netlink::{ACK, DUMP, exchange},
    tasks::netns::{Netns, NetnsRef},
};

const LIST: u16 = 20;
const DESTROY: u16 = 21;
/// The states in which a process waits for its peer: from `ESTABLISHED` to `FIN_WAIT2`.
const STATES: u32 = 0b11_1110;

/// A socket's ports, addresses, link and cookie (`inet_diag_sockid`).
type SocketId = [u8; 48];

/// Aborts the connections to these addresses in a namespace, or in that of the calling thread. Their processes get
/// `ECONNABORTED`. Returns their number.
///
/// # Errors
/// Fails if the namespace is gone, or if the kernel was built without `CONFIG_INET_DIAG_DESTROY`.
pub fn abort_connections(
    inside: Option<&NetnsRef>,
    peers: &BTreeSet<Ipv4Addr>,
) -> io::Result<usize> {
    let open = || Socket::new(NETLINK_SOCK_DIAG);
    let socket = inside.map_or_else(open, |at| Netns::open(at)?.run(open))?;
    let mut aborted = 0;
    for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
        let sockets = match ask(&socket, (LIST, DUMP), family, &[0; 48]) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            sockets => sockets?,
        };
        for id in sockets.iter().filter(|id| peer(family, id).is_some_and(|ip| peers.contains(&ip)))
        {
            match ask(&socket, (DESTROY, ACK), family, id) {
                Ok(_) => aborted += 1,
                // The process has closed it meanwhile.
                Err(error)
                    if matches!(
                        Errno::from_io_error(&error),
                        Some(Errno::NOENT | Errno::STALE)
                    ) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(aborted)
}

fn peer(family: u8, id: &SocketId) -> Option<Ipv4Addr> {
    let address: [u8; 16] = *id.get(20..)?.first_chunk()?;
    if family == libc::AF_INET as u8 {
        return Some(Ipv4Addr::from(*address.first_chunk()?));
    }
    Ipv6Addr::from(address).to_ipv4_mapped()
}

/// Sends a request (`inet_diag_req_v2`), and returns the sockets in the answer.
fn ask(
    socket: &Socket,
    request: (u16, u16),
    family: u8,
    id: &SocketId,
) -> io::Result<Vec<SocketId>> {
    let body = [&[family, libc::IPPROTO_TCP as u8, 0, 0][..], &STATES.to_ne_bytes(), id];
    let mut found = Vec::new();
    exchange(socket, request, &body.concat(), |payload| {
        found.extend(payload.get(4..).and_then(<[u8]>::first_chunk).copied());
    })?;
    Ok(found)
}
