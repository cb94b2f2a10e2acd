//! Removes entries of connection tracking. The layouts are from `linux/netfilter/nfnetlink_conntrack.h`.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use netlink_packet_core::NlasIterator;
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};

use crate::netlink::{ACK, DUMP, exchange};

const LIST: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
/// The attributes of an entry, of a tuple, and of its two parts.
const REPLY: u16 = 2;
const ZONE: u16 = 18;
const ADDRESSES: u16 = 1;
const PORTS: u16 = 2;
const SOURCES: [u16; 2] = [1, 3];
const PROTOCOL: u16 = 1;
const SOURCE_PORT: u16 = 2;

/// Makes connection tracking forget the UDP flows whose replies come from a socket for which `is_gone` is true. Otherwise
/// a translated flow goes on to its old destination for as long as its client sends.
///
/// # Errors
/// Fails if the kernel does not list the entries.
pub fn forget_udp_flows(is_gone: impl Fn(SocketAddr) -> bool) -> io::Result<()> {
    let socket = Socket::new(NETLINK_NETFILTER)?;
    let mut requests = Vec::new();
    exchange(&socket, (LIST, DUMP), &[0; 4], |entry| {
        let Some((head, attributes)) = entry.split_at_checked(4) else { return };
        if server(attributes).is_some_and(&is_gone) {
            let named = [REPLY, ZONE].map(|kind| whole(attributes, kind).unwrap_or_default());
            requests.push([head, &named.concat()].concat());
        }
    })?;
    for request in requests {
        // The entry may have expired meanwhile.
        drop(exchange(&socket, (DELETE, ACK), &request, |_| ()));
    }
    Ok(())
}

/// Returns the source of an entry's replies, if they are UDP.
fn server(entry: &[u8]) -> Option<SocketAddr> {
    let reply = value(entry, REPLY)?;
    let (addresses, ports) = (value(reply, ADDRESSES)?, value(reply, PORTS)?);
    let ip = SOURCES.iter().find_map(|kind| value(addresses, *kind))?;
    let ip =
        <[u8; 16]>::try_from(ip).map(IpAddr::from).or(<[u8; 4]>::try_from(ip).map(IpAddr::from));
    let port = u16::from_be_bytes(*value(ports, SOURCE_PORT)?.first_chunk()?);
    (value(ports, PROTOCOL)? == [libc::IPPROTO_UDP as u8])
        .then_some(SocketAddr::new(ip.ok()?, port))
}

/// Returns an attribute with its header and its padding.
fn whole(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let found =
        NlasIterator::new(attributes).map_while(Result::ok).find(|one| one.kind() == kind)?;
    let length = usize::from(found.length()).next_multiple_of(4);
    found.into_inner().get(..length)
}

fn value(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let whole = whole(attributes, kind)?;
    whole.get(4..usize::from(u16::from_ne_bytes(*whole.first_chunk()?)))
}
