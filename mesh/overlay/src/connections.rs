//! Ends TCP connections that no plane carries: those of the node's own processes, and of tasks that dial other tasks
//! directly. The layouts are from `linux/sock_diag.h` and `linux/inet_diag.h`.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, Ipv6Addr},
};

use netlink_sys::{Socket, protocols::NETLINK_SOCK_DIAG};
use rustix::io::Errno;

use crate::netns::{Netns, NetnsRef};

const LIST: u16 = 20;
const DESTROY: u16 = 21;
const ERROR: u16 = 2;
const DONE: u16 = 3;
/// `NLM_F_REQUEST` with `NLM_F_DUMP`, and with `NLM_F_ACK`.
const DUMP: u16 = 0x301;
const ACK: u16 = 0x5;
const HEADER: usize = 16;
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
    (kind, flags): (u16, u16),
    family: u8,
    id: &SocketId,
) -> io::Result<Vec<SocketId>> {
    let length = (HEADER + 8 + id.len()) as u32;
    let head = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]];
    let body = [&[family, libc::IPPROTO_TCP as u8, 0, 0][..], &STATES.to_ne_bytes(), id];
    socket.send(&[head.concat(), body.concat()].concat(), 0)?;
    let mut found = Vec::new();
    loop {
        let (answer, _) = socket.recv_from_full()?;
        let mut rest = answer.as_slice();
        while let Some(&[a, b, c, d, e, f]) = rest.first_chunk() {
            let length = (u32::from_ne_bytes([a, b, c, d]) as usize).next_multiple_of(4);
            let payload = rest.split_off(..length).and_then(|message| message.get(HEADER..));
            let payload = payload.ok_or(io::ErrorKind::InvalidData)?;
            if matches!(u16::from_ne_bytes([e, f]), ERROR | DONE) {
                return match payload.first_chunk().copied().map_or(0, i32::from_ne_bytes) {
                    0 => Ok(found),
                    errno => Err(io::Error::from_raw_os_error(-errno)),
                };
            }
            found.extend(payload.get(4..).and_then(<[u8]>::first_chunk).copied());
        }
    }
}
