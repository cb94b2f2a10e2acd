//! The parts of `bytes` that differ for IPv6.

use std::net::Ipv6Addr;

use super::bytes::{IP, checked, frame};

/// Offsets in an Ethernet frame with IPv6.
pub(super) const L4: usize = 54;
const INNER: usize = L4 + 8;

/// One end of a flow.
pub(super) type End = (Ipv6Addr, u16);

/// Returns an ICMP error (RFC 4443) about a packet, from a router or any other sender, with the
/// size 1400.
pub(super) fn error(router: Ipv6Addr, about: &[u8], kind: u8, code: u8) -> Vec<u8> {
    let mut error = vec![kind, code, 0, 0, 0, 0, 0x05, 0x78];
    error.extend(&about[IP..]);
    checked(frame(58, router.into(), ends(about).0.0.into(), &error), 2)
}

/// Returns an ICMP message that is no error.
pub(super) fn message(from: Ipv6Addr, to: Ipv6Addr, kind: u8) -> Vec<u8> {
    checked(frame(58, from.into(), to.into(), &[&[kind][..], &[0; 63]].concat()), 2)
}

/// Returns a packet with an extension header of eight bytes before its payload.
pub(super) fn extended(packet: &[u8], header: u8) -> Vec<u8> {
    let mut packet = packet.to_vec();
    packet[IP + 5] += 8;
    let next = std::mem::replace(&mut packet[IP + 6], header);
    packet.splice(L4..L4, [next, 0, 0, 1, 0, 0, 0, 9]);
    packet
}

/// Returns the source and the destination of a packet.
pub(super) fn ends(frame: &[u8]) -> (End, End) {
    at(frame, IP)
}

/// Returns the ends of the packet that caused an ICMP error.
pub(super) fn inner_ends(frame: &[u8]) -> (End, End) {
    at(frame, INNER)
}

fn at(frame: &[u8], ip: usize) -> (End, End) {
    let address = |at: usize| {
        let octets: [u8; 16] = frame[at..at + 16].try_into().unwrap();
        Ipv6Addr::from(octets)
    };
    let port = |at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);
    ((address(ip + 8), port(ip + 40)), (address(ip + 24), port(ip + 42)))
}
