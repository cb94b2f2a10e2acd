//! Sends datagrams from a port without binding it. A detour needs this where the packet filter may not write ports.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
};

use nix::libc::IPPROTO_UDP;
use socket2::{Domain, Protocol, Socket, Type};

use crate::{checksum::checksum, path_mtu::fit_any_path};

const HEADER_BYTES: usize = 8;
/// The send buffer, which holds a burst of some thousand datagrams. The kernel caps it at `net.core.wmem_max`.
const BUFFER_BYTES: usize = 4 << 20;

/// A raw socket for each IP version, opened on first use. All flows share them, because the kernel compares each
/// incoming datagram with every raw socket.
#[derive(Debug, Default)]
pub(crate) struct RawSockets {
    v4: Mutex<Option<Arc<Socket>>>,
    v6: Mutex<Option<Arc<Socket>>>,
}

impl RawSockets {
    /// Returns the socket for a client. Needs `CAP_NET_RAW`.
    pub(crate) fn for_client(&self, client: IpAddr) -> io::Result<Arc<Socket>> {
        let (slot, loopback) = match client {
            IpAddr::V4(_) => (&self.v4, Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(_) => (&self.v6, Ipv6Addr::LOCALHOST.into()),
        };
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        match &*slot {
            Some(socket) => Ok(Arc::clone(socket)),
            None => Ok(Arc::clone(slot.insert(Arc::new(open(loopback)?)))),
        }
    }
}

/// Returns a datagram with its UDP header (RFC 768).
pub(crate) fn datagram(from: SocketAddr, to: SocketAddr, payload: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(HEADER_BYTES + payload.len())
        .map_err(|_| io::ErrorKind::InvalidInput)?
        .to_be_bytes();
    let header = [from.port().to_be_bytes(), to.port().to_be_bytes(), length].concat();

    // The pseudo-headers of both IP versions have the same sum, apart from their addresses.
    let protocol = [0, IPPROTO_UDP as u8];
    let sum =
        checksum(&[&octets(from.ip()), &octets(to.ip()), &protocol, &length, &header, payload]);
    // Zero would mean that there is no checksum.
    let sum = if sum == 0 { u16::MAX } else { sum };
    Ok([&header[..], &sum.to_be_bytes(), payload].concat())
}

fn open(loopback: IpAddr) -> io::Result<Socket> {
    let address = SocketAddr::new(loopback, 0);
    let socket =
        Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(Protocol::UDP))?;
    // An unbound socket would get a copy of every datagram to the node. Each reply sets its own source address.
    socket.bind(&address.into())?;
    socket.set_recv_buffer_size(0)?;
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    fit_any_path(&socket, loopback)?;
    Ok(socket)
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}
