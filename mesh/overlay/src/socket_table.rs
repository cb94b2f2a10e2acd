//! Reads the socket tables in `/proc`, which every kernel has (`networking/proc_net_tcp.rst`).

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, SocketAddr},
};

use portolan_model::Protocol;

/// The states `TCP_LISTEN`, and `TCP_CLOSE`, which an unconnected UDP socket has.
const LISTEN: &str = "0A";
const UNCONNECTED: &str = "07";

/// Lists the addresses of the sockets that wait for clients, in the calling thread's network namespace.
pub(crate) fn listeners(protocol: Protocol) -> io::Result<Vec<SocketAddr>> {
    let mut found = Vec::new();
    for version in ["", "6"] {
        let table = match File::open(format!("/proc/thread-self/net/{protocol}{version}")) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && version == "6" => continue,
            table => table?,
        };

        for line in BufReader::new(table).lines().skip(1) {
            let line = line?;
            let (address, state) = parse(&line).ok_or(io::ErrorKind::InvalidData)?;
            match (protocol, state) {
                (Protocol::Tcp, LISTEN) | (Protocol::Udp, UNCONNECTED) => found.push(address),
                // TCP's table begins with the listeners, and may go on with millions of connections.
                (Protocol::Tcp, _) => break,
                (Protocol::Udp, _) => {}
            }
        }
    }
    Ok(found)
}

/// Returns a line's local address and state.
fn parse(line: &str) -> Option<(SocketAddr, &str)> {
    let mut columns = line.split_whitespace();
    let (ip, port) = columns.nth(1)?.split_once(':')?;
    let state = columns.nth(1)?;

    // The kernel prints each 32 bits of an address as a number in the machine's byte order.
    let mut octets = Vec::new();
    for word in ip.as_bytes().chunks(8) {
        octets.extend(u32::from_str_radix(str::from_utf8(word).ok()?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(octets.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some((SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), state))
}
