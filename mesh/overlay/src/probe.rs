//! A probe of another node's data path that the node's kernel answers, whether its agent runs or not.
//!
//! The probe is a TCP connection to the node's gateway, which the packet filter there refuses. An ICMP echo would not
//! do: hardened nodes ignore it, and would seem dead.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddrV4},
};

use etherparse::PacketBuilder;
use portolan_model::INGRESS_VNI;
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

/// Returns the payload of a VXLAN packet that carries a datagram between two nodes' gateways on the ingress network.
/// Each end is the node's underlay address and the datagram's address. A caller can send the result by a way that the
/// routes do not take yet.
pub fn vxlan_datagram(
    from: (IpAddr, SocketAddrV4),
    to: (IpAddr, SocketAddrV4),
    payload: &[u8],
) -> Option<Vec<u8>> {
    /// The flag of a valid VNI (RFC 7348, section 5).
    const HAS_VNI: u32 = 1 << 27;
    let mut packet = [HAS_VNI.to_be_bytes(), (INGRESS_VNI << 8).to_be_bytes()].concat();
    let frame = PacketBuilder::ethernet2(names::vxlan_mac(from.0).0, names::vxlan_mac(to.0).0)
        .ipv4(from.1.ip().octets(), to.1.ip().octets(), 64)
        .udp(from.1.port(), to.1.port());
    frame.write(&mut packet, payload).ok().map(|()| packet)
}
