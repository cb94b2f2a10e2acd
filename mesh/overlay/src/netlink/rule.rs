//! Policy routing rules, which select the routing table of a packet.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnetwork::Ipv4Network;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, Parseable};
use netlink_packet_route::{
    IpProtocol, RouteNetlinkMessage,
    route::RouteProtocol,
    rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange},
};
use portolan_model::Protocol;

use super::{DELIVERY_PROTOCOL, Family, LOCAL_TABLE, MAIN_TABLE, Netlink, NetlinkError, PROTOCOL};
use crate::{
    PortRange,
    names::{DOCKER_TABLE, RULE_PRIORITY, is_delivery_table},
};

const NEW_RULE: u16 = 32;
/// The priorities of the kernel's own rules, which select the tables `local`, `main` and `default`.
const KERNEL_PRIORITIES: [u32; 3] = [0, 32766, 32767];

/// The packets to which a rule applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Selector {
    /// Packets to these addresses, if the table has a route that leads to no others.
    To(Ipv4Network),
    /// Packets from this address.
    Source(IpAddr),
    /// IPv4 packets with this mark.
    Mark(u32),
    /// Packets from the first address to the second one.
    Between(Ipv4Addr, Ipv4Addr),
    /// Packets from this address and one of these ports.
    Served(Ipv6Addr, PortRange),
    /// Packets of this protocol from this address. They have no route, whatever the table has.
    Refused(Ipv6Addr, Protocol),
    /// ICMP packets from this address.
    Errors(Ipv6Addr),
    /// IPv4 packets of UDP sockets that are bound to one of these ports, but to no address.
    Unbound(PortRange),
    /// IPv4 packets of all such sockets, if the table has a route that is no default route.
    UnboundNearby,
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::To(subnet) => write!(f, "to {subnet}"),
            Self::Source(ip) => write!(f, "from {ip}"),
            Self::Mark(mark) => write!(f, "fwmark {mark:#x}"),
            Self::Between(from, to) => write!(f, "from {from} to {to}"),
            Self::Served(ip, ports) => write!(f, "from {ip} {ports}"),
            Self::Refused(ip, protocol) => write!(f, "from {ip} ipproto {protocol} unreachable"),
            Self::Errors(ip) => write!(f, "from {ip} ipproto ipv6-icmp"),
            Self::Unbound(ports) => write!(f, "from 0.0.0.0 {ports}"),
            Self::UnboundNearby => write!(f, "from 0.0.0.0 ipproto udp"),
        }
    }
}

impl Selector {
    fn family(&self) -> Family {
        match self {
            Self::To(_)
            | Self::Mark(_)
            | Self::Between(..)
            | Self::Unbound(_)
            | Self::UnboundNearby => Family::V4,
            Self::Source(ip) => Family::of(*ip),
            Self::Served(..) | Self::Refused(..) | Self::Errors(_) => Family::V6,
        }
    }
}

/// A rule of the overlay.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rule {
    pub(crate) priority: u32,
    pub(crate) selector: Selector,
    /// The table that routes the packets. If it has no matching route, the next rule applies.
    pub(crate) table: u32,
}

/// The protocol number of ICMP for IPv6 (RFC 4443, section 2.1).
const ICMPV6: IpProtocol = IpProtocol::Other(58);

/// The source address while the kernel looks up the route of a socket that is bound to no address.
const UNBOUND: RuleAttribute = RuleAttribute::Source(IpAddr::V4(Ipv4Addr::UNSPECIFIED));

fn protocol(protocol: Protocol) -> RuleAttribute {
    RuleAttribute::IpProtocol(match protocol {
        Protocol::Tcp => IpProtocol::Tcp,
        Protocol::Udp => IpProtocol::Udp,
    })
}

fn source_ports(ports: PortRange) -> RuleAttribute {
    RuleAttribute::SourcePortRange(RulePortRange { start: ports.first, end: ports.last })
}

impl Rule {
    fn message(&self) -> RuleMessage {
        let mut message = RuleMessage::default();
        message.header.family = self.selector.family().number();
        message.header.action = RuleAction::ToTable;
        let owner = if is_delivery_table(self.table) { DELIVERY_PROTOCOL } else { PROTOCOL };
        message.attributes = vec![
            RuleAttribute::Priority(self.priority),
            RuleAttribute::Table(self.table),
            RuleAttribute::Protocol(RouteProtocol::Other(owner)),
        ];
        match &self.selector {
            Selector::Mark(mark) => message.attributes.push(RuleAttribute::FwMark(*mark)),
            Selector::To(subnet) => {
                message.header.dst_len = subnet.prefix();
                message.attributes.extend([
                    RuleAttribute::Destination(subnet.network().into()),
                    // Ignores routes with this prefix length or a shorter one.
                    RuleAttribute::SuppressPrefixLen(subnet.prefix().saturating_sub(1).into()),
                ]);
            }
            Selector::Source(ip) => {
                message.header.src_len = Family::of(*ip).bits();
                message.attributes.push(RuleAttribute::Source(*ip));
            }
            Selector::Between(from, to) => {
                (message.header.src_len, message.header.dst_len) =
                    (Family::V4.bits(), Family::V4.bits());
                message.attributes.extend([
                    RuleAttribute::Source((*from).into()),
                    RuleAttribute::Destination((*to).into()),
                ]);
            }
            Selector::Served(ip, ports) => {
                message.header.src_len = Family::V6.bits();
                message.attributes.extend([
                    RuleAttribute::Source((*ip).into()),
                    protocol(ports.protocol),
                    source_ports(*ports),
                ]);
            }
            Selector::Refused(ip, carried) => {
                message.header.src_len = Family::V6.bits();
                message.header.action = RuleAction::Unreachable;
                message
                    .attributes
                    .extend([RuleAttribute::Source((*ip).into()), protocol(*carried)]);
            }
            Selector::Unbound(ports) => {
                message.header.src_len = Family::V4.bits();
                message.attributes.extend([
                    UNBOUND,
                    protocol(ports.protocol),
                    source_ports(*ports),
                ]);
            }
            Selector::UnboundNearby => {
                message.header.src_len = Family::V4.bits();
                message.attributes.extend([
                    UNBOUND,
                    RuleAttribute::IpProtocol(IpProtocol::Udp),
                    RuleAttribute::SuppressPrefixLen(0),
                ]);
            }
            Selector::Errors(ip) => {
                message.header.src_len = Family::V6.bits();
                message.attributes.extend([
                    RuleAttribute::Source((*ip).into()),
                    RuleAttribute::IpProtocol(ICMPV6),
                ]);
            }
        }
        message
    }

    /// Reads one of the overlay's rules. Returns `None` for rules of other programs.
    fn parse(message: &RuleMessage) -> Option<Self> {
        let (mut priority, mut table) = (0, None);
        let (mut destination, mut source, mut carries, mut ports) = (None, None, None, None);
        let mut mark = None;
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Priority(number) => priority = *number,
                RuleAttribute::Table(number) => table = Some(*number),
                RuleAttribute::Destination(IpAddr::V4(ip)) => {
                    destination = Ipv4Network::new(*ip, message.header.dst_len).ok();
                }
                RuleAttribute::FwMark(number) => mark = Some(*number),
                RuleAttribute::Source(ip) => source = Some(*ip),
                RuleAttribute::IpProtocol(protocol) => carries = Some(*protocol),
                RuleAttribute::SourcePortRange(range) => ports = Some(*range),
                _ => {}
            }
        }
        let selector = match (destination, source) {
            (Some(to), Some(IpAddr::V4(from))) => Selector::Between(from, to.ip()),
            (Some(subnet), _) => Selector::To(subnet),
            (None, Some(ip)) if carries.is_some() => served(ip, carries?, ports)?,
            (None, Some(ip)) => Selector::Source(ip),
            (None, None) => Selector::Mark(mark?),
        };
        is_own(message).then_some(Self { priority, selector, table: table? })
    }
}

fn is_own(message: &RuleMessage) -> bool {
    let has = |number| RuleAttribute::Protocol(RouteProtocol::Other(number));
    [PROTOCOL, DELIVERY_PROTOCOL].map(has).iter().any(|own| message.attributes.contains(own))
}

/// Returns true if another program added the rule.
pub(super) fn is_foreign(message: &RuleMessage) -> bool {
    !is_own(message)
        && docker_port_of(message).is_none()
        && !KERNEL_PRIORITIES.contains(&priority_of(message))
}

pub(super) fn priority_of(message: &RuleMessage) -> u32 {
    let priority = message.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Priority(number) => Some(*number),
        _ => None,
    });
    priority.unwrap_or_default()
}

/// Returns the port of the rule for Docker's packets, or `None` for any other rule.
pub(super) fn docker_port_of(rule: &RuleMessage) -> Option<u16> {
    let is_ours = rule.attributes.contains(&RuleAttribute::Table(DOCKER_TABLE));
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::DestinationPortRange(ports) if is_ours => Some(ports.start),
        _ => None,
    })
}

fn served(ip: IpAddr, carries: IpProtocol, ports: Option<RulePortRange>) -> Option<Selector> {
    let range =
        |protocol| ports.map(|ports| PortRange { protocol, first: ports.start, last: ports.end });
    let of_ipv6 = |ip, protocol| {
        range(protocol).map_or(Selector::Refused(ip, protocol), |ports| Selector::Served(ip, ports))
    };
    Some(match (ip, carries) {
        (IpAddr::V6(ip), ICMPV6) => Selector::Errors(ip),
        (IpAddr::V6(ip), IpProtocol::Tcp) => of_ipv6(ip, Protocol::Tcp),
        (IpAddr::V6(ip), IpProtocol::Udp) => of_ipv6(ip, Protocol::Udp),
        (IpAddr::V4(_), IpProtocol::Udp) => {
            range(Protocol::Udp).map_or(Selector::UnboundNearby, Selector::Unbound)
        }
        _ => return None,
    })
}

impl Netlink {
    /// Lists the overlay's rules.
    pub(crate) fn rules(&mut self, family: Family) -> Result<Vec<Rule>, NetlinkError> {
        Ok(self.rule_messages(family)?.iter().filter_map(Rule::parse).collect())
    }

    /// Returns the priorities of other programs' IPv4 rules that may precede ours: that for Docker's packets, or else those for
    /// the overlay's.
    pub(crate) fn preceding_rules(
        &mut self,
        of_docker: bool,
    ) -> Result<BTreeSet<u32>, NetlinkError> {
        let all = self.rule_messages(Family::V4)?;
        let own = all
            .iter()
            .find(|it| of_docker && docker_port_of(it).is_some())
            .map_or(RULE_PRIORITY, priority_of);
        Ok(all
            .iter()
            .filter(|it| is_foreign(it))
            .map(priority_of)
            .filter(|it| *it <= own)
            .collect())
    }

    /// Returns the priority of the first IPv4 rule that another program has added to route packets away.
    pub(crate) fn first_foreign_rule(&mut self) -> Result<Option<u32>, NetlinkError> {
        let mut rules = self.rule_messages(Family::V4)?;
        rules.retain(|rule| {
            is_foreign(rule) && !rule.attributes.contains(&RuleAttribute::Table(LOCAL_TABLE))
        });
        Ok(rules.iter().map(priority_of).min())
    }

    /// Adds a rule.
    pub(crate) fn add_rule(&mut self, rule: &Rule) -> Result<(), NetlinkError> {
        let request = RouteNetlinkMessage::NewRule(rule.message());
        self.change(request, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Removes a rule.
    pub(crate) fn remove_rule(&mut self, rule: &Rule) -> Result<(), NetlinkError> {
        self.change(RouteNetlinkMessage::DelRule(rule.message()), 0)
    }

    /// Moves the kernel's IPv4 rule for the table `local` from priority 0 to 1, so that other rules can precede it.
    pub(crate) fn postpone_local_rule(&mut self) -> Result<(), NetlinkError> {
        let is_first = |message: &RuleMessage| {
            let has_priority = |it: &RuleAttribute| matches!(it, RuleAttribute::Priority(1..));
            message.attributes.contains(&RuleAttribute::Table(LOCAL_TABLE))
                && !message.attributes.iter().any(has_priority)
        };
        if !self.rule_messages(Family::V4)?.iter().any(is_first) {
            return Ok(());
        }
        let local = |priority| {
            let mut message = RuleMessage::default();
            (message.header.family, message.header.action) =
                (Family::V4.number(), RuleAction::ToTable);
            message.attributes =
                vec![RuleAttribute::Priority(priority), RuleAttribute::Table(LOCAL_TABLE)];
            message
        };
        self.change(RouteNetlinkMessage::NewRule(local(1)), NLM_F_CREATE)?;
        self.change(RouteNetlinkMessage::DelRule(local(0)), 0)
    }

    /// Makes packets to these subnets take the routes of the main table, whatever the rules of other programs say. If
    /// there are no such rules, this needs no rule either, and removes those of earlier calls.
    ///
    /// Any rule slows down all packets that the node forwards, because the kernel then no longer looks only into the
    /// main table.
    pub(crate) fn prefer_main_table(
        &mut self,
        subnets: &BTreeSet<Ipv4Network>,
    ) -> Result<(), NetlinkError> {
        let present = self.rule_messages(Family::V4)?;
        let needed = present.iter().any(is_foreign);
        let rule = |subnet: &Ipv4Network| Rule {
            priority: RULE_PRIORITY,
            selector: Selector::To(*subnet),
            table: MAIN_TABLE,
        };
        let wanted: Vec<Rule> = subnets.iter().filter(|_| needed).map(rule).collect();
        let own: Vec<_> = present.into_iter().filter(is_own).collect();
        for rule in &wanted {
            if !own.iter().any(|message| Rule::parse(message).as_ref() == Some(rule)) {
                self.add_rule(rule)?;
            }
        }
        for message in own {
            if Rule::parse(&message).is_none_or(|rule| !wanted.contains(&rule)) {
                self.change(RouteNetlinkMessage::DelRule(message), 0)?;
            }
        }
        Ok(())
    }

    pub(super) fn rule_messages(
        &mut self,
        family: Family,
    ) -> Result<Vec<RuleMessage>, NetlinkError> {
        let mut message = RuleMessage::default();
        message.header.family = family.number();
        let request = RouteNetlinkMessage::GetRule(message);
        self.dump(&request, |kind, payload| {
            (kind == NEW_RULE).then(|| RuleMessage::parse(payload).ok()).flatten()
        })
    }
}
