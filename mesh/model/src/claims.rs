//! Chooses values that must be unique in the cluster: VNIs, subnets, slices, VIPs and published
//! ports.
//!
//! Each function finds a free value in a snapshot. The search starts at a hash of the object's
//! name. Two nodes that choose for the same object at the same time therefore choose the same
//! value, and rarely collide for different objects. If they do, [`crate::Catalog`] keeps the older
//! claim and the other node claims again. Addresses that are used outside the overlay come last, and
//! those of narrow routes never.

mod subnets;
mod taken;

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use ipnetwork::Ipv4Network;
use sha2::{Digest, Sha256};

use crate::{
    INGRESS_NETWORK, INGRESS_VNI, MacAddress, Network, NetworkName, NodeId, PublishedPort,
    ServiceId, Slice, Snapshot,
};
pub use subnets::{ingress_network, node_within, own_range, subnet, users};
pub use taken::Taken;

/// The range of published ports that users did not choose (the same as Docker's).
pub const PORT_RANGE: std::ops::RangeInclusive<u16> = 30000..=32767;
/// Nomad chooses its dynamic ports up to this one, and does not know Portolan's.
const LAST_PORT_OF_NOMAD: u16 = 32_000;

/// The prefix length below which a route counts as wide. Few addresses of a wide route belong to a
/// host.
pub const WIDE: u8 = 16;

/// An error that means that no free value is left.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Exhausted {
    /// Every part of the network's subnet is claimed, or in use outside the overlay.
    #[error(
        "network {network}: every slice of {subnet} is claimed, or in use outside the overlay; give it another subnet (`portolan network move {network}`)"
    )]
    Slices {
        /// The network.
        network: NetworkName,
        /// The network's subnet.
        subnet: Ipv4Network,
    },
    /// Every address of the network's VIP range is used.
    #[error("network {network}: no virtual address is left in {subnet}; give it a larger subnet")]
    Vips {
        /// The network.
        network: NetworkName,
        /// The network's subnet.
        subnet: Ipv4Network,
    },
    /// Other networks and the nodes' own routes use every available subnet.
    #[error(
        "no free subnet is left, because networks or node routes use them all; set the network's subnet (ipam.config.subnet)"
    )]
    Subnets,
    /// The range of published ports is used up.
    #[error("no free port is left in 30000-32767; set the published port")]
    Ports,
    /// The network does not exist.
    #[error("network {0} is not declared")]
    NoNetwork(NetworkName),
}

/// Returns the prefix length of a node's first slice of a subnet: a /24 of a large subnet, a /30 of
/// a /24. Later slices grow up to a /24. So a network has room for many nodes even if a few of them
/// run many tasks.
pub fn slice_prefix(subnet: Ipv4Network) -> u8 {
    (subnet.prefix() + 8).clamp(LARGEST_SLICE, 30)
}

/// The prefix length of the largest slices.
const LARGEST_SLICE: u8 = 24;

/// Returns the range of VIPs in a subnet. It is the last quarter, which contains no slices.
pub fn vip_range(subnet: Ipv4Network) -> Ipv4Network {
    let prefix = (subnet.prefix() + 2).min(32);
    let quarter = 1_u32.checked_shl(u32::from(32 - prefix)).unwrap_or(0);
    let start = subnet.network().to_bits().saturating_add(quarter.saturating_mul(3));
    network(Ipv4Addr::from_bits(start), prefix)
}

/// Returns the addresses behind each node's gate in the subnet of `ingress`. They are in its first slice, which no node
/// claims, and not at the ends, where routers usually are.
pub fn gate_range(subnet: Ipv4Network) -> Ipv4Network {
    let prefix = (slice_prefix(subnet) + 2).min(30);
    let offset = if prefix > slice_prefix(subnet) { 1 << (32 - prefix) } else { 0 };
    network(Ipv4Addr::from_bits(subnet.network().to_bits() + offset), prefix)
}

/// Chooses a VNI for a new network, from 4097 to 2^24 - 1.
pub fn vni(snapshot: &Snapshot, name: &NetworkName) -> u32 {
    const FIRST: u32 = INGRESS_VNI + 1;
    const COUNT: u32 = (1 << 24) - FIRST;
    let start = hash(&["vni", name.as_str()]);
    probe(start, COUNT)
        .map(|i| FIRST + i)
        .find(|vni| {
            snapshot.networks.values().all(|v| v.network.vni != *vni || v.network.name == *name)
        })
        .unwrap_or(FIRST)
}

/// Chooses a slice of a network for a node. It overlaps no other claim.
///
/// # Errors
/// The network is not declared, or has no free slice left.
pub fn slice(
    snapshot: &Snapshot,
    node: NodeId,
    name: &NetworkName,
    now_ms: u64,
) -> Result<Slice, Exhausted> {
    let declared = declared(snapshot, name)?;
    let range = declared.own_addresses();
    let vips = vip_range(range);
    let claims = snapshot.claimed.get(name).map_or(&[][..], Vec::as_slice);
    let (smallest, start) = match declared.own_range {
        // Another IPAM gives tasks their addresses, so the node needs only one address.
        Some(_) => (32, place_on_ingress(snapshot, node)),
        None => (slice_prefix(range), hash(&["slice", &node.to_string(), name.as_str()])),
    };
    let own = claims.iter().filter(|(owner, _)| *owner == node);
    let held: u32 = own.map(|(_, slice)| slice.prefix.size()).sum();
    // Each new slice is as large as all earlier ones together, up to a /24, so that a node needs few
    // slices.
    let doubled = u8::try_from(held.next_power_of_two().leading_zeros() + 1).unwrap_or(32);
    let wanted = doubled.clamp(LARGEST_SLICE, smallest);
    let free = |block: &Ipv4Network| {
        // Other software does not accept the first address of a subnet as a host address.
        block.network() != range.network()
            && !block.overlaps(vips)
            && !claims.iter().any(|(_, claimed)| claimed.prefix.overlaps(*block))
    };
    let used = Used::new(snapshot, range);
    (wanted..=smallest)
        .find_map(|length| used.first_beside(|| blocks(range, length, start).filter(free)))
        .map(|prefix| Slice { prefix, claimed_ms: now_ms })
        .ok_or(Exhausted::Slices { network: name.clone(), subnet: range })
}

/// Returns the smallest slice of a network that contains an address, unless a part of it is claimed.
pub fn free_block_around(
    snapshot: &Snapshot,
    name: &NetworkName,
    ip: Ipv4Addr,
) -> Option<Ipv4Network> {
    let declared = &snapshot.networks.get(name)?.network;
    let length = slice_prefix(declared.subnet);
    let block = network(network(ip, length).network(), length);
    let mut claims = snapshot.claimed.get(name).into_iter().flatten();
    let is_free = !block.overlaps(vip_range(declared.subnet))
        && !claims.any(|(_, slice)| slice.prefix.overlaps(block));
    (is_free && declared.own_range.is_none() && declared.subnet.contains(ip)).then_some(block)
}

/// Returns the position of the node's first slice in the ingress network. It is unique to the node.
/// In other networks, nodes start their search at this number, so that they do not collide.
fn place_on_ingress(snapshot: &Snapshot, node: NodeId) -> u64 {
    let claims = snapshot.claimed.get(&NetworkName::ingress()).into_iter().flatten();
    let mut own = claims.filter(|(owner, _)| *owner == node);
    let first = own.next().map(|(_, slice)| slice.prefix.network());
    let ingress = snapshot.networks.get(&NetworkName::ingress());
    let subnet = ingress.map_or_else(|| ingress_network().subnet, |view| view.network.subnet);
    let distance = first.map_or(0, |ip| ip.to_bits().saturating_sub(subnet.network().to_bits()));
    u64::from(distance >> (32 - slice_prefix(subnet)))
}

/// The addresses of a network's range that nodes use outside the overlay.
struct Used {
    routes: BTreeSet<Ipv4Network>,
    /// The ranges of hosts that nodes have talked to.
    peers: BTreeSet<Ipv4Network>,
}

impl Used {
    fn new(snapshot: &Snapshot, range: Ipv4Network) -> Self {
        let peers =
            snapshot.nodes.values().chain(snapshot.away.values()).flat_map(|node| &node.peers);
        Self {
            routes: users(snapshot, range).map(|(_, used)| used).collect(),
            peers: peers.copied().collect(),
        }
    }

    /// Returns the first of these blocks that is not in use. If there is none, it ignores peers,
    /// and then also routes with prefixes shorter than [`WIDE`].
    fn first_beside<I: Iterator<Item = Ipv4Network>>(
        &self,
        blocks: impl Fn() -> I,
    ) -> Option<Ipv4Network> {
        let beside = |block: &Ipv4Network, used: &BTreeSet<Ipv4Network>, shortest| {
            let mut used = used.iter().filter(|used| used.prefix() >= shortest);
            !used.any(|used| used.overlaps(*block))
        };
        let first = |shortest| blocks().find(|block| beside(block, &self.routes, shortest));
        let mut best = blocks().filter(|block| beside(block, &self.peers, 0));
        best.find(|block| beside(block, &self.routes, 0))
            .or_else(|| first(0))
            .or_else(|| first(WIDE))
    }
}

/// Chooses a virtual address for a service on a network.
///
/// # Errors
/// The network is not declared, or has no free virtual address.
pub fn vip(
    snapshot: &Snapshot,
    taken: &Taken,
    service: &ServiceId,
    name: &NetworkName,
) -> Result<Ipv4Addr, Exhausted> {
    let own = declared(snapshot, name)?.own_addresses();
    let range = vip_range(own);
    let broadcast = own.broadcast();
    let free = |vip: &Ipv4Network| vip.ip() != broadcast && !taken.has_vip(service, name, vip.ip());
    let start = hash(&["vip", service.as_str(), name.as_str()]);
    Used::new(snapshot, range)
        .first_beside(|| blocks(range, 32, start).filter(free))
        .map(Ipv4Network::ip)
        .ok_or(Exhausted::Vips { network: name.clone(), subnet: own })
}

/// Chooses the published port if the user did not, or the first port of a free range. `others` are
/// ports of the same declaration that are already chosen.
///
/// # Errors
/// No free range is left.
pub fn published_port(
    taken: &Taken,
    service: &ServiceId,
    port: &PublishedPort,
    others: &[PublishedPort],
) -> Result<u16, Exhausted> {
    let (first, last) = (*PORT_RANGE.start(), *PORT_RANGE.end());
    let start =
        hash(&["port", service.as_str(), &port.target.to_string(), &port.protocol.to_string()]);
    let free = |candidate: &PublishedPort| {
        !taken.has_port(service, *candidate)
            && !others.iter().any(|other| other.conflicts(candidate))
    };
    let from = |first: u16| {
        let offsets = probe(start, u32::from(last - first) + 1);
        offsets.filter_map(move |i| u16::try_from(u32::from(first) + i).ok())
    };
    from(LAST_PORT_OF_NOMAD + 1)
        .chain(from(first))
        .filter(|p| u32::from(*p) + u32::from(port.count.max(1)) - 1 <= u32::from(last))
        .find(|published| free(&PublishedPort { published: *published, ..*port }))
        .ok_or(Exhausted::Ports)
}

/// Returns a free address for a task in one of this node's slices. It is not in `used`. It is never
/// the first address of a slice, because that is the gateway, or becomes the gateway if the node
/// loses an earlier slice.
pub fn task_address(
    slices: &[Slice],
    used: &dyn Fn(Ipv4Addr) -> bool,
) -> Option<(Ipv4Addr, MacAddress)> {
    slices
        .iter()
        .flat_map(|slice| slice.prefix.iter().skip(1))
        .find(|address| !used(*address))
        .map(|address| (address, MacAddress::of_address(address)))
}

/// The number of source addresses that a node reserves in its ingress slice for its own connections
/// to tasks. Each address allows about 28,000 simultaneous connections to one backend.
pub const SOURCE_ADDRESSES: u32 = 16;

/// Returns the addresses of a slice from which a node's relay connects: the last
/// [`SOURCE_ADDRESSES`] before the final address. Slices smaller than a /24 have none.
pub fn source_addresses(slice: &Slice) -> impl Iterator<Item = Ipv4Addr> + use<> {
    let last = slice.prefix.broadcast().to_bits();
    let count = if slice.prefix.prefix() <= 24 { SOURCE_ADDRESSES } else { 0 };
    (1..=count).map(move |i| Ipv4Addr::from_bits(last - i))
}

fn declared(snapshot: &Snapshot, name: &NetworkName) -> Result<Arc<Network>, Exhausted> {
    match snapshot.networks.get(name) {
        Some(view) => Ok(Arc::clone(&view.network)),
        None if name.as_str() == INGRESS_NETWORK => Ok(Arc::new(ingress_network())),
        None => Err(Exhausted::NoNetwork(name.clone())),
    }
}

#[expect(clippy::expect_used, reason = "every caller gives a length of at most 32")]
fn network(address: Ipv4Addr, prefix: u8) -> Ipv4Network {
    Ipv4Network::new(address, prefix).expect("a prefix length")
}

/// Returns all blocks of a given length in a network, each once, starting at a hashed position.
fn blocks(of: Ipv4Network, prefix: u8, start: u64) -> impl Iterator<Item = Ipv4Network> {
    let count = 1_u32 << u32::from(prefix.saturating_sub(of.prefix())).min(31);
    let base = of.network().to_bits();
    probe(start, count).map(move |i| {
        let offset = i.checked_shl(u32::from(32 - prefix)).unwrap_or(0);
        network(Ipv4Addr::from_bits(base + offset), prefix)
    })
}

fn probe(start: u64, count: u32) -> impl Iterator<Item = u32> {
    let first = u32::try_from(start % u64::from(count.max(1))).unwrap_or(0);
    (0..count).map(move |i| (first + i) % count)
}

/// Returns a hash that is the same on every node and in every version.
pub fn hash(parts: &[&str]) -> u64 {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update(part.as_bytes());
        digest.update([0]);
    }
    let bytes: [u8; 32] = digest.finalize().into();
    u64::from_be_bytes(*bytes.first_chunk::<8>().unwrap_or(&[0; 8]))
}

#[cfg(test)]
mod tests;
