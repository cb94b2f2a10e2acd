//! Reads the table of IPVS by generic netlink. The layouts are from `linux/ip_vs.h`.
//!
//! Do not use `/proc/net/ip_vs`: it skips services between two reads if other namespaces have services too. Netlink skips an
//! entry only if a dump spans several buffers and another entry is removed meanwhile. The next dump is complete again.

use std::{collections::BTreeSet, io, net::Ipv4Addr};

use super::{
    Netlink,
    raw::{DUMP, attribute, exchange, nested, value},
};

/// The headers of the requests: a command, the version, and padding.
const GET_SERVICES: [u8; 4] = [4, 1, 0, 0];
const GET_DESTINATIONS: [u8; 4] = [8, 1, 0, 0];
/// The attributes of a message, of a service, and of a destination.
const SERVICE: u16 = 1;
const DESTINATION: u16 = 2;
const SERVICE_FAMILY: u16 = 1;
const SERVICE_MARK: u16 = 5;
const DESTINATION_ADDRESS: u16 = 1;
const DESTINATION_WEIGHT: u16 = 4;
const IPV4: [u8; 2] = (libc::AF_INET as u16).to_ne_bytes();

/// The addresses to which IPVS sends new connections, for each of its services.
pub type IpvsTable = Vec<BTreeSet<Ipv4Addr>>;

/// Reads the IPv4 services with a firewall mark, as Docker creates them, in the namespace of the calling thread.
pub(crate) fn read_table() -> io::Result<IpvsTable> {
    let (netlink, family) = Netlink::open_generic("IPVS").map_err(io::Error::other)?;
    let mut requests = Vec::new();
    exchange(&netlink.socket, (family, DUMP), &GET_SERVICES, |message| {
        requests.extend(destinations_request(message));
    })?;
    let table = requests.iter().map(|request| {
        let mut addresses = BTreeSet::new();
        exchange(&netlink.socket, (family, DUMP), request, |message| {
            addresses.extend(active_address(message));
        })?;
        Ok(addresses)
    });
    table.collect()
}

/// Returns the request for the destinations of the service in a message.
fn destinations_request(message: &[u8]) -> Option<Vec<u8>> {
    let service = value(message.get(GET_SERVICES.len()..)?, SERVICE)?;
    let family = value(service, SERVICE_FAMILY).filter(|it| *it == IPV4)?;
    let mark = value(service, SERVICE_MARK)?;
    let key = nested(SERVICE, &[attribute(SERVICE_FAMILY, family), attribute(SERVICE_MARK, mark)]);
    Some([&GET_DESTINATIONS[..], &key].concat())
}

/// Returns the address of the destination in a message, unless its weight is 0. Docker sets that weight two seconds before
/// it stops a task.
fn active_address(message: &[u8]) -> Option<Ipv4Addr> {
    let destination = value(message.get(GET_DESTINATIONS.len()..)?, DESTINATION)?;
    let octets: [u8; 4] = *value(destination, DESTINATION_ADDRESS)?.first_chunk()?;
    (value(destination, DESTINATION_WEIGHT)? != [0; 4]).then(|| octets.into())
}
