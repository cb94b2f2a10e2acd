//! Parses address ranges, and checks the subnets of overlay networks.

use std::net::Ipv4Addr;

use ipnetwork::{IpNetwork, Ipv4Network};
use portolan_model::{Explain, Mistake};

use crate::diagnostic::quoted;

/// The reason why a text is not a valid subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum SubnetError {
    /// The text is not an address with a prefix length.
    Form(String),
    /// The address is that of a host, not of a network.
    Host(IpNetwork),
    /// The subnet is IPv6. The IPv6 addresses of tasks are always derived from their IPv4
    /// addresses.
    IpV6(IpNetwork),
    /// The subnet has no room for the slices of several nodes.
    Small(Ipv4Network),
    /// Hosts cannot have addresses in this subnet.
    Reserved {
        /// The subnet.
        subnet: Ipv4Network,
        /// The reserved range that it overlaps.
        range: Ipv4Network,
        /// The purpose of that range.
        what: &'static str,
    },
}

impl Explain for SubnetError {
    fn explain(&self) -> Mistake {
        match self {
            Self::Form(text) => Mistake::new(
                format!("{text} is not a network"),
                "write an address and a prefix length, such as 10.1.0.0/20",
            ),
            Self::Host(range) => Mistake::new(
                format!("{range} is a host address, not a network"),
                format!("write {}/{}", range.network(), range.prefix()),
            ),
            Self::IpV6(range) => Mistake::new(
                format!("{range} is IPv6, which networks do not support yet"),
                "give an IPv4 subnet, or omit it to let Portolan choose one",
            ),
            Self::Small(subnet) => Mistake::new(
                format!(
                    "{subnet} is too small: it needs room for the slices of several nodes, and a quarter is reserved for virtual addresses"
                ),
                format!("give a /{LONGEST_PREFIX} or a larger subnet"),
            ),
            Self::Reserved { subnet, range, what } => Mistake::new(
                format!("{subnet} overlaps {range}, which is reserved for {what}"),
                "give a private subnet, such as 10.1.0.0/20",
            ),
        }
    }
}

/// The longest prefix of a subnet. The last quarter is for VIPs, and the rest must have room for
/// the slices of several nodes.
const LONGEST_PREFIX: u8 = 26;

/// Ranges from which tasks cannot get addresses (RFC 6890).
const RESERVED: &[(Ipv4Addr, u8, &str)] = &[
    (Ipv4Addr::UNSPECIFIED, 8, "this network"),
    (Ipv4Addr::new(127, 0, 0, 0), 8, "loopback"),
    (Ipv4Addr::new(169, 254, 0, 0), 16, "link-local addresses"),
    (Ipv4Addr::new(224, 0, 0, 0), 3, "multicast and future use"),
];

/// Parses the subnet of an overlay network.
///
/// # Errors
/// The text is not a valid subnet, or an overlay network cannot use it.
pub fn parse_subnet(text: &str) -> Result<Ipv4Network, SubnetError> {
    let subnet = match parse_cidr(text)? {
        IpNetwork::V4(subnet) => subnet,
        subnet @ IpNetwork::V6(_) => return Err(SubnetError::IpV6(subnet)),
    };
    if subnet.prefix() > LONGEST_PREFIX {
        return Err(SubnetError::Small(subnet));
    }
    let mut reserved = RESERVED
        .iter()
        .filter_map(|(ip, prefix, what)| Some((Ipv4Network::new(*ip, *prefix).ok()?, *what)));
    match reserved.find(|(range, _)| subnet.overlaps(*range)) {
        Some((range, what)) => Err(SubnetError::Reserved { subnet, range, what }),
        None => Ok(subnet),
    }
}

/// Parses a network in CIDR notation. Its host bits must be 0. A single address is a network with
/// one address.
pub(crate) fn parse_cidr(text: &str) -> Result<IpNetwork, SubnetError> {
    let cidr: IpNetwork = text.parse().map_err(|_| SubnetError::Form(quoted(text)))?;
    if cidr.ip() == cidr.network() { Ok(cidr) } else { Err(SubnetError::Host(cidr)) }
}
