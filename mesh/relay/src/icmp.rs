//! Passes a task's "port unreachable" on to the client, as a NAT rule does. A resolver then tries its next server
//! immediately, instead of waiting for a timeout.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicU64, Ordering},
};

use nix::libc::IPPROTO_UDP;
use socket2::{Domain, Protocol, Socket, Type};

use crate::{checksum::checksum, config::REPLY_MARK};

/// The type and code of "port unreachable" (RFC 792, RFC 4443).
const PORT_UNREACHABLE_V4: [u8; 2] = [3, 3];
const PORT_UNREACHABLE_V6: [u8; 2] = [1, 4];
const UDP: u8 = IPPROTO_UDP as u8;
const UDP_HEADER_BYTES: u8 = 8;
const IPV4_HEADER_BYTES: u8 = 20;
const HOP_LIMIT: u8 = 64;
/// The kernel's default for `net.ipv4.icmp_msgs_per_sec`, which does not apply to raw sockets.
const ERRORS_PER_SECOND: u64 = 1000;

/// Limits the rate of ICMP errors, because a datagram's source address may be forged.
#[derive(Debug, Default)]
pub(crate) struct IcmpLimiter {
    /// The number of the next free slot. Each second has [`ERRORS_PER_SECOND`] slots.
    next_slot: AtomicU64,
}

impl IcmpLimiter {
    pub(crate) fn allows(&self, now_ms: u64) -> bool {
        let first = now_ms / 1000 * ERRORS_PER_SECOND;
        let take = |next: u64| (next < first + ERRORS_PER_SECOND).then_some(next.max(first) + 1);
        self.next_slot.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }
}

/// Tells a client that nothing listens at the address to which it sent a datagram. Needs `CAP_NET_RAW`.
pub(crate) fn send_port_unreachable(
    client: SocketAddr,
    destination: SocketAddr,
    is_virtual: bool,
) -> io::Result<()> {
    let message = message(client, destination).ok_or(io::ErrorKind::InvalidInput)?;
    let protocol = if client.is_ipv4() { Protocol::ICMPV4 } else { Protocol::ICMPV6 };

    // A socket that stayed open would get a copy of every ICMP packet of the node.
    let socket = Socket::new(Domain::for_address(client), Type::RAW.nonblocking(), Some(protocol))?;
    if is_virtual {
        socket.set_ip_transparent_v4(true)?;
        socket.set_mark(REPLY_MARK)?;
    }
    socket.bind(&without_port(destination).into())?;
    socket.send_to(&message, &without_port(client).into()).map(drop)
}

/// A raw socket would take a port for a protocol number (ipv6(7)).
fn without_port(mut address: SocketAddr) -> SocketAddr {
    address.set_port(0);
    address
}

/// Returns the ICMP message. It quotes the headers of an empty datagram, by which the client's kernel finds the socket.
fn message(client: SocketAddr, destination: SocketAddr) -> Option<Vec<u8>> {
    let mut udp = Vec::new();
    udp.extend(client.port().to_be_bytes());
    udp.extend(destination.port().to_be_bytes());
    udp.extend([0, UDP_HEADER_BYTES, 0, 0]);
    let checksum_and_unused = [0; 6];

    match (client.ip(), destination.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let length = IPV4_HEADER_BYTES + UDP_HEADER_BYTES;
            let fixed = [0x45, 0, 0, length, 0, 0, 0, 0, HOP_LIMIT, UDP, 0, 0];
            let ip = with_checksum([&fixed[..], &from.octets(), &to.octets()].concat(), 10);
            Some(with_checksum(
                [&PORT_UNREACHABLE_V4[..], &checksum_and_unused, &ip, &udp].concat(),
                2,
            ))
        }
        // The kernel computes this checksum (RFC 3542, section 3.1).
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let fixed = [0x60, 0, 0, 0, 0, UDP_HEADER_BYTES, UDP, HOP_LIMIT];
            let ip = [&fixed[..], &from.octets(), &to.octets()].concat();
            Some([&PORT_UNREACHABLE_V6[..], &checksum_and_unused, &ip, &udp].concat())
        }
        _ => None,
    }
}

/// Writes the checksum of RFC 1071 at an offset.
fn with_checksum(mut bytes: Vec<u8>, offset: usize) -> Vec<u8> {
    let sum = checksum(&[&bytes]);
    bytes.splice(offset..offset + 2, sum.to_be_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_second_has_its_own_budget() {
        let limiter = IcmpLimiter::default();
        for now_ms in [5_000, 6_999, 60_000] {
            let allowed = (0..5000).filter(|_| limiter.allows(now_ms)).count();
            assert_eq!(allowed as u64, ERRORS_PER_SECOND);
        }
    }
}
