//! Floating addresses: their declarations, each node's part in them, and the order of their successors.
//!
//! An operator's command or a service declares an address. Every node repeats the latest declaration of a command, so it
//! outlives any node. A candidate holds the address by a [`Claim`], which ends with the address's lease in its kernel.

mod attraction;
mod shortfall;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

pub use attraction::{Attraction, DrawingService};
pub use shortfall::{HostService, HostServices, Shortfall};

use crate::{Explain, MacAddress, Mistake, NodeId, Protocol, Snapshot, TUNNEL_RANGE, ipv6_prefix};

/// The maximum number of floating addresses of a cluster.
pub const MAX_ADDRESSES: usize = 32;

/// The way in which the network learns the holder of an address.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[cbor(index_only)]
pub enum AddressMode {
    /// One node on the address's subnet announces it by ARP, or by neighbour discovery.
    #[default]
    #[n(0)]
    Arp,
    /// One node holds the address, and runs its operator's command.
    #[n(1)]
    Command,
    /// Every ready node holds the address on `lo`, and a routing daemon exports it.
    #[n(2)]
    Routed,
}

impl AddressMode {
    /// All modes, with the words that users write.
    pub const WORDS: [(&str, Self); 3] =
        [("arp", Self::Arp), ("command", Self::Command), ("routed", Self::Routed)];
}

impl fmt::Display for AddressMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Self::WORDS
            .iter()
            .filter(|(_, mode)| mode == self)
            .try_for_each(|(word, _)| f.write_str(word))
    }
}

/// The settings of a floating address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressOptions {
    /// The way in which the network learns the holder.
    #[n(0)]
    pub mode: AddressMode,
    /// The names of the nodes that may hold the address, at most [`Self::MAX_NODES`]. An empty list allows all.
    #[n(1)]
    pub nodes: Vec<String>,
    /// True if only the published ports that name the address answer there.
    #[n(2)]
    pub exclusive: bool,
    /// The name of the link that gets the address. With `None`, each node finds it.
    #[n(3)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
}

impl AddressOptions {
    /// The maximum length of [`Self::nodes`]. So many of the longest names fit into a record.
    pub const MAX_NODES: usize = 8;

    /// Returns true if the list of nodes lets this one hold the address.
    pub fn allows(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.iter().any(|name| name == node)
    }
}

/// The floating addresses that a service declares.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct ServiceAddresses {
    /// The addresses.
    #[n(0)]
    pub ips: Vec<IpAddr>,
    /// The settings of all of them.
    #[n(1)]
    pub options: AddressOptions,
}

/// An operator's command about an address.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct AddressDeclaration {
    /// The time of the command in Unix milliseconds, and more than that of any earlier one. The greatest counts.
    #[n(0)]
    pub version: u64,
    /// The settings, or `None` if the command has removed the address.
    #[n(1)]
    pub options: Option<AddressOptions>,
}

/// The state of a node as a holder. An address goes to a node with a lower value than its holder's.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[cbor(index_only)]
pub enum Fitness {
    /// The node serves all ports.
    #[n(0)]
    Ready,
    /// The node fails clients that another one would serve.
    #[n(1)]
    Impaired,
    /// An operator has drained the node.
    #[n(2)]
    Draining,
    /// The node takes no address, because its agent is starting or leaving.
    #[n(3)]
    Unavailable,
}

/// A node that can hold an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Candidate {
    /// The node's state.
    #[n(0)]
    pub fitness: Fitness,
    /// True if the node probably attracts no clients: nobody on its link has answered lately, or its command fails.
    #[n(1)]
    pub is_doubtful: bool,
    /// The node's own address on the subnet. Other candidates test their links with it.
    #[n(2)]
    pub ip: Option<IpAddr>,
    /// The Ethernet address of that link.
    #[n(3)]
    pub mac: Option<MacAddress>,
    /// True if the node has no default route for the address's version of IP.
    #[n(4)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_route: bool,
    /// The index of the link, for the node's own fast path.
    #[n(5)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<u32>,
}

/// A node's statement that it holds an address.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Claim {
    /// One more than the term of any claim that the node knew. So a holder that returns does not win the address back.
    #[n(0)]
    pub term: u64,
    /// The time of the claim, in Unix milliseconds.
    #[n(1)]
    pub since_ms: u64,
    /// The reason for the move, as one of the words in `docs/addresses.md`.
    #[n(2)]
    pub reason: String,
    /// The name of the previous holder.
    #[n(3)]
    pub from: Option<String>,
    /// True until the operator's command has succeeded.
    #[n(4)]
    pub is_pending: bool,
}

/// A node's part in an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct AddressPart {
    /// The node's candidacy, if it can and may hold the address.
    #[n(0)]
    pub candidate: Option<Candidate>,
    /// The node's claim, while it holds the address.
    #[n(1)]
    pub claim: Option<Claim>,
    /// A problem that the node has with the address, worded for the user.
    #[n(2)]
    pub problem: Option<String>,
    /// True if that problem keeps all nodes from taking the address.
    #[n(3)]
    pub forbids: bool,
    /// The node to which the holder offers the address, because that runs the task of a service with `local_first`.
    #[n(4)]
    #[serde(skip)]
    pub offered_to: Option<NodeId>,
    /// Why the holder still has the address, although such a task runs elsewhere.
    #[n(5)]
    #[serde(skip)]
    pub delay: Option<MoveDelay>,
}

/// What keeps an address from the node of a task that draws it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode)]
pub struct MoveDelay {
    /// The node that the reason is about: the task's, or the holder.
    #[n(0)]
    pub node: NodeId,
    /// One of the words in `docs/addresses.md`.
    #[n(1)]
    pub reason: String,
}

impl AddressPart {
    /// Returns the node's fitness. A holder that is no candidate any more gives the address to any other node.
    pub fn fitness(&self) -> Fitness {
        self.candidate.map_or(Fitness::Unavailable, |candidate| candidate.fitness)
    }

    /// Returns true if the node is a doubtful candidate.
    pub fn is_doubtful(&self) -> bool {
        self.candidate.is_some_and(|candidate| candidate.is_doubtful)
    }

    /// Returns the place of the node's claim among others. The least one keeps the address.
    pub fn precedence(&self, node: NodeId) -> Option<impl Ord + use<>> {
        let claim = self.claim.as_ref()?;
        Some((self.is_doubtful(), self.fitness(), Reverse(claim.term), claim.since_ms, node))
    }
}

/// The record in which a node publishes all that it has to say about one address.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Floating {
    /// The address.
    #[n(0)]
    pub ip: IpAddr,
    /// The latest command that the node knows.
    #[n(1)]
    pub declaration: Option<AddressDeclaration>,
    /// The node's own part.
    #[n(2)]
    pub part: AddressPart,
}

/// A floating address and its current state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressView {
    /// The settings that count: those of a command, or else of the oldest service. `None` if nothing declares the
    /// address any more.
    pub options: Option<AddressOptions>,
    /// The latest command.
    pub declaration: Option<AddressDeclaration>,
    /// The names of the services that declare the address.
    pub services: Vec<String>,
    /// The parts of all nodes, including those that are away.
    pub parts: BTreeMap<NodeId, AddressPart>,
    /// The reason why no node takes the address.
    pub obstacle: Option<String>,
}

impl AddressView {
    /// Returns true if a node holds the address, or a candidate has found nothing against it.
    pub fn is_usable(&self) -> bool {
        let parts = || self.parts.values();
        let is_free = self.obstacle.is_none() && parts().all(|part| !part.forbids);
        parts().any(|part| part.claim.is_some() || (is_free && part.candidate.is_some()))
    }

    /// Returns the nodes that claim the address, including those that are away. The one that keeps it comes first.
    pub fn claims(&self) -> Vec<(NodeId, &AddressPart, &Claim)> {
        let parts = self.parts.iter();
        let claims = parts.filter_map(|(node, part)| Some((*node, part, part.claim.as_ref()?)));
        let mut claims: Vec<_> = claims.collect();
        claims.sort_by_key(|(node, part, _)| part.precedence(*node));
        claims
    }
}

/// The error of a text that cannot be a floating address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum AddressError {
    /// The text is no IP address.
    Syntax(String),
    /// Clients on other machines cannot dial the address.
    NotUnicast(IpAddr),
    /// The kernel allows no link of this name.
    Link(String),
}

impl Explain for AddressError {
    fn explain(&self) -> Mistake {
        match self {
            Self::Syntax(text) => Mistake::new(
                format!("'{text}' is not an IP address"),
                "write one without a prefix length, such as 192.0.2.100",
            ),
            Self::NotUnicast(ip) => Mistake::new(
                format!("{ip} is not an address that other machines can connect to"),
                "choose a free address on your network",
            ),
            Self::Link(text) => Mistake::new(
                format!("'{text}' is not an interface name"),
                "write one as `ip link` shows it, such as eth1",
            ),
        }
    }
}

/// Parses the name of a link.
pub fn parse_link(text: &str) -> Result<String, AddressError> {
    let is_allowed = |c: char| c.is_ascii_graphic() && !"/:".contains(c);
    let is_name = (1..16).contains(&text.len()) && text.chars().all(is_allowed);
    is_name.then(|| text.to_owned()).ok_or_else(|| AddressError::Link(text.to_owned()))
}

/// Parses a floating address.
pub fn parse_floating(text: &str) -> Result<IpAddr, AddressError> {
    let ip: IpAddr = text.parse().map_err(|_| AddressError::Syntax(text.to_owned()))?;
    let ip = ip.to_canonical();
    let is_special = match ip {
        IpAddr::V4(ip) => {
            ip.is_link_local()
                || ip.is_broadcast()
                || ip.octets()[0] == 0
                || TUNNEL_RANGE.contains(ip)
        }
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_unspecified(),
    };
    if is_special || ip.is_loopback() || ip.is_multicast() {
        return Err(AddressError::NotUnicast(ip));
    }
    Ok(ip)
}

impl Snapshot {
    /// Returns the addresses that are declared.
    pub fn floating(&self) -> impl Iterator<Item = (IpAddr, &AddressOptions, &AddressView)> {
        let all = self.addresses.iter();
        all.filter_map(|(ip, view)| Some((*ip, view.options.as_ref()?, view)))
    }

    /// Returns the holders of an address whose agents are present. The one that keeps it comes first.
    pub fn holders<'a>(&self, view: &'a AddressView) -> Vec<(NodeId, &'a Claim)> {
        let claims = view.claims().into_iter().map(|(node, _, claim)| (node, claim));
        claims.filter(|(node, _)| self.nodes.contains_key(node)).collect()
    }

    /// Returns why the cluster itself needs an address, with the remedy.
    pub fn conflict_with(&self, ip: IpAddr) -> Option<String> {
        let mut nodes = self.all_nodes().map(|(_, node)| node);
        if let Some(node) = nodes.find(|node| node.underlay == ip || node.local == Some(ip)) {
            return Some(format!("it is the address of node {}; choose a free one", node.name));
        }
        let mut networks = self.networks.values().map(|view| &view.network);
        let network = networks.find(|network| match ip {
            IpAddr::V4(ip) => network.ranges().any(|range| range.contains(ip)),
            IpAddr::V6(ip) => ip.to_bits() >> 32 == ipv6_prefix(network.vni).0.to_bits() >> 32,
        })?;
        Some(format!(
            "it is inside the overlay network {0} ({1}); choose an address on the nodes' own network, or run `portolan network move {0}`",
            network.name, network.subnet
        ))
    }

    /// Returns the address that another one has to follow. Clouds route a whole /64 to a machine, so its addresses of the mode
    /// `command` stay with the lowest one, unless their lists of nodes differ.
    pub fn leader_of(&self, ip: IpAddr, options: &AddressOptions) -> Option<IpAddr> {
        let prefix = |ip| if let IpAddr::V6(ip) = ip { Some(ip.to_bits() >> 64) } else { None };
        let own = prefix(ip).filter(|_| options.mode == AddressMode::Command)?;
        let mut lower = self.floating().take_while(|(other, ..)| *other < ip);
        let leader = lower.find(|(other, its, view)| {
            (prefix(*other), its.mode, &its.nodes) == (Some(own), options.mode, &options.nodes)
                && view.is_usable()
        });
        leader.map(|(ip, ..)| ip)
    }

    /// Returns the published ports that name an address.
    pub fn ports_at(&self, ip: IpAddr) -> BTreeSet<(Protocol, u16)> {
        let ports = self.services.values().flat_map(|view| &view.ports);
        let ports = ports.filter(|port| port.address == Some(ip));
        ports.flat_map(|port| port.pairs().map(|(number, _)| (port.protocol, number))).collect()
    }

    /// Returns for each address the nodes that would take it, in order. Nodes whose tasks draw the address come first, then
    /// those with few addresses, and a hash decides among equals.
    /// All nodes that see the same members alive get the same result.
    pub fn successors(&self, is_alive: impl Fn(&NodeId) -> bool) -> BTreeMap<IpAddr, Vec<NodeId>> {
        let single =
            || self.floating().filter(|(_, options, _)| options.mode != AddressMode::Routed);
        let mut load: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (node, ..) in single().flat_map(|(.., view)| view.claims()) {
            *load.entry(node).or_default() += 1;
        }
        let attraction = Attraction::of(self);
        let ranked = single().map(|(ip, _, view)| {
            let drawing = attraction.at(ip, view);
            let parts = view.parts.iter().filter(|(node, _)| is_alive(node));
            let (holders, mut others): (Vec<_>, Vec<_>) =
                parts.partition(|(_, part)| part.claim.is_some());
            others.retain(|(_, part)| part.fitness() != Fitness::Unavailable);
            others.sort_by_cached_key(|(node, part)| {
                // Open connections go on only through a fast path.
                let is_slow = self.node(node).is_none_or(|node| !node.fast_path);
                let load = load.get(node).copied();
                let far = drawing.iter().filter(|service| !service.nodes.contains(node)).count();
                (part.is_doubtful(), part.fitness(), is_slow, far, load, lot(node, ip))
            });
            if let Some((next, part)) = others.first()
                && holders.iter().all(|(_, holder)| part.fitness() < holder.fitness())
            {
                *load.entry(**next).or_default() += 1;
            }
            (ip, others.into_iter().map(|(node, _)| *node).collect())
        });
        ranked.collect()
    }
}

/// Returns a number that orders the nodes differently for each address. A node's id is a hash already.
fn lot(node: &NodeId, ip: IpAddr) -> u128 {
    let bits = match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    (u128::from_be_bytes(*node.as_bytes()) ^ bits)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
}

#[cfg(test)]
mod tests;
