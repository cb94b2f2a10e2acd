//! Lists sockets, and ends the TCP connections that no plane carries: of the node's own processes, and of tasks that dial other
//! tasks directly. The layouts are from `linux/sock_diag.h`, `linux/inet_diag.h` and `linux/tcp.h`.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4},
};

use netlink_packet_core::NlasIterator;
use netlink_sys::Socket;
use portolan_model::Protocol;
use rustix::io::Errno;

use crate::netlink::{ACK, DUMP, exchange};

const LIST: u16 = 20;
const DESTROY: u16 = 21;
/// The states in which a process waits for its peer: from `ESTABLISHED` to `FIN_WAIT2`.
const STATES: u32 = 0b11_1110;

const LISTEN: u8 = 10;
const UNCONNECTED: u8 = 7;
/// The states of sockets that listen, or have been established and are not closed yet.
const OPEN: u32 = 0b1111_0011_0010;
/// The attribute with `tcp_info`.
const INFO: u8 = 2;

/// An open TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpSocket {
    /// A number that no other socket has.
    pub cookie: u64,
    /// The address of this end.
    pub local: IpAddr,
    /// The other end.
    pub peer: IpAddr,
    /// The port that was dialled.
    pub port: u16,
    /// True if the other end has dialled.
    pub is_incoming: bool,
    /// The bytes that it has sent and received, and the segments that it has sent again.
    pub volume: [u64; 3],
    /// The smoothed round-trip time.
    pub rtt_us: u64,
}

/// A connected UDP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectedUdp {
    /// A number that no other socket has.
    pub cookie: u64,
    /// The socket's own port.
    pub port: u16,
    /// The other end.
    pub peer: SocketAddrV4,
}

/// A socket's ports, addresses, link and cookie (`inet_diag_sockid`).
type SocketId = [u8; 48];

/// A TCP connection in which a process waits for its peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    pub(crate) cookie: u64,
    pub(crate) local: SocketAddr,
    pub(crate) peer: SocketAddr,
    family: u8,
    id: SocketId,
}

/// Lists the connections that can be aborted, in the namespace of a netlink socket.
pub(crate) fn waiting_connections(socket: &Socket) -> io::Result<Vec<Connection>> {
    let mut found = Vec::new();
    for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
        let ids = match ask(socket, (LIST, DUMP), family, &[0; 48]) {
            // The kernel has no IPv6.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && family == libc::AF_INET6 as u8 =>
            {
                continue;
            }
            ids => ids?,
        };
        found.extend(ids.into_iter().filter_map(|id| {
            let port = |at| field(&id, at).map(u16::from_be_bytes);
            Some(Connection {
                cookie: u64::from_ne_bytes(field(&id, 40)?),
                local: SocketAddr::new(address(family, &id, 4)?, port(0)?),
                peer: SocketAddr::new(peer(family, &id)?, port(2)?),
                family,
                id,
            })
        }));
    }
    Ok(found)
}

/// Aborts a connection. Returns false if its process has closed it in the meantime.
pub(crate) fn destroy(socket: &Socket, connection: &Connection) -> io::Result<bool> {
    match ask(socket, (DESTROY, ACK), connection.family, &connection.id) {
        Ok(_) => Ok(true),
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::STALE)) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Lists the connections in the namespace of a netlink socket, except those on loopback.
pub(crate) fn connections(socket: &Socket) -> io::Result<Vec<TcpSocket>> {
    let (mut listening, mut found) = (BTreeSet::new(), Vec::new());
    for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
        let body = [
            &[family, libc::IPPROTO_TCP as u8, 1 << (INFO - 1), 0][..],
            &OPEN.to_ne_bytes(),
            &[0; 48],
        ];
        let listed = exchange(socket, (LIST, DUMP), &body.concat(), |payload| {
            let Some(own) = field(payload, 4).map(u16::from_be_bytes) else { return };
            if payload.get(1) == Some(&LISTEN) {
                listening.insert(own);
            } else {
                found.extend(connection(family, payload).map(|it| (own, it)));
            }
        });
        // The kernel may have no IPv6.
        listed.or_else(|it| if it.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(it) })?;
    }
    let found = found.into_iter().filter(|(_, it)| !it.peer.is_loopback());
    let found = found.map(|(port, it)| {
        if listening.contains(&port) { TcpSocket { port, is_incoming: true, ..it } } else { it }
    });
    Ok(found.collect())
}

/// Lists the UDP sockets with a peer of IPv4 in the namespace of a netlink socket.
pub(crate) fn connected_udp(socket: &Socket) -> io::Result<Vec<ConnectedUdp>> {
    let mut found = Vec::new();
    for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
        let read = |id: SocketId| {
            let IpAddr::V4(ip) = peer(family, &id)? else { return None };
            let port = |at| field(&id, at).map(u16::from_be_bytes);
            Some(ConnectedUdp {
                cookie: u64::from_ne_bytes(field(&id, 40)?),
                port: port(0)?,
                peer: SocketAddrV4::new(ip, port(2)?),
            })
        };
        let body = [&[family, libc::IPPROTO_UDP as u8, 0, 0][..], &STATES.to_ne_bytes(), &[0; 48]];
        match exchange(socket, (LIST, DUMP), &body.concat(), |it| {
            found.extend(field(it, 4).and_then(read));
        }) {
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && family == libc::AF_INET6 as u8 => {}
            listed => listed?,
        }
    }
    Ok(found)
}

/// Lists the addresses of the sockets that wait for clients, in the namespace of a netlink socket.
pub(crate) fn listeners(socket: &Socket, protocol: Protocol) -> io::Result<Vec<SocketAddr>> {
    let (number, state) = match protocol {
        Protocol::Tcp => (libc::IPPROTO_TCP, LISTEN),
        Protocol::Udp => (libc::IPPROTO_UDP, UNCONNECTED),
    };
    let mut found = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let body =
            [&[family as u8, number as u8, 0, 0][..], &(1_u32 << state).to_ne_bytes(), &[0; 48]];
        exchange(socket, (LIST, DUMP), &body.concat(), |it| {
            let ip = if family == libc::AF_INET {
                field::<4>(it, 8).map(IpAddr::from)
            } else {
                field::<16>(it, 8).map(IpAddr::from)
            };
            found.extend(ip.zip(field(it, 4).map(u16::from_be_bytes)).map(SocketAddr::from));
        })?;
    }
    Ok(found)
}

/// Reads an `inet_diag_msg` as an outgoing connection.
fn connection(family: u8, message: &[u8]) -> Option<TcpSocket> {
    let id: SocketId = field(message, 4)?;
    let mut attributes = NlasIterator::new(message.get(72..)?).map_while(Result::ok);
    let info = attributes.find(|it| it.kind() == u16::from(INFO))?;
    let long = |at| field(info.value(), at).map(u64::from_ne_bytes);
    let short = |at| field(info.value(), at).map(|it| u64::from(u32::from_ne_bytes(it)));
    Some(TcpSocket {
        cookie: u64::from_ne_bytes(field(&id, 40)?),
        local: address(family, &id, 4)?,
        peer: peer(family, &id)?,
        port: u16::from_be_bytes(field(&id, 2)?),
        is_incoming: false,
        volume: [long(120)?, long(128)?, short(100)?],
        rtt_us: short(68)?,
    })
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn peer(family: u8, id: &SocketId) -> Option<IpAddr> {
    address(family, id, 20)
}

fn address(family: u8, id: &SocketId, at: usize) -> Option<IpAddr> {
    if family == libc::AF_INET as u8 {
        return field::<4>(id, at).map(IpAddr::from);
    }
    field::<16>(id, at).map(|ip| Ipv6Addr::from(ip).to_canonical())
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
