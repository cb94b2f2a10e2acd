//! Rules of a packet filter, and what their conditions mean for one packet.

use std::{collections::BTreeMap, ops::RangeInclusive};

use portolan_model::Protocol;

use crate::{BackEnd, Clients, Family, Link};

/// The priority of connection tracking in `prerouting` (`NF_IP_PRI_CONNTRACK`).
const TRACKING: i64 = -200;
/// The priority at which the kernel replaces the destination (`NF_IP_PRI_NAT_DST`).
const TRANSLATION: i64 = -100;
/// The bridge through which Docker forwards packets to a Swarm's published ports.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// One table of the kernel's packet filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) back_end: BackEnd,
    /// The family as `nft` calls it: `ip`, `ip6`, `inet` or `netdev`.
    pub(crate) family: String,
    pub(crate) name: String,
    pub(crate) chains: BTreeMap<String, Vec<Rule>>,
    pub(crate) bases: Vec<Base>,
    /// True if the table has a named set or map.
    pub(crate) has_sets: bool,
}

/// A base chain, where packets enter a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Base {
    pub(crate) hook: Hook,
    pub(crate) priority: i64,
    pub(crate) chain: String,
    /// The conditions under which a packet enters the chain, such as the link of the hook `ingress`.
    pub(crate) tests: Vec<Test>,
    /// The default policy, as a last rule without conditions.
    pub(crate) policy: Rule,
}

/// The place in the kernel where packets enter a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hook {
    Ingress,
    Prerouting,
    Input,
    Forward,
    Output,
}

/// One rule. It applies if the packet's source is in `source` and all tests hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule {
    /// The rule as users know it, for messages.
    pub(crate) text: String,
    /// The handle of `nft`, or the rule's number in a chain of iptables.
    pub(crate) handle: u64,
    pub(crate) source: Clients,
    pub(crate) tests: Vec<Test>,
    pub(crate) action: Action,
}

/// The consequence of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Accept,
    /// The packet is dropped or rejected.
    Drop,
    Jump(String),
    Goto(String),
    Return,
    /// The packet continues with the next rule, as after `LOG`.
    Continue,
    /// Anything may happen to the packet, as after `NFQUEUE` or `notrack`.
    Unknown,
}

/// One condition of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Test {
    /// The packet arrives on one of these links. A `*` at the end of a name stands for any characters.
    LinkIn(Vec<String>),
    LinkOut(Vec<String>),
    /// The destination address, which the kernel may have replaced.
    Destination(Clients),
    /// The destination address that the client dialled.
    Dialled(Clients),
    /// The bits of a field that a mask selects are in one of these ranges.
    Number(Field, u32, Vec<RangeInclusive<u32>>),
    Not(Box<Self>),
    /// A known result. It also marks a rule with a comment or a log, which is none of Portolan's exceptions.
    Always(bool),
    /// A condition that only the kernel can check, such as a rate, the time or a mark.
    KernelOnly,
    /// The same, if it is enough to check the first packet of a flow: an `ipset`, or the number of connections.
    PerFlow,
}

/// A numeric property of a packet. The values are the kernel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field {
    Protocol,
    Port,
    /// The destination port, as connection tracking has it.
    DialledPort,
    TcpFlags,
    SegmentSize,
    Fragment,
    PacketType,
    SourceType,
    DestinationType,
    /// The bits of `ct state`.
    State,
    /// The same, and the bit [`DNAT_STATE`] of iptables.
    StateOrNat,
    Status,
    Direction,
}

/// The bit of [`Field::StateOrNat`] for a replaced destination.
pub(crate) const DNAT_STATE: u32 = 0x100;

/// The answer to a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holds {
    No,
    Perhaps,
    Yes,
}

/// A packet of a usual client, or the answer to it, apart from its source address. `None` stands for any value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Packet<'a> {
    pub(crate) family: Family,
    pub(crate) protocol: Option<Protocol>,
    pub(crate) port: Option<u16>,
    /// The link on which the packet arrives.
    pub(crate) link: Option<&'a str>,
    /// The addresses that the client may have dialled.
    pub(crate) dialled: &'a Clients,
    /// The links to which the kernel forwards the packet, with its new destinations. `None` if it goes to the node.
    pub(crate) onward: Option<&'a [Link]>,
    /// True for an answer, which may leave by any link.
    pub(crate) is_reply: bool,
    /// True for the first packet of a connection.
    pub(crate) is_first: bool,
    /// The base chain that the packet passes: its hook and its priority.
    pub(crate) at: (Hook, i64),
}

impl Table {
    pub(crate) fn filters(&self, family: Family) -> bool {
        self.family == family.word() || !self.family.starts_with("ip")
    }

    pub(crate) fn rules(&self, chain: &str) -> &[Rule] {
        self.chains.get(chain).map_or(&[], Vec::as_slice)
    }
}

impl Hook {
    pub(crate) fn called(name: &str) -> Option<Self> {
        let all = [Self::Ingress, Self::Prerouting, Self::Input, Self::Forward, Self::Output];
        all.into_iter().find(|hook| format!("{hook:?}").eq_ignore_ascii_case(name))
    }
}

impl Rule {
    /// Returns a rule without conditions.
    pub(crate) fn new(text: String, action: Action) -> Self {
        Self { text, handle: 0, source: Clients::all(), tests: Vec::new(), action }
    }

    /// Adds the condition that the source is in a set, or with `not` that it is outside.
    pub(crate) fn limit_source(&mut self, set: &Clients, not: bool) {
        self.source = if not { self.source.less(set) } else { self.source.and(set) };
    }

    /// Checks if the rule applies to a packet from all of these sources.
    pub(crate) fn applies(&self, packet: &Packet<'_>, sources: &Clients) -> Holds {
        within(sources, &self.source).min(packet.meets(&self.tests))
    }

    /// Returns the chain that the rule leads to.
    pub(crate) fn target(&self) -> Option<&str> {
        match &self.action {
            Action::Jump(chain) | Action::Goto(chain) => Some(chain),
            _ => None,
        }
    }

    /// Returns true if the rule names certain ports. A rule for nearly all ports, or for all ports except some, does
    /// not count.
    pub(crate) fn names_port(&self) -> bool {
        let few = |range: &RangeInclusive<u32>| range.end().saturating_sub(*range.start()) < 60_000;
        let mut tests = self.tests.iter().filter(|test| !matches!(test, Test::Not(_)));
        tests.any(|test| test.ports().is_some_and(|ranges| ranges.iter().all(few)))
    }
}

impl Test {
    /// Returns the condition that a field has one value.
    pub(crate) fn equals(field: Field, value: u32) -> Self {
        Self::Number(field, u32::MAX, vec![value..=value])
    }

    /// Returns the condition that a field has at least one of these bits.
    pub(crate) fn any_bit(field: Field, bits: u32) -> Self {
        Self::Number(field, bits, vec![1..=u32::MAX])
    }

    pub(crate) fn negated_if(self, not: bool) -> Self {
        if not && !self.needs_kernel() { Self::Not(Box::new(self)) } else { self }
    }

    pub(crate) const fn needs_kernel(&self) -> bool {
        matches!(self, Self::KernelOnly | Self::PerFlow)
    }

    /// Returns the destination ports that the condition mentions.
    pub(crate) fn ports(&self) -> Option<&[RangeInclusive<u32>]> {
        match self {
            Self::Number(Field::Port | Field::DialledPort, _, ranges) => Some(ranges),
            Self::Not(test) => test.ports(),
            _ => None,
        }
    }
}

impl<'a> Packet<'a> {
    /// Returns the first packet of any connection to the node.
    pub(crate) const fn any(family: Family, dialled: &'a Clients) -> Self {
        let (protocol, port, link, onward, at) = (None, None, None, None, (Hook::Input, 0));
        Self { family, protocol, port, link, dialled, onward, is_reply: false, is_first: true, at }
    }

    /// Checks if all of these conditions hold.
    pub(crate) fn meets(&self, tests: &[Test]) -> Holds {
        tests.iter().map(|test| self.holds(test)).min().unwrap_or(Holds::Yes)
    }

    pub(crate) fn holds(&self, test: &Test) -> Holds {
        let named = |link: &str, names: &[String]| names.iter().any(|name| is_called(link, name));
        let dialled = || self.dialled.and(&self.family.clients());
        let is_unaddressed = || self.is_translated() == Holds::No && dialled().is_empty();
        match test {
            Test::LinkIn(names) => {
                self.link.map_or(Holds::Perhaps, |link| named(link, names).into())
            }
            Test::LinkOut(_) if matches!(self.at.0, Hook::Ingress | Hook::Prerouting) => Holds::No,
            Test::LinkOut(_) | Test::Destination(_) | Test::Dialled(_) if self.is_reply => {
                Holds::Perhaps
            }
            Test::LinkOut(names) => {
                self.onward.into_iter().flatten().any(|out| named(&out.name, names)).into()
            }
            Test::Destination(set) => match self.is_translated() {
                Holds::Yes => self.is_led_to(set),
                Holds::No => within(&dialled(), set),
                Holds::Perhaps => agreed([self.is_led_to(set), within(&dialled(), set)]),
            },
            Test::Dialled(_) if self.is_past(TRACKING) != Holds::Yes => Holds::Perhaps,
            Test::Dialled(set) => within(&dialled(), set),
            Test::Number(field, mask, ranges) => {
                let has = |value: u32| ranges.iter().any(|range| range.contains(&(value & mask)));
                agreed(self.values(*field).into_iter().map(|value| has(value).into()))
            }
            Test::Not(test) => match self.holds(test) {
                // A node without addresses has none outside a set either.
                _ if matches!(**test, Test::Destination(_)) && is_unaddressed() => Holds::No,
                Holds::Yes => Holds::No,
                Holds::No => Holds::Yes,
                Holds::Perhaps => Holds::Perhaps,
            },
            Test::Always(holds) => (*holds).into(),
            Test::KernelOnly | Test::PerFlow => Holds::Perhaps,
        }
    }

    /// Returns the values that a field may have, or none if it may have any.
    fn values(&self, field: Field) -> Vec<u32> {
        let either = |holds, yes: &[u32], no: &[u32]| match holds {
            Holds::Yes => yes.to_vec(),
            Holds::No => no.to_vec(),
            Holds::Perhaps => [yes, no].concat(),
        };
        let (tracked, translated) = (self.is_past(TRACKING), self.is_translated());
        let state = if self.is_first { 8 } else { 2 };
        match field {
            Field::Protocol => {
                self.protocol.iter().map(|one| if *one == Protocol::Tcp { 6 } else { 17 }).collect()
            }
            // Until connection tracking has seen a packet, its state is `invalid`.
            Field::State | Field::StateOrNat if tracked != Holds::Yes => {
                either(tracked, &[state], &[1])
            }
            Field::DialledPort | Field::Status | Field::Direction if tracked != Holds::Yes => {
                Vec::new()
            }
            Field::Port | Field::DialledPort => self.port.into_iter().map(u32::from).collect(),
            Field::TcpFlags if !self.is_first => vec![0x04, 0x10, 0x11, 0x12, 0x14, 0x18],
            Field::SegmentSize if !self.is_first => Vec::new(),
            // SYN, without and with the request for ECN.
            Field::TcpFlags => vec![0x02, 0xc2],
            Field::SegmentSize => vec![1400],
            // Without and with "don't fragment".
            Field::Fragment => vec![0, 0x4000],
            Field::PacketType => vec![0],
            Field::SourceType => vec![1],
            Field::DestinationType => either(translated, &[1], &[2]),
            Field::State => vec![state],
            Field::StateOrNat => either(translated, &[state | DNAT_STATE], &[state]),
            Field::Status if !self.is_first => vec![0x1aa, 0x1ae],
            Field::Status => either(translated, &[0x120], &[0, 0x100, 0x180]),
            Field::Direction => vec![self.is_reply.into()],
        }
    }

    /// Checks if the packet has passed a priority of `prerouting`. The order within one priority is not known.
    fn is_past(&self, priority: i64) -> Holds {
        match self.at {
            (Hook::Ingress, _) => Holds::No,
            (Hook::Prerouting, own) if own == priority => Holds::Perhaps,
            (Hook::Prerouting, own) => (own > priority).into(),
            _ => Holds::Yes,
        }
    }

    fn is_translated(&self) -> Holds {
        self.is_past(TRANSLATION).max(self.is_reply.into()).min(self.onward.is_some().into())
    }

    /// Checks if the packet's new destination is in a set. A rule for one of Docker's bridges counts as one for all.
    fn is_led_to(&self, set: &Clients) -> Holds {
        let answers = self.onward.into_iter().flatten().map(|link| {
            match within(&link.clients.and(&self.family.clients()), set) {
                // Without a Swarm, the rule is for a single container and not for a published port.
                Holds::Perhaps if link.name != GATEWAY_BRIDGE && link.name != crate::GATE => {
                    Holds::No
                }
                answer => answer,
            }
        });
        answers.max().unwrap_or(Holds::No)
    }
}

impl From<bool> for Holds {
    fn from(holds: bool) -> Self {
        if holds { Self::Yes } else { Self::No }
    }
}

/// Returns the number that the kernel has for a word of `nft`, or for one of iptables in lower case.
pub(crate) fn constant(field: Field, word: &str) -> Option<u32> {
    let position = |words: &str| Some(words.split(' ').position(|known| known == word)? as u32);
    let bit = |words| position(words).map(|at| 1 << at);
    word.parse().ok().or_else(|| match (field, word) {
        (Field::Protocol, "tcp") => Some(6),
        (Field::Protocol, "udp") => Some(17),
        // All other protocols are alike here.
        (Field::Protocol, _) => word.starts_with(char::is_alphabetic).then_some(255),
        (Field::TcpFlags, "all") => Some(0x3f),
        (Field::TcpFlags, "none") | (Field::PacketType, "unicast") => Some(0),
        (Field::TcpFlags, _) => bit("fin syn rst psh ack urg ecn cwr"),
        (Field::PacketType, _) => position("host broadcast multicast other"),
        (Field::SourceType | Field::DestinationType, _) => position(
            "unspec unicast local broadcast anycast multicast blackhole unreachable prohibit",
        ),
        (Field::State | Field::StateOrNat, _) => {
            bit("invalid established related new - - untracked snat dnat")
        }
        (Field::Status, _) => bit("expected seen-reply assured confirmed snat dnat - - - dying"),
        (Field::Direction, _) => position("original reply"),
        _ => None,
    })
}

/// Returns the answer if all are the same.
fn agreed(answers: impl IntoIterator<Item = Holds>) -> Holds {
    let same = |one, other| if one == other { one } else { Holds::Perhaps };
    answers.into_iter().reduce(same).unwrap_or(Holds::Perhaps)
}

/// Compares the names of links. Either may end in `*`.
fn is_called(link: &str, name: &str) -> bool {
    let covers = |one: &str, other: &str| {
        one.strip_suffix('*').is_some_and(|start| other.starts_with(start))
    };
    link == name || covers(name, link) || covers(link, name)
}

/// Returns `No` if no address of `some` is in `others`, `Yes` if all of them are, and `Perhaps` otherwise.
fn within(some: &Clients, others: &Clients) -> Holds {
    match others.meets(some) {
        true if some.less(others).is_empty() => Holds::Yes,
        true => Holds::Perhaps,
        false => Holds::No,
    }
}
