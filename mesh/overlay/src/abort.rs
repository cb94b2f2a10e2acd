//! Aborts TCP connections in the calling thread's network namespace.
//!
//! The kernels of Oracle Linux and Raspberry Pi OS lack `CONFIG_INET_DIAG_DESTROY`. There a connection gets a reset,
//! which needs the exact sequence number. So a temporary table rejects the connection's next segment, and the kernel
//! builds the reset from that. An idle connection is made to send one by a SYN in its peer's name, which it answers
//! with a challenge ACK (RFC 5961, section 4). None of these packets leaves the namespace.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Mutex, PoisonError},
    thread,
    time::Duration,
};

use etherparse::TcpHeader;
use netlink_sys::{Socket, protocols::NETLINK_SOCK_DIAG};
use portolan_netfilter::{Chain, Definition, Set, apply, removal};
use socket2::{Domain, Protocol, Type};

use crate::netlink::sock_diag::{self, Connection};

const TABLE: &str = "inet portolan_resets";
/// The hook precedes connection tracking, NAT and Portolan's other tables.
const HOOK: &str = "type filter hook output priority -350";
/// The lifetime of the table's entries, in case the agent crashes before it removes the table.
const ENTRY_SECONDS: u32 = 10;
/// The pauses after each round of SYNs. A socket sends at most one challenge ACK in 500 ms
/// (`net.ipv4.tcp_invalid_ratelimit`).
const PAUSES_MS: [u64; 3] = [10, 550, 550];

/// Aborts the selected connections, and returns their number. Blocks, for about a second at most.
pub(crate) fn abort(is_selected: impl Fn(&Connection) -> bool) -> io::Result<usize> {
    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    let mut selected = sock_diag::waiting_connections(&socket)?;
    selected.retain(is_selected);

    let mut aborted = 0;
    let mut refused = Vec::new();
    for connection in selected {
        match sock_diag::destroy(&socket, &connection) {
            Ok(was_open) => aborted += usize::from(was_open),
            Err(error) => {
                tracing::debug!(%error, "cannot destroy a socket; resetting its connection");
                refused.push(connection);
            }
        }
    }

    if !refused.is_empty() {
        reset(&socket, &refused)?;
    }
    Ok(aborted + refused.len())
}

fn reset(socket: &Socket, connections: &[Connection]) -> io::Result<()> {
    // Two callers in one namespace would replace each other's table.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);

    apply(&(removal(TABLE) + &definition(connections).script())).map_err(io::Error::other)?;
    let provoked = provoke_resets(socket, connections);
    let removed = apply(&removal(TABLE)).map_err(io::Error::other);
    provoked.and(removed)
}

/// Sends SYNs until the connections are gone.
fn provoke_resets(socket: &Socket, connections: &[Connection]) -> io::Result<()> {
    let mut open = connections.to_vec();
    let mut failure = io::Error::from(io::ErrorKind::TimedOut);
    for pause in PAUSES_MS {
        for connection in &open {
            if let Err(error) = send_syn(connection.peer, connection.local) {
                failure = error;
            }
        }
        #[expect(clippy::disallowed_methods, reason = "no event reports the end of a socket")]
        thread::sleep(Duration::from_millis(pause));

        let listed = sock_diag::waiting_connections(socket)?;
        let cookies: BTreeSet<u64> = listed.iter().map(|connection| connection.cookie).collect();
        open.retain(|connection| cookies.contains(&connection.cookie));
        if open.is_empty() {
            return Ok(());
        }
    }
    Err(failure)
}

fn definition(connections: &[Connection]) -> Definition {
    let mut sets = Vec::new();
    let mut rules = Vec::new();
    for (ip, address, is_ipv4) in [("ip", "ipv4_addr", true), ("ip6", "ipv6_addr", false)] {
        let of_family = connections.iter().filter(|it| it.peer.is_ipv4() == is_ipv4);
        let elements = of_family.map(|Connection { local, peer, .. }| {
            format!("{} . {} . {} . {}", local.ip(), local.port(), peer.ip(), peer.port())
        });
        let name = format!("{ip}_connections");
        let key = format!("{address} . inet_service . {address} . inet_service");
        let declaration = format!("type {key}; flags timeout; timeout {ENTRY_SECONDS}s");
        sets.push(Set::new(&name, declaration, elements));

        rules.extend([
            format!(
                "{ip} saddr . tcp sport . {ip} daddr . tcp dport @{name} reject with tcp reset"
            ),
            // Connection tracking would find the SYN invalid, and many firewalls drop such packets.
            format!("{ip} daddr . tcp dport . {ip} saddr . tcp sport @{name} notrack"),
        ]);
    }
    Definition::new(TABLE, sets, vec![Chain::hooked("output", HOOK, rules)])
}

/// Sends a SYN from a foreign address to a local one. Needs `CAP_NET_RAW`.
fn send_syn(from: SocketAddr, to: SocketAddr) -> io::Result<()> {
    let mut syn = TcpHeader::new(from.port(), to.port(), 0, u16::MAX);
    syn.syn = true;
    let checksum = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            syn.calc_checksum_ipv4_raw(from.octets(), to.octets(), &[])
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            syn.calc_checksum_ipv6_raw(from.octets(), to.octets(), &[])
        }
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    syn.checksum = checksum.map_err(io::Error::other)?;

    let socket = socket2::Socket::new(Domain::for_address(to), Type::RAW, Some(Protocol::TCP))?;
    if to.is_ipv4() {
        socket.set_ip_transparent_v4(true)?;
    } else {
        socket.set_ip_transparent_v6(true)?;
    }
    // A raw socket would take a port for a protocol number (ipv6(7)).
    socket.bind(&SocketAddr::new(from.ip(), 0).into())?;
    socket.send_to(&syn.to_bytes(), &SocketAddr::new(to.ip(), 0).into()).map(drop)
}
