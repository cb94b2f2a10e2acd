//! Asks the kernel of another machine if it has an address, by ICMP. A switch may answer ARP in a machine's place, but not this.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr, UdpSocket},
};

use socket2::{Domain, Protocol, Socket, Type};

/// The identifier of the requests: `pt` in ASCII.
const ID: [u8; 2] = *b"pt";
/// The maximum number of packets that one call reads.
const AT_ONCE: usize = 64;

/// A socket that sends echo requests of one IP version.
#[derive(Debug)]
pub struct Echo(UdpSocket);

impl Echo {
    /// Opens the socket for addresses of the same version as `like`. It needs `CAP_NET_RAW`.
    pub fn open(like: IpAddr) -> io::Result<Self> {
        let (domain, protocol) = match like {
            IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
            IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
        };
        Ok(Self(Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?.into()))
    }

    /// Sends a request.
    pub fn ask(&self, ip: IpAddr) -> io::Result<()> {
        let kind: u8 = if ip.is_ipv4() { 8 } else { 128 };
        // The kernel computes the checksum for IPv6.
        let [high, low] =
            (!(u16::from(kind) << 8).wrapping_add(u16::from_be_bytes(ID))).to_be_bytes();
        self.0.send_to(&[kind, 0, high, low, ID[0], ID[1], 0, 0], SocketAddr::new(ip, 0)).map(drop)
    }

    /// Returns the addresses that have replied since the last call.
    pub fn answers(&self) -> Vec<IpAddr> {
        let mut packet = [0; 128];
        let read = std::iter::from_fn(|| match self.0.recv_from(&mut packet) {
            Ok((length, from)) => {
                Some(packet.get(..length).and_then(|packet| replier(packet, from.ip())))
            }
            Err(error) => (error.kind() != ErrorKind::WouldBlock).then_some(None),
        });
        read.take(AT_ONCE).flatten().collect()
    }
}

/// Returns the sender if a packet replies to one of these requests. A raw socket gets the header of IPv4 too.
fn replier(packet: &[u8], from: IpAddr) -> Option<IpAddr> {
    let (header, reply) = match from {
        IpAddr::V4(_) => (usize::from(packet.first()? & 15) * 4, 0),
        IpAddr::V6(_) => (0, 129),
    };
    let [kind, _, _, _, id @ ..] = *packet.get(header..)?.first_chunk::<6>()?;
    (kind == reply && id == ID).then_some(from)
}
