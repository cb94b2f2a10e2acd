//! The rules that say who may call a service, and whom it may call.

mod directory;
mod policy;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use ipnetwork::IpNetwork;
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Explain, Mistake, Protocol, PublishedPort};
pub use directory::{Directory, Workload};
pub use policy::{Beyond, CompiledPolicy, Grant, NetworkContext, Subnet};

/// The IPv4 ranges that are not the internet (RFC 6890), and the address of Azure's platform services. `ebpf/bpf/map.bpf.c` has them too.
pub const NOT_INTERNET: [([u8; 4], u8); 9] = [
    ([0, 0, 0, 0], 8),
    ([10, 0, 0, 0], 8),
    ([100, 64, 0, 0], 10),
    ([127, 0, 0, 0], 8),
    ([168, 63, 129, 16], 32),
    ([169, 254, 0, 0], 16),
    ([172, 16, 0, 0], 12),
    ([192, 168, 0, 0], 16),
    ([224, 0, 0, 0], 3),
];

/// Returns true for a public address. For IPv6 these are in `2000::/3`.
pub fn is_internet(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => NOT_INTERNET
            .iter()
            .all(|(start, bits)| (ip.to_bits() ^ u32::from_be_bytes(*start)) >> (32 - bits) != 0),
        IpAddr::V6(ip) => ip.to_bits() >> 125 == 1,
    }
}

/// Returns true if rules can call a container by this name. It may be longer than that of a service, and is safe to print.
pub fn is_workload_name(name: &str) -> bool {
    name.len() <= 255
        && name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it))
}

/// The rules of a service or a container. The lists hold texts, so that a later version can add forms. One that this version
/// cannot read allows nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Rules {
    /// The callers that are allowed. With `None`, all are.
    #[n(0)]
    pub from: Option<Vec<String>>,
    /// The destinations that are allowed. With `None`, all are.
    #[n(1)]
    pub to: Option<Vec<String>>,
    /// True if calls that are not allowed are only counted.
    #[n(2)]
    pub audit: bool,
}

/// One of the two lists of [`Rules`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The callers.
    From,
    /// The destinations.
    To,
}

impl Side {
    /// Both sides.
    pub const ALL: [Self; 2] = [Self::From, Self::To];

    /// Returns the key of the list.
    pub const fn key(self) -> &'static str {
        match self {
            Self::From => "from",
            Self::To => "to",
        }
    }
}

impl Rules {
    /// The length of both lists together, with one separator for each rule. It leaves room for the rest of a service's record.
    pub const MAX_BYTES: usize = 512;

    /// Returns the rules of one side, or `None` if it allows everything.
    pub fn of(&self, side: Side) -> Option<Vec<Rule>> {
        let texts = if side == Side::From { &self.from } else { &self.to };
        Some(texts.as_ref()?.iter().filter_map(|text| text.parse().ok()).collect())
    }

    /// Returns the names and patterns in the list of one side.
    pub fn names(&self, side: Side) -> impl Iterator<Item = String> + use<> {
        let rules = self.of(side).into_iter().flatten();
        rules.filter_map(|rule| if let Peer::Name(name) = rule.peer { Some(name) } else { None })
    }

    /// Returns true if there is a list.
    pub const fn restricts(&self) -> bool {
        self.from.is_some() || self.to.is_some()
    }
}

/// The other end of the calls that a rule allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// Services and containers. `*` in the name stands for any text.
    Name(String),
    /// Addresses.
    Range(IpNetwork),
    /// All public addresses.
    Internet,
}

/// The port or the protocol at which a call arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// A port of TCP or UDP.
    Port(Protocol, u16),
    /// Another protocol, by its number in the IP header.
    Protocol(u8),
}

/// The ports that a rule allows.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize,
)]
pub struct Ports {
    /// The lowest port.
    #[n(0)]
    pub first: u16,
    /// The highest port.
    #[n(1)]
    pub last: u16,
    /// `None` for both TCP and UDP.
    #[n(2)]
    pub protocol: Option<Protocol>,
}

impl Ports {
    /// All ports of TCP and UDP, and all other protocols.
    pub const ALL: Self = Self { first: 0, last: u16::MAX, protocol: None };

    /// Returns true if a port is one of these.
    pub fn contains(self, (protocol, port): (Protocol, u16)) -> bool {
        (self.first..=self.last).contains(&port) && self.protocol.is_none_or(|it| it == protocol)
    }

    /// Returns true if a rule with these ports allows a call.
    pub fn allows(self, target: Target) -> bool {
        match target {
            Target::Port(protocol, port) => self.contains((protocol, port)),
            Target::Protocol(_) => self == Self::ALL,
        }
    }

    /// Returns the ports in a task to which published ones lead.
    pub fn targets_of(port: &PublishedPort) -> Self {
        let last = port.target.saturating_add(port.count.saturating_sub(1));
        Self { first: port.target, last, protocol: Some(port.protocol) }
    }
}

/// An entry of a list: `PEER[:PORT[-PORT][/tcp|/udp]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The caller or the destination.
    pub peer: Peer,
    /// The ports of the destination.
    pub ports: Ports,
}

/// The reason why a text is no [`Rule`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum RuleError {
    /// The part before the port is wrong.
    Peer,
    /// The range has bits of a host.
    Host(IpNetwork),
    /// The part after the colon is wrong.
    Ports,
}

impl Explain for RuleError {
    fn explain(&self) -> Mistake {
        match self {
            Self::Peer => Mistake::new(
                "it names no service, pattern or range",
                "write a rule such as db:5432, shop_*, 10.1.0.0/16, [fd00::/8]:443 or internet:443",
            ),
            Self::Host(range) => Mistake::new(
                format!("{range} is a host address, not a network"),
                format!("write {}/{} or {}", range.network(), range.prefix(), range.ip()),
            ),
            Self::Ports => Mistake::new(
                "it has no valid port",
                "write one from 1 to 65535, as in db:5432, web:8000-8010 or dns:53/udp, and separate rules with commas",
            ),
        }
    }
}

impl FromStr for Rule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let (peer, ports) = match text.strip_prefix('[').map(|rest| rest.split_once(']')) {
            Some(Some((peer, ""))) => (peer, None),
            Some(Some((peer, rest))) => {
                (peer, Some(rest.strip_prefix(':').ok_or(RuleError::Ports)?))
            }
            Some(None) => return Err(RuleError::Peer),
            None if text.parse::<IpNetwork>().is_ok() => (text, None),
            None => text.split_once(':').map_or((text, None), |(peer, ports)| (peer, Some(ports))),
        };
        let peer = parse_peer(peer)?;
        let ports = ports.map_or(Some(Ports::ALL), parse_ports).ok_or(RuleError::Ports)?;
        Ok(Self { peer, ports })
    }
}

fn parse_peer(text: &str) -> Result<Peer, RuleError> {
    if text == "internet" {
        return Ok(Peer::Internet);
    }
    // The parser of ranges would also read `10/8` and `5432`.
    let address = text.split('/').next().and_then(|ip| ip.parse::<IpAddr>().ok());
    if address.is_some() {
        let range: IpNetwork = text.parse().map_err(|_| RuleError::Peer)?;
        let is_network = range.ip() == range.network();
        return if is_network { Ok(Peer::Range(range)) } else { Err(RuleError::Host(range)) };
    }
    let is_name = is_workload_name(&text.replace('*', "x"));
    let is_number = text.bytes().all(|it| it.is_ascii_digit() || it == b'.')
        || text.replace('*', "0").parse::<Ipv4Addr>().is_ok();
    if is_name && !is_number { Ok(Peer::Name(text.to_owned())) } else { Err(RuleError::Peer) }
}

fn parse_ports(text: &str) -> Option<Ports> {
    let (numbers, protocol) = match text.split_once('/') {
        None => (text, None),
        Some((numbers, "tcp")) => (numbers, Some(Protocol::Tcp)),
        Some((numbers, "udp")) => (numbers, Some(Protocol::Udp)),
        Some(_) => return None,
    };
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some(Ports { first, last, protocol })
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ports { first, last, protocol } = self.ports;
        let peer = match &self.peer {
            Peer::Name(name) => name.clone(),
            Peer::Internet => "internet".to_owned(),
            Peer::Range(range) if range.ip() == range.broadcast() => range.ip().to_string(),
            Peer::Range(range) => range.to_string(),
        };
        if self.ports == Ports::ALL {
            return f.write_str(&peer);
        }
        if peer.contains(':') {
            write!(f, "[{peer}]:{first}")
        } else {
            write!(f, "{peer}:{first}")
        }?;
        if last != first {
            write!(f, "-{last}")?;
        }
        protocol.map_or(Ok(()), |protocol| write!(f, "/{protocol}"))
    }
}

/// Returns true if a text is a pattern with any text in the place of each `*`.
fn fits(pattern: &str, text: &str) -> bool {
    let Some((first, others)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = others.rsplit_once('*').unwrap_or(("", others));
    let between = text.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    let after =
        |text| middle.split('*').try_fold(text, |rest: &str, it| Some(rest.split_once(it)?.1));
    between.and_then(after).is_some()
}
