//! Listens for a port without holding it. Docker opens the ports of a Swarm's services whenever it likes, and gives up for good
//! if it finds one taken. So the relay opens transparent sockets at other ports of the loopback addresses, and a packet filter
//! leads the clients there (TPROXY).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use portolan_model::Protocol;
use portolan_plane::{Frontend, OpError};
use socket2::Socket;

use crate::{listener, path_mtu::fit_any_path};

/// The mark of datagrams whose source port the packet filter has to replace by the published one: `ptdt` in ASCII.
pub const DETOUR_MARK: u32 = 0x7074_6474;

/// The sockets at which the relay expects the packets for each published port: one of each IP version.
pub type Detours = BTreeMap<(Protocol, u16), Vec<SocketAddr>>;

/// The ports that processes hold. A trial `bind` would take the port from Docker for a moment, so they are read from
/// the kernel's lists, once for each protocol.
#[derive(Debug, Default)]
pub(crate) struct Held(BTreeMap<Protocol, BTreeSet<u16>>);

impl Held {
    pub(crate) fn contains(&mut self, frontend: &Frontend) -> bool {
        let protocol = frontend.protocol;
        self.0.entry(protocol).or_insert_with(|| held(protocol)).contains(&frontend.port)
    }
}

/// Opens the sockets for a frontend.
pub(crate) fn open(frontend: &Frontend) -> Result<Vec<Socket>, OpError> {
    let mut sockets = Vec::new();
    for ip in [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()] {
        match bind(ip, frontend.protocol) {
            Ok(socket) => sockets.push(socket),
            Err(error) if ip.is_ipv6() && listener::lacks_family(&error) => {}
            Err(source) => {
                return Err(OpError::Kernel {
                    operation: format!("listen for {frontend}"),
                    source,
                });
            }
        }
    }
    Ok(sockets)
}

/// Returns true for a socket of [`open`].
pub(crate) fn is_transparent(socket: &Socket) -> bool {
    // The option is the same for both IP versions.
    socket.ip_transparent_v4().unwrap_or(false)
}

fn bind(ip: IpAddr, protocol: Protocol) -> io::Result<Socket> {
    let socket = listener::bind(SocketAddr::new(ip, 0), protocol)?;
    if ip.is_ipv4() {
        socket.set_ip_transparent_v4(true)?;
    } else {
        socket.set_ip_transparent_v6(true)?;
    }
    if protocol == Protocol::Udp {
        socket.set_mark(DETOUR_MARK)?;
        fit_any_path(&socket, ip)?;
    }
    Ok(socket)
}

fn held(protocol: Protocol) -> BTreeSet<u16> {
    let lists =
        ["", "6"].map(|version| File::open(format!("/proc/thread-self/net/{protocol}{version}")));
    let lists =
        lists.into_iter().flatten().map(|file| BufReader::new(file).lines().map_while(Result::ok));
    lists.flat_map(|lines| ports(protocol, lines)).collect()
}

/// Returns the ports in a list of sockets (`networking/proc_net_tcp.rst` of the kernel).
fn ports(protocol: Protocol, lines: impl Iterator<Item = String>) -> impl Iterator<Item = u16> {
    // The list of TCP begins with the listeners, and may go on with millions of connections.
    let listens = move |line: &String| {
        protocol == Protocol::Udp || line.split_whitespace().nth(3) == Some("0A")
    };
    lines.skip(1).take_while(listens).filter_map(|line| {
        let (ip, port) = line.split_whitespace().nth(1)?.split_once(':')?;
        let ip = u32::from_str_radix(ip, 16).ok().filter(|_| ip.len() == 8);
        // No client of a published port dials such an address, as systemd-resolved has one.
        let is_apart = |ip: Ipv4Addr| ip.is_loopback() && ip != Ipv4Addr::LOCALHOST;
        let is_apart = ip.is_some_and(|ip| is_apart(ip.to_ne_bytes().into()));
        u16::from_str_radix(port, 16).ok().filter(|_| !is_apart)
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn a_port_is_held_unless_its_socket_is_at_an_address_that_no_client_dials() {
        for (ip, is_held) in [("0.0.0.0", true), ("127.0.0.1", true), ("127.0.0.53", false)] {
            let (tcp, udp) =
                (TcpListener::bind((ip, 0)).unwrap(), UdpSocket::bind((ip, 0)).unwrap());
            for (protocol, at) in
                [(Protocol::Tcp, tcp.local_addr()), (Protocol::Udp, udp.local_addr())]
            {
                assert_eq!(
                    held(protocol).contains(&at.unwrap().port()),
                    is_held,
                    "{ip} {protocol}"
                );
            }
        }
    }
}
