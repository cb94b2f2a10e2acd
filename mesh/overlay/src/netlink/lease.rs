//! Addresses that the kernel removes after a time, and the gateway of a link.

use std::{net::IpAddr, time::Duration};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, Parseable};
use netlink_packet_route::{
    RouteNetlinkMessage,
    address::{AddressAttribute, AddressMessage, CacheInfo},
    route::{RouteAttribute, RouteMessage},
};

use super::{
    Address, Family, HEADER, Netlink, NetlinkError,
    address::NEW_ADDRESS,
    route::{NEW_ROUTE, address},
};

/// The metric that marks a leased address: the letters `pt`. It has no other effect, because such an address has no route.
/// IPv6 addresses cannot have a label.
const MARK: AddressAttribute = AddressAttribute::RoutePriority(0x7074);

impl Netlink {
    /// Adds an address for a time, or renews it. It is deprecated, so the kernel does not choose it as a source.
    pub(crate) fn lease(&mut self, address: &Address, time: Duration) -> Result<(), NetlinkError> {
        let (mut message, mut times) = (address.message(), CacheInfo::default());
        times.ifa_valid = time.as_secs() as u32;
        message.attributes.extend([MARK, AddressAttribute::CacheInfo(times)]);
        self.change(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Lists the leased addresses.
    pub(crate) fn leases(&mut self) -> Result<Vec<Address>, NetlinkError> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        self.dump(&request, |kind, payload| {
            AddressMessage::parse(payload).ok()?.attributes.contains(&MARK).then_some(())?;
            Address::parse(kind, payload)
        })
    }

    /// Returns the link through which the node reaches an address, and the gateway if there is one. Sends no packet.
    pub(crate) fn route_to(&mut self, ip: IpAddr) -> Option<(u32, Option<IpAddr>)> {
        let mut message = RouteMessage::default();
        message.header.address_family = Family::of(ip).number();
        message.header.destination_prefix_length = Family::of(ip).bits();
        message.attributes.push(RouteAttribute::Destination(ip.into()));
        self.send(RouteNetlinkMessage::GetRoute(message), NLM_F_REQUEST | NLM_F_ACK).ok()?;
        let (mut link, mut gateway) = (None, None);
        let read = |kind, payload: &[u8]| {
            let route = RouteMessage::parse(payload).ok().filter(|_| kind == NEW_ROUTE);
            for attribute in route.into_iter().flat_map(|route| route.attributes) {
                match attribute {
                    RouteAttribute::Oif(index) => link = Some(index),
                    RouteAttribute::Gateway(via) => gateway = address(&via),
                    _ => {}
                }
            }
        };
        self.receive(read).ok()?;
        Some((link?, gateway))
    }
}

/// Returns true if a notification, with its header, only says that a lease was renewed.
pub(crate) fn is_renewal(notification: &[u8]) -> bool {
    let is_address = notification.get(4..6) == Some(&NEW_ADDRESS.to_ne_bytes());
    let payload = notification.get(HEADER..).filter(|_| is_address);
    payload.and_then(|payload| AddressMessage::parse(payload).ok()).is_some_and(|message| {
        let is_older = |attribute: &AddressAttribute| {
            matches!(attribute, AddressAttribute::CacheInfo(times) if times.tstamp != times.cstamp)
        };
        message.attributes.contains(&MARK) && message.attributes.iter().any(is_older)
    })
}
