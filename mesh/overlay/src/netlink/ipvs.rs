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

/// A socket for IPVS in one network namespace.
#[derive(Debug)]
pub(crate) struct Ipvs {
    netlink: Netlink,
    family: u16,
}

/// An IPv4 service with a firewall mark, as Docker creates them. This is the request for its destinations.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IpvsService(Vec<u8>);

/// A backend of a service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Destination {
    pub(crate) address: Ipv4Addr,
    /// False if its weight is 0. Docker sets that weight two seconds before it stops a task.
    pub(crate) is_active: bool,
}

impl Ipvs {
    /// Opens a socket in the namespace of the calling thread.
    pub(crate) fn open() -> io::Result<Self> {
        let (netlink, family) = Netlink::open_generic("IPVS").map_err(io::Error::other)?;
        Ok(Self { netlink, family })
    }

    pub(crate) fn services(&self) -> io::Result<Vec<IpvsService>> {
        let mut services = Vec::new();
        exchange(&self.netlink.socket, (self.family, DUMP), &GET_SERVICES, |message| {
            services.extend(destinations_request(message).map(IpvsService));
        })?;
        Ok(services)
    }

    /// Lists a service's backends. A service that has been removed has none.
    pub(crate) fn destinations(&self, service: &IpvsService) -> io::Result<Vec<Destination>> {
        let mut destinations = Vec::new();
        exchange(&self.netlink.socket, (self.family, DUMP), &service.0, |message| {
            destinations.extend(destination(message));
        })?;
        Ok(destinations)
    }
}

/// Returns the addresses to which IPVS sends new connections in the calling thread's namespace, for each of its
/// services.
pub(crate) fn read_table() -> io::Result<Vec<BTreeSet<Ipv4Addr>>> {
    let ipvs = Ipvs::open()?;
    let active = |service: &IpvsService| {
        let destinations = ipvs.destinations(service)?.into_iter();
        Ok(destinations
            .filter(|backend| backend.is_active)
            .map(|backend| backend.address)
            .collect())
    };
    ipvs.services()?.iter().map(active).collect()
}

/// Returns the request for the destinations of the service in a message.
fn destinations_request(message: &[u8]) -> Option<Vec<u8>> {
    let service = value(message.get(GET_SERVICES.len()..)?, SERVICE)?;
    let family = value(service, SERVICE_FAMILY).filter(|it| *it == IPV4)?;
    let mark = value(service, SERVICE_MARK)?;
    let key = nested(SERVICE, &[attribute(SERVICE_FAMILY, family), attribute(SERVICE_MARK, mark)]);
    Some([&GET_DESTINATIONS[..], &key].concat())
}

fn destination(message: &[u8]) -> Option<Destination> {
    let destination = value(message.get(GET_DESTINATIONS.len()..)?, DESTINATION)?;
    let octets: [u8; 4] = *value(destination, DESTINATION_ADDRESS)?.first_chunk()?;
    let is_active = value(destination, DESTINATION_WEIGHT)? != [0; 4];
    Some(Destination { address: octets.into(), is_active })
}
