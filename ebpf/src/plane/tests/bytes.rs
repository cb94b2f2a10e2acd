//! Packets as bytes, built and checked without the programs' own code. Tests name hosts by their IPv4 addresses. While
//! [`FAMILY`] is IPv6, the packets have the IPv6 addresses of the same hosts.

use std::{
    cell::Cell,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

pub(super) use Family::{V4, V6};

use super::address;

pub(super) const FIN: u8 = 1;
pub(super) const SYN: u8 = 2;
pub(super) const RST: u8 = 4;
pub(super) const ACK: u8 = 16;

/// The offset of the IP header in a frame.
pub(super) const IP: usize = 14;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    V4,
    V6,
}

thread_local!(pub(super) static FAMILY: Cell<Family> = const { Cell::new(V4) });

pub(super) fn by_family<T>(v4: T, v6: T) -> T {
    if FAMILY.get() == V4 { v4 } else { v6 }
}

/// Returns the offset of the IP packet's payload in a frame.
pub(super) fn l4() -> usize {
    IP + by_family(20, 40)
}

/// One end of a flow.
pub(super) type End = ([u8; 4], u16);

/// An [`End`], or any address as text with a port.
pub(super) trait At {
    fn at(self) -> SocketAddr;
}

impl At for End {
    fn at(self) -> SocketAddr {
        (ip_of(self.0), self.1).into()
    }
}

impl At for (&str, u16) {
    fn at(self) -> SocketAddr {
        SocketAddr::new(self.0.parse().unwrap(), self.1)
    }
}

/// Returns a host's address in the present family.
pub(super) fn ip_of(host: [u8; 4]) -> IpAddr {
    by_family(host.into(), as_ipv6(host).into())
}

pub(super) fn as_ipv6(host: [u8; 4]) -> Ipv6Addr {
    match host {
        [10, 208, ..] => portolan_model::ipv6_of(4096, host.into()),
        [10, 20, ..] => portolan_model::ipv6_of(4097, host.into()),
        _ => Ipv6Addr::from_bits(0xfd77 << 112 | u128::from(u32::from_be_bytes(host))),
    }
}

/// Returns the host that has an address. Fails if there is none.
pub(super) fn as_ipv4(ip: IpAddr) -> [u8; 4] {
    let host = *address(ip).last_chunk().unwrap();
    assert!(ip.is_ipv4() || ip == as_ipv6(host), "{ip}");
    host
}

/// Returns the Internet checksum (RFC 1071) of these bytes. It is 0 if they include a right checksum.
pub(super) fn checksum(parts: &[&[u8]]) -> u16 {
    etherparse::checksum::Sum16BitWords::new().add_slice(&parts.concat()).ones_complement().to_be()
}

/// Changes bytes of an IPv4 header, from this offset on.
pub(super) fn with_header(mut frame: Vec<u8>, at: usize, bytes: &[u8]) -> Vec<u8> {
    frame[IP + at..][..bytes.len()].copy_from_slice(bytes);
    let sum = checksum(&[&frame[IP..IP + 10], &frame[IP + 12..IP + 20]]);
    frame[IP + 10..IP + 12].copy_from_slice(&sum.to_be_bytes());
    frame
}

/// Returns an IPv6 packet with an extension header of eight bytes before its payload.
pub(super) fn extended(packet: &[u8], header: u8) -> Vec<u8> {
    let mut packet = packet.to_vec();
    packet[IP + 5] += 8;
    let next = std::mem::replace(&mut packet[IP + 6], header);
    packet.splice(l4()..l4(), [next, 0, 0, 1, 0, 0, 0, 9]);
    packet
}

/// Returns a packet as a fragment in which the programs find no ports.
pub(super) fn as_fragment(packet: &[u8]) -> Vec<u8> {
    if FAMILY.get() == V4 {
        return with_header(packet.to_vec(), 6, &[0, 100]);
    }
    let mut fragment = extended(packet, 44);
    fragment[l4() + 2] = 3;
    fragment
}

/// Returns a packet with IPv4 options, or once with each extension header of IPv6.
pub(super) fn with_options(packet: &[u8]) -> Vec<Vec<u8>> {
    let extended = [0, 43, 51, 60, 135].map(|header| extended(packet, header));
    by_family(vec![with_header(packet.to_vec(), 0, &[0x46])], extended.into())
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
    let (proto, addresses) = (frame[IP + by_family(9, 6)], IP + by_family(12, 8)..l4());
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
    checked(with_ports(6, from.at(), to.at(), &[&header, options, data]), 16)
}

/// Gives a segment another sequence number.
pub(super) fn set_sequence(frame: &mut [u8], sequence: u32) {
    frame[l4() + 4..l4() + 8].copy_from_slice(&sequence.to_be_bytes());
    frame[l4() + 16..l4() + 18].fill(0);
    frame.copy_from_slice(&checked(frame.to_vec(), 16));
}

/// Returns a UDP datagram.
pub(super) fn udp<E: At>(from: E, to: E, data: &[u8]) -> Vec<u8> {
    checked(unchecked_udp(from, to, data), 6)
}

/// Returns a UDP datagram without a checksum.
pub(super) fn unchecked_udp<E: At>(from: E, to: E, data: &[u8]) -> Vec<u8> {
    let length = (8 + data.len() as u16).to_be_bytes();
    with_ports(17, from.at(), to.at(), &[&length, &[0; 2], data])
}

/// Returns a router's error about a packet: "too big, the next link takes 1400" (RFC 1191).
pub(super) fn too_big(router: [u8; 4], about: &[u8]) -> Vec<u8> {
    error(router, about, by_family([3, 4], [2, 0]))
}

/// Returns the error "port unreachable" about a packet.
pub(super) fn unreachable(from: [u8; 4], about: &[u8]) -> Vec<u8> {
    error(from, about, by_family([3, 3], [1, 4]))
}

/// Returns an ICMP error (RFC 792, RFC 4443) about a packet, with this type and code.
pub(super) fn error(from: [u8; 4], about: &[u8], kind: [u8; 2]) -> Vec<u8> {
    let quoted = &about[IP..by_family(IP + 28, about.len())];
    let error = [&kind[..], &[0, 0, 0, 0, 0x05, 0x78], quoted].concat();
    checked(frame(by_family(1, 58), ip_of(from), ip_of(ends(about).0.0), &error), 2)
}

/// Returns the source and the destination of a packet.
pub(super) fn ends(frame: &[u8]) -> (End, End) {
    at(frame, IP)
}

/// Returns the ends of the packet that caused an ICMP error.
pub(super) fn inner_ends(frame: &[u8]) -> (End, End) {
    at(frame, l4() + 8)
}

fn at(frame: &[u8], ip: usize) -> (End, End) {
    let (size, ports) = (by_family(4, 16), ip + l4() - IP);
    let host = |at: usize| match FAMILY.get() {
        V4 => *frame[at..].first_chunk().unwrap(),
        V6 => as_ipv4(IpAddr::from(*frame[at..].first_chunk::<16>().unwrap())),
    };
    let port = |at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);
    ((host(ports - 2 * size), port(ports)), (host(ports - size), port(ports + 2)))
}

/// Fails unless every checksum in the frame is right.
pub(super) fn assert_checksums(frame: &[u8]) {
    let ((proto, start, sum), is_ipv4) = (payload(frame), frame[12] == 8);
    assert!(!is_ipv4 || checksum(&[&frame[IP..l4()]]) == 0, "IP checksum");
    assert!(proto != 1 || checksum(&[&frame[start + 8..start + 28]]) == 0, "inner IP checksum");
    let has_none = proto == 17 && frame[start + 6..][..2] == [0, 0];
    assert!(if has_none { is_ipv4 } else { sum == 0 }, "checksum of protocol {proto}");
}

pub(super) fn octets(ip: &str) -> [u8; 4] {
    ip.parse::<Ipv4Addr>().unwrap().octets()
}
