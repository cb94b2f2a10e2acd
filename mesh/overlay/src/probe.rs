//! A probe of another node's data path that the node's kernel answers, whether its agent runs or not.
//!
//! The probe is a TCP connection to the node's gateway, which the packet filter there refuses. An ICMP echo would not
//! do: hardened nodes ignore it, and would seem dead.

use std::{io, net::Ipv4Addr};

use socket2::{Domain, Socket, Type};

use crate::names;

/// The port to connect to (discard, RFC 863).
pub const PROBE_PORT: u16 = 9;

/// Opens a non-blocking socket for one probe from this node's gateway. Its packets leave only through the tunnel, even
/// if a route is missing.
///
/// # Errors
/// Fails while the node has no overlay.
pub fn probe_socket(gateway: Ipv4Addr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
    socket.bind_device(Some(names::VXLAN.as_bytes()))?;
    socket.bind(&std::net::SocketAddr::from((gateway, 0)).into())?;
    Ok(socket)
}
