//! The routes and the rule that lead Docker's VXLAN packets into the tunnel, and Docker's own forwarding entries.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::Ipv4Network;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Parseable};
use netlink_packet_route::{
    AddressFamily, IpProtocol, RouteNetlinkMessage,
    neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage},
    route::{
        RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
        RouteType,
    },
    rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange},
};

use super::{
    MAIN_TABLE, Netlink, NetlinkError, PROTOCOL,
    route::NEW_ROUTE,
    rule::{docker_port_of, is_foreign, priority_of},
};
use crate::names::{DOCKER_RULE_PRIORITY, DOCKER_TABLE};

/// The lowest priority that the rule takes. The kernel gives a rule without a priority the one before the first rule, and
/// wg-quick relies on that for the order of its two rules.
const MIN_PRIORITY: u32 = 10;
/// `NUD_PERMANENT`.
const PERMANENT: u16 = 0x80;

/// A routing table that has routes for Docker's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteTable {
    /// The node's table for Docker's packets.
    Node,
    /// The main table of a container.
    Container,
}

impl RouteTable {
    const fn table_and_protocol(self) -> (u32, RouteProtocol) {
        match self {
            // systemd-networkd deletes the rules and unreachable routes of all other protocols.
            Self::Node => (DOCKER_TABLE, RouteProtocol::Kernel),
            // The routes of tasks have the overlay's own protocol.
            Self::Container => (MAIN_TABLE, RouteProtocol::Other(PROTOCOL + 1)),
        }
    }
}

/// A route with an MTU of its own. Without a link it is unreachable, and comes after one with a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SizedRoute {
    pub(crate) to: Ipv4Network,
    pub(crate) link: Option<u32>,
    pub(crate) source: Option<Ipv4Addr>,
    pub(crate) mtu: Option<u32>,
}

impl SizedRoute {
    fn message(&self, place: RouteTable) -> RouteMessage {
        let (table, protocol) = place.table_and_protocol();
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        (header.address_family, header.protocol) = (AddressFamily::Inet, protocol);
        header.destination_prefix_length = self.to.prefix();
        (header.kind, header.scope) = match self.link {
            Some(_) => (RouteType::Unicast, RouteScope::Link),
            None => (RouteType::Unreachable, RouteScope::Universe),
        };
        let attributes = &mut message.attributes;
        attributes.extend([
            RouteAttribute::Table(table),
            RouteAttribute::Destination(self.to.network().into()),
            RouteAttribute::Priority(self.link.is_none().into()),
        ]);
        attributes.extend(self.link.map(RouteAttribute::Oif));
        attributes.extend(self.source.map(|ip| RouteAttribute::PrefSource(ip.into())));
        attributes.extend(self.mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
        message
    }

    fn parse(message: &RouteMessage, place: RouteTable) -> Option<Self> {
        let (table, protocol) = place.table_and_protocol();
        let (mut to, mut link, mut source, mut mtu) = (None, None, None, None);
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Table(number) if *number != table => return None,
                RouteAttribute::Destination(RouteAddress::Inet(ip)) => to = Some(*ip),
                RouteAttribute::Oif(index) => link = Some(*index),
                RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => source = Some(*ip),
                RouteAttribute::Metrics(metrics) => {
                    mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) => Some(*mtu),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
        let to = Ipv4Network::new(to?, message.header.destination_prefix_length).ok()?;
        (message.header.protocol == protocol).then_some(Self { to, link, source, mtu })
    }
}

/// Returns the rule for the node's own packets to a UDP port. VXLAN looks its routes up with the ports.
fn rule(port: u16, priority: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    (message.header.family, message.header.action) = (AddressFamily::Inet, RuleAction::ToTable);
    message.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::Table(DOCKER_TABLE),
        RuleAttribute::Protocol(RouteProtocol::Kernel),
        RuleAttribute::Iifname("lo".to_owned()),
        RuleAttribute::IpProtocol(IpProtocol::Udp),
        RuleAttribute::DestinationPortRange(RulePortRange { start: port, end: port }),
    ];
    message
}

impl Netlink {
    /// Lists our routes in a place.
    pub(crate) fn sized_routes(
        &mut self,
        place: RouteTable,
    ) -> Result<BTreeSet<SizedRoute>, NetlinkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        message.header.protocol = place.table_and_protocol().1;
        let routes = self.dump(&RouteNetlinkMessage::GetRoute(message), |kind, payload| {
            let route = RouteMessage::parse(payload).ok().filter(|_| kind == NEW_ROUTE)?;
            SizedRoute::parse(&route, place)
        })?;
        Ok(routes.into_iter().collect())
    }

    /// Adds or changes the wanted routes. `is_complete` also removes our other ones. An error does not stop the rest.
    pub(crate) fn set_sized_routes(
        &mut self,
        place: RouteTable,
        wanted: &BTreeSet<SizedRoute>,
        is_complete: bool,
    ) -> Result<(), NetlinkError> {
        let (present, mut done) = (self.sized_routes(place)?, Ok(()));
        for route in wanted.difference(&present) {
            let request = RouteNetlinkMessage::NewRoute(route.message(place));
            done = done.and(self.change(request, NLM_F_CREATE | NLM_F_REPLACE));
        }
        let key = |route: &SizedRoute| (route.to, route.link.is_some());
        let stay: BTreeSet<_> = wanted.iter().map(key).collect();
        for route in present.iter().filter(|route| is_complete && !stay.contains(&key(route))) {
            done = done.and(self.change(RouteNetlinkMessage::DelRoute(route.message(place)), 0));
        }
        done
    }

    /// Returns the UDP ports that rules lead to the table for Docker's packets.
    pub(crate) fn docker_rules(&mut self) -> Result<Vec<u16>, NetlinkError> {
        Ok(self.rule_messages(super::Family::V4)?.iter().filter_map(docker_port_of).collect())
    }

    /// Leads a port to that table, ahead of other programs' rules. `is_complete` also removes the rules of other ports.
    pub(crate) fn set_docker_rule(
        &mut self,
        port: Option<u16>,
        is_complete: bool,
    ) -> Result<(), NetlinkError> {
        let all = self.rule_messages(super::Family::V4)?;
        let ahead =
            all.iter().filter(|it| is_foreign(it)).map(|it| priority_of(it).saturating_sub(1));
        let priority = ahead.filter(|it| *it >= MIN_PRIORITY).fold(DOCKER_RULE_PRIORITY, u32::min);
        let mut present: Vec<(u16, u32)> =
            all.iter().filter_map(|it| Some((docker_port_of(it)?, priority_of(it)))).collect();
        if let Some(port) = port.filter(|port| !present.contains(&(*port, priority))) {
            self.change(
                RouteNetlinkMessage::NewRule(rule(port, priority)),
                NLM_F_CREATE | NLM_F_EXCL,
            )?;
        }
        present
            .retain(|(other, at)| if Some(*other) == port { *at != priority } else { is_complete });
        present
            .into_iter()
            .try_for_each(|(port, at)| self.change(RouteNetlinkMessage::DelRule(rule(port, at)), 0))
    }

    /// Lists the addresses to which the permanent entries of VXLAN links lead.
    pub(crate) fn vxlan_remotes(&mut self) -> Result<Vec<IpAddr>, NetlinkError> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        self.dump(&RouteNetlinkMessage::GetNeighbour(message), |_, payload| {
            let entry = NeighbourMessage::parse(payload).ok();
            let entry = entry.filter(|it| u16::from(it.header.state) & PERMANENT != 0)?;
            entry.attributes.into_iter().find_map(|attribute| match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(ip.into()),
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(ip.into()),
                NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                    let short = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
                    short.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
                }
                _ => None,
            })
        })
    }
}
