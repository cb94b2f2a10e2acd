//! The private ranges of the hosts to which the node has connections when its agent starts. If they
//! are behind a default route, no routing table shows them.

use std::{fs, net::Ipv4Addr};

use ipnetwork::Ipv4Network;
use portolan_model::private_ranges;

/// The prefix length of the ranges. Other addresses in the /24 of a host are probably in use too.
const NEIGHBOURS: u8 = 24;
/// The state `TCP_ESTABLISHED` as `/proc/net/tcp` shows it.
const ESTABLISHED: &str = "01";

/// Returns the private ranges of the resolvers and of the peers of all TCP connections.
pub(crate) fn read() -> Vec<Ipv4Network> {
    // Ignore a file that cannot be read.
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let sockets = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(read);
    let connected = sockets.iter().flat_map(|table| table.lines());
    let resolvers = read("/etc/resolv.conf");
    let peers = connected.filter_map(peer).chain(resolvers.lines().filter_map(resolver));
    private_ranges(peers.filter_map(|ip| Ipv4Network::new(ip, NEIGHBOURS).ok()))
}

/// Parses the peer of a connection from a line of `/proc/net/tcp` or `tcp6` (`proc_net_tcp.rst` in
/// the kernel's documentation).
fn peer(line: &str) -> Option<Ipv4Addr> {
    let mut fields = line.split_whitespace().skip(2);
    let (peer, state) = (fields.next()?, fields.next()?);
    let (address, _) = peer.split_once(':')?;
    let (before, last) = address.split_at_checked(address.len().checked_sub(8)?)?;
    // Each word is in the machine's byte order. An IPv4 address follows either nothing or the
    // prefix that maps it into IPv6.
    let mapped = format!("{:016X}{:08X}", 0, u32::from_ne_bytes([0, 0, 0xff, 0xff]));
    let word = u32::from_str_radix(last, 16).ok()?;
    let is_v4 = before.is_empty() || before == mapped;
    (state == ESTABLISHED && is_v4).then(|| word.to_ne_bytes().into())
}

/// Parses the address of a `nameserver` line of resolv.conf(5).
fn resolver(line: &str) -> Option<Ipv4Addr> {
    let mut words = line.split_whitespace();
    (words.next()? == "nameserver").then(|| words.next()?.parse().ok())?
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connections_are_read_as_the_kernel_shows_them() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let table = fs::read_to_string("/proc/self/net/tcp").unwrap();
        let port = format!(":{:04X} ", stream.local_addr().unwrap().port());
        let found = table.lines().filter(|line| line.contains(&port));
        let found: Vec<_> = found.filter_map(peer).collect();
        assert_eq!(found, [Ipv4Addr::LOCALHOST; 2]);
    }

    #[cfg(target_endian = "little")]
    #[test]
    fn only_ipv4_and_only_what_is_connected_counts() {
        let line = |peer: &str, state: &str| format!(" 0: 0B004D0A:0016 {peer}:C350 {state} 0");
        let desk = Ipv4Addr::new(10, 210, 5, 9);
        assert_eq!(peer(&line("0905D20A", "01")), Some(desk));
        assert_eq!(peer(&line("0905D20A", "06")), None);
        let mapped = "0000000000000000FFFF00000905D20A";
        assert_eq!(peer(&line(mapped, "01")), Some(desk));
        assert_eq!(peer(&line("000077FD000000000000000011000000", "01")), None);
        assert_eq!(peer("  sl  local_address rem_address   st"), None);
        assert_eq!(resolver("nameserver 10.210.0.2"), Some(Ipv4Addr::new(10, 210, 0, 2)));
        assert_eq!(resolver("nameserver fd00::2"), None);
    }
}
