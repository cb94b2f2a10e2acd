//! Connection requests from forged addresses.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use anyhow::Result;
use socket2::{Domain, Protocol, Socket, Type};

/// A sender of SYNs, each from another address and port.
pub struct Forger {
    socket: Socket,
    to: SocketAddrV4,
    sent: u32,
}

impl Forger {
    /// Opens a socket in the thread's namespace.
    pub fn open(to: SocketAddrV4) -> Result<Self> {
        // With `IPPROTO_RAW` the sender writes the IPv4 header, too (raw(7)).
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255)))?;
        Ok(Self { socket, to, sent: 0 })
    }

    /// Sends the next one.
    pub fn send(&mut self) -> Result<()> {
        self.socket.send_to(&syn(self.sent, self.to), &SocketAddr::V4(self.to).into())?;
        self.sent += 1;
        Ok(())
    }

    /// Returns their number so far.
    pub fn sent(&self) -> u32 {
        self.sent
    }
}

/// Returns the Internet checksum of 16-bit words (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let (pairs, _) = bytes.as_chunks();
    let words = pairs.iter().map(|pair| u32::from(u16::from_be_bytes(*pair)));
    let sum = words.sum::<u32>();
    let sum = (sum & 0xffff) + (sum >> 16);
    !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap_or_default()
}

/// Returns the `number`th connection request, in an IPv4 packet from 198.18.0.0/15 (RFC 2544).
fn syn(number: u32, to: SocketAddrV4) -> [u8; 40] {
    let from = Ipv4Addr::from(u32::from(Ipv4Addr::new(198, 18, 0, 0)) + number % (1 << 17));
    let mut packet = [0; 40];
    // The kernel adds the length and the checksum of the IPv4 header.
    packet[..10].copy_from_slice(&[0x45, 0, 0, 0, 0, 0, 0, 0, 64, 6]);
    packet[12..16].copy_from_slice(&from.octets());
    packet[16..20].copy_from_slice(&to.ip().octets());
    let port = 1024 + u16::try_from(number >> 17).unwrap_or_default();
    packet[20..22].copy_from_slice(&port.to_be_bytes());
    packet[22..24].copy_from_slice(&to.port().to_be_bytes());
    packet[24..28].copy_from_slice(&number.to_be_bytes());
    // A header of 20 bytes, SYN, and a window.
    packet[32..36].copy_from_slice(&[0x50, 0x02, 0xff, 0xff]);
    // The checksum covers the addresses, the protocol and the length, too.
    let mut covered = packet[12..40].to_vec();
    covered.extend([0, 6, 0, 20]);
    packet[36..38].copy_from_slice(&checksum(&covered).to_be_bytes());
    packet
}
