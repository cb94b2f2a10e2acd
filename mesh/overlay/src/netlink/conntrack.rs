//! Adds and removes entries of connection tracking. The layouts are from `linux/netfilter/nfnetlink_conntrack.h`.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
};

use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};
use portolan_model::Protocol;

use super::raw::{ACK, DUMP, attribute, exchange, nested, value, whole};

const NEW: u16 = 1 << 8;
const LIST: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
/// The attributes of an entry, of a tuple, and of its two parts.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_STATE: u16 = 4;
const TIMEOUT: u16 = 7;
const MARK: u16 = 8;
const TRANSLATED_DESTINATION: u16 = 13;
const ZONE: u16 = 18;
const ADDRESSES: u16 = 1;
const PORTS: u16 = 2;
const SOURCES: [u16; 2] = [1, 3];
const PROTOCOL: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;

/// `NLM_F_CREATE` and `NLM_F_EXCL`.
const CREATE: u16 = 0x600;
/// `IPS_SEEN_REPLY`, `IPS_ASSURED` and `IPS_CONFIRMED`.
const ESTABLISHED: u32 = 0b1110;
const SEEN_REPLY: u8 = 0b10;

/// A socket that adds entries. It is opened on first use.
#[derive(Debug, Default)]
pub struct Tracker(Option<Socket>);

impl Tracker {
    /// Adds an established flow whose packets go to another address than the client has dialled. Replaces an earlier entry.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn translate(
        &mut self,
        protocol: Protocol,
        client: SocketAddr,
        dialled: SocketAddr,
        to: IpAddr,
    ) -> io::Result<()> {
        let socket = match &mut self.0 {
            Some(socket) => socket,
            none => none.insert(Socket::new(NETLINK_NETFILTER)?),
        };
        let family = if client.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        let name =
            |from, to| [vec![family as u8, 0, 0, 0], tuple(ORIGINAL, protocol, from, to)].concat();
        let named = name(client, dialled);
        // Delete any entry that a reply has created. Otherwise NAT sees a clash, and changes a port.
        match exchange(socket, (DELETE, ACK), &name((to, dialled.port()).into(), client), |_| ()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            deleted => deleted?,
        }
        // The kernel's default timeouts. The flow's next packet sets the node's own.
        let (seconds, state) = match protocol {
            Protocol::Tcp => (432_000_u32, nested(PROTOCOL_STATE, &[established_tcp()])),
            Protocol::Udp => (120, Vec::new()),
        };
        let lowest = if to.is_ipv4() { 1 } else { 4 };
        let entry = [
            named.clone(),
            tuple(REPLY, protocol, dialled, client),
            attribute(STATUS, &ESTABLISHED.to_be_bytes()),
            attribute(TIMEOUT, &seconds.to_be_bytes()),
            nested(TRANSLATED_DESTINATION, &[attribute(lowest, &octets(to))]),
            state,
        ];
        let add = || exchange(socket, (NEW, ACK | CREATE), &entry.concat(), |_| ());
        match add() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                exchange(socket, (DELETE, ACK), &named, |_| ()).and_then(|()| add())
            }
            done => done,
        }
    }
}

/// Returns the state of a connection whose windows the kernel does not check, because it has not seen their scale.
fn established_tcp() -> Vec<u8> {
    const BE_LIBERAL: [u8; 2] = [8, 8];
    let (tcp, state, flags) =
        (1, attribute(1, &[3]), [4, 5].map(|side| attribute(side, &BE_LIBERAL)));
    nested(tcp, &[state, flags.concat()])
}

fn tuple(kind: u16, protocol: Protocol, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let source = if from.is_ipv4() { SOURCES[0] } else { SOURCES[1] };
    let number = if protocol == Protocol::Tcp { libc::IPPROTO_TCP } else { libc::IPPROTO_UDP };
    let addresses =
        [attribute(source, &octets(from.ip())), attribute(source + 1, &octets(to.ip()))];
    let ports = [
        attribute(PROTOCOL, &[number as u8]),
        attribute(SOURCE_PORT, &from.port().to_be_bytes()),
        attribute(DESTINATION_PORT, &to.port().to_be_bytes()),
    ];
    nested(kind, &[nested(ADDRESSES, &addresses), nested(PORTS, &ports)])
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

/// Makes connection tracking forget the UDP flows whose replies come from a socket for which `is_gone` is true. Otherwise
/// a translated flow goes on to its old destination for as long as its client sends.
///
/// # Errors
/// Fails if the kernel does not list the entries.
pub fn forget_udp_flows(is_gone: impl Fn(SocketAddr) -> bool) -> io::Result<()> {
    forget(|entry| server(entry, libc::IPPROTO_UDP).is_some_and(&is_gone))
}

/// Does the same for the TCP connections whose SYN has had no answer. Its repetition is then translated anew.
///
/// # Errors
/// Fails if the kernel does not list the entries.
pub fn forget_unanswered_flows(is_gone: impl Fn(SocketAddr) -> bool) -> io::Result<()> {
    forget(|entry| {
        let is_unanswered =
            matches!(value(entry, STATUS), Some([.., low]) if low & SEEN_REPLY == 0);
        is_unanswered && server(entry, libc::IPPROTO_TCP).is_some_and(&is_gone)
    })
}

/// Gives a mark to the flows that `needs_mark` selects, and deletes the entries of other flows that have it. That
/// function gets the protocol, the client, the original destination, and true if the flow has the mark. Returns the
/// number of selected flows.
///
/// # Errors
/// Fails if the kernel does not list the entries.
pub fn mark_flows(
    mark: u32,
    needs_mark: impl Fn(Protocol, IpAddr, SocketAddr, bool) -> bool,
) -> io::Result<usize> {
    let protocols = [(Protocol::Tcp, libc::IPPROTO_TCP), (Protocol::Udp, libc::IPPROTO_UDP)];
    let (mark, mut selected) = (mark.to_be_bytes(), 0);
    change(|entry| {
        let has_mark = value(entry, MARK) == Some(&mark[..]);
        let is_selected = protocols.into_iter().any(|(protocol, number)| {
            let ends = value(entry, ORIGINAL).and_then(|tuple| ends(tuple, number));
            ends.is_some_and(|[client, to]| needs_mark(protocol, client.ip(), to, has_mark))
        });
        selected += usize::from(is_selected);
        match (is_selected, has_mark) {
            (true, false) => Some((NEW, attribute(MARK, &mark))),
            (false, true) => Some((DELETE, Vec::new())),
            _ => None,
        }
    })?;
    Ok(selected)
}

/// Returns the IPv4 address that the clients of translated TCP connections have dialled, by the client's address and the
/// server's port. The socket has to be one for netfilter.
pub(crate) fn dialled_addresses(socket: &Socket) -> io::Result<BTreeMap<(IpAddr, u16), IpAddr>> {
    let mut dialled = BTreeMap::new();
    let read = |entry: &[u8]| {
        let attributes = entry.get(4..)?;
        let server = server(attributes, libc::IPPROTO_TCP)?;
        let original = value(value(attributes, ORIGINAL)?, ADDRESSES)?;
        let address = |kind| <[u8; 4]>::try_from(value(original, kind)?).ok().map(IpAddr::from);
        let destination = address(SOURCES[0] + 1).filter(|ip| *ip != server.ip())?;
        Some(((address(SOURCES[0])?, server.port()), destination))
    };
    exchange(socket, (LIST, DUMP), &[0; 4], |entry| dialled.extend(read(entry)))?;
    Ok(dialled)
}

fn forget(is_selected: impl Fn(&[u8]) -> bool) -> io::Result<()> {
    change(|entry| is_selected(entry).then(|| (DELETE, Vec::new())))
}

/// Sends the request that a function returns for each entry: its kind, and its further attributes.
fn change(mut request_for: impl FnMut(&[u8]) -> Option<(u16, Vec<u8>)>) -> io::Result<()> {
    let socket = Socket::new(NETLINK_NETFILTER)?;
    let mut requests = Vec::new();
    exchange(&socket, (LIST, DUMP), &[0; 4], |entry| {
        let Some((head, attributes)) = entry.split_at_checked(4) else { return };
        if let Some((kind, more)) = request_for(attributes) {
            let named = [REPLY, ZONE].map(|kind| whole(attributes, kind).unwrap_or_default());
            requests.push((kind, [head, &named.concat(), &more].concat()));
        }
    })?;
    for (kind, request) in requests {
        // The entry may have expired meanwhile.
        drop(exchange(&socket, (kind, ACK), &request, |_| ()));
    }
    Ok(())
}

/// Returns the source of an entry's replies, if they have this protocol.
fn server(entry: &[u8], protocol: i32) -> Option<SocketAddr> {
    ends(value(entry, REPLY)?, protocol).map(|[source, _]| source)
}

/// Returns the source and the destination of a tuple, if it has this protocol.
fn ends(tuple: &[u8], protocol: i32) -> Option<[SocketAddr; 2]> {
    let (addresses, ports) = (value(tuple, ADDRESSES)?, value(tuple, PORTS)?);
    (value(ports, PROTOCOL)? == [protocol as u8]).then_some(())?;
    // The attributes of a destination follow those of the source.
    let end = |offset: u16| {
        let ip = SOURCES.iter().find_map(|kind| value(addresses, kind + offset))?;
        let v6 = <[u8; 16]>::try_from(ip).map(IpAddr::from);
        let ip = v6.or(<[u8; 4]>::try_from(ip).map(IpAddr::from)).ok()?;
        let port = u16::from_be_bytes(*value(ports, SOURCE_PORT + offset)?.first_chunk()?);
        Some(SocketAddr::new(ip, port))
    };
    Some([end(0)?, end(1)?])
}
