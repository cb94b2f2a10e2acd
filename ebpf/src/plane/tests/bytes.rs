//! Packets as bytes, built and checked without the programs' own code.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::{At, address};

pub(super) const FIN: u8 = 1;
pub(super) const SYN: u8 = 2;
pub(super) const RST: u8 = 4;
pub(super) const ACK: u8 = 16;

/// Offsets in an Ethernet frame with IPv4.
pub(super) const IP: usize = 14;
pub(super) const L4: usize = 34;
const INNER: usize = L4 + 8;

/// One end of a flow.
pub(super) type End = ([u8; 4], u16);

/// Returns the Internet checksum (RFC 1071) of these bytes. It is 0 if they include a right
/// checksum.
pub(super) fn checksum(parts: &[&[u8]]) -> u16 {
    let bytes: Vec<u8> = parts.concat();
    let sum: u32 = bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0)))
        .sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !((folded & 0xffff) + (folded >> 16)) as u16
}

/// Returns an Ethernet frame with an IP packet of either family.
pub(super) fn frame(proto: u8, from: IpAddr, to: IpAddr, payload: &[u8]) -> Vec<u8> {
    let (kind, header) = if from.is_ipv4() {
        let [high, low] = (20 + payload.len() as u16).to_be_bytes();
        let mut header = vec![0x45, 0, high, low, 0, 7, 0x40, 0, 64, proto, 0, 0];
        header.extend([from, to].iter().flat_map(|ip| address(*ip).into_iter().skip(12)));
        let check = checksum(&[&header]);
        header[10..12].copy_from_slice(&check.to_be_bytes());
        ([8, 0], header)
    } else {
        let [high, low] = (payload.len() as u16).to_be_bytes();
        let fixed = [0x60, 0, 0, 0, high, low, proto, 64];
        ([0x86, 0xdd], [&fixed[..], &address(from), &address(to)].concat())
    };
    [&[2, 0, 0, 0, 0, 0xaa, 2, 0, 0, 0, 0, 0xbb][..], &kind, &header, payload].concat()
}

/// Returns the protocol of an IP packet's payload, its offset in the frame, and its [`checksum`].
fn payload(frame: &[u8]) -> (u8, usize, u16) {
    let (proto, addresses) = if frame[12] == 8 {
        (frame[IP + 9], IP + 12..L4)
    } else {
        (frame[IP + 6], IP + 8..IP + 40)
    };
    let (start, body) = (addresses.end, &frame[addresses.end..]);
    let pseudo = [&frame[addresses], &[0, proto], &(body.len() as u16).to_be_bytes()].concat();
    (proto, start, checksum(&[if proto == 1 { &[] } else { &pseudo }, body]))
}

/// Writes the checksum of a packet's payload, which is at offset `at` of the payload.
pub(super) fn checked(mut frame: Vec<u8>, at: usize) -> Vec<u8> {
    let (proto, start, sum) = payload(&frame);
    let sum = if (proto, sum) == (17, 0) { u16::MAX } else { sum };
    frame[start + at..][..2].copy_from_slice(&sum.to_be_bytes());
    frame
}

fn with_ports(proto: u8, from: SocketAddr, to: SocketAddr, rest: &[&[u8]]) -> Vec<u8> {
    let ports = [from, to].map(|end| end.port().to_be_bytes());
    frame(proto, from.ip(), to.ip(), &[ports.concat(), rest.concat()].concat())
}

/// Returns a TCP segment. The length of its options has to be a multiple of 4.
pub(super) fn tcp<E: At>(from: E, to: E, flags: u8, options: &[u8], data: &[u8]) -> Vec<u8> {
    let words = (5 + options.len() / 4) as u8;
    let header = [0, 0, 0, 1, 0, 0, 0, 2, words << 4, flags, 0x20, 0, 0, 0, 0, 0];
    checked(with_ports(6, from.into(), to.into(), &[&header, options, data]), 16)
}

/// Gives a segment another sequence number.
pub(super) fn set_sequence(frame: &mut [u8], sequence: u32) {
    frame[L4 + 4..L4 + 8].copy_from_slice(&sequence.to_be_bytes());
    frame[L4 + 16..L4 + 18].fill(0);
    frame.copy_from_slice(&checked(frame.to_vec(), 16));
}

/// Returns a UDP datagram.
pub(super) fn udp<E: At>(from: E, to: E, data: &[u8]) -> Vec<u8> {
    checked(unchecked_udp(from, to, data), 6)
}

/// Returns a UDP datagram without a checksum.
pub(super) fn unchecked_udp<E: At>(from: E, to: E, data: &[u8]) -> Vec<u8> {
    let length = (8 + data.len() as u16).to_be_bytes();
    with_ports(17, from.into(), to.into(), &[&length, &[0; 2], data])
}

/// Returns a router's error about a packet: "too big, the next link takes 1400" (RFC 1191).
pub(super) fn too_big(router: [u8; 4], about: &[u8]) -> Vec<u8> {
    unreachable(router, about, 4)
}

/// Returns a router's error "unreachable" (RFC 792) about a packet, with this code.
pub(super) fn unreachable(router: [u8; 4], about: &[u8], code: u8) -> Vec<u8> {
    let mut error = vec![3, code, 0, 0, 0, 0, 0x05, 0x78];
    error.extend(&about[IP..IP + 28]);
    checked(frame(1, router.into(), ends(about).0.0.into(), &error), 2)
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
    let address = |at: usize| -> [u8; 4] { frame[at..at + 4].try_into().unwrap() };
    let port = |at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);
    ((address(ip + 12), port(ip + 20)), (address(ip + 16), port(ip + 22)))
}

/// Fails unless every checksum in the frame is right.
pub(super) fn assert_checksums(frame: &[u8]) {
    let ((proto, start, sum), is_ipv4) = (payload(frame), frame[12] == 8);
    assert!(!is_ipv4 || checksum(&[&frame[IP..L4]]) == 0, "IP checksum");
    assert!(proto != 1 || checksum(&[&frame[INNER..INNER + 20]]) == 0, "inner IP checksum");
    let has_none = proto == 17 && frame[start + 6..][..2] == [0, 0];
    assert!(if has_none { is_ipv4 } else { sum == 0 }, "checksum of protocol {proto}");
}

pub(super) fn octets(ip: &str) -> [u8; 4] {
    ip.parse::<Ipv4Addr>().unwrap().octets()
}
