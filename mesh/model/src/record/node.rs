//! The record of a node.

use std::net::IpAddr;

use ipnetwork::{IpNetwork, Ipv4Network};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Encryption, IngressCalls, NodeState, Protocol, cbor};

/// A node of the cluster. Every node publishes exactly one such record.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Node {
    /// The node's name. The [`crate::NodeId`] of the owner is derived from it.
    #[n(0)]
    pub name: String,
    /// The address at which other nodes reach this one, for gossip and as the outer address of
    /// VXLAN packets.
    #[n(1)]
    pub underlay: IpAddr,
    /// Up, draining or leaving.
    #[n(2)]
    #[cbor(default)]
    pub state: NodeState,
    /// The version of the node's agent.
    #[n(3)]
    #[cbor(default)]
    pub version: String,
    /// True if the agent has attached the programs of the fast path. Other nodes may then send it
    /// packets with the clients' own addresses.
    #[n(4)]
    #[cbor(default)]
    pub fast_path: bool,
    /// True if the agent gives IPv6 addresses to the tasks of services that want them
    /// ([`crate::Service::ipv6`]).
    #[n(5)]
    #[cbor(default)]
    pub ipv6: bool,
    /// The private ranges to which the node's own routes lead ([`crate::private_ranges`]). Networks
    /// avoid them.
    #[n(6)]
    #[cbor(default, with = "cbor::v4_networks")]
    #[serde(default)]
    pub ranges: Vec<Ipv4Network>,
    /// The private ranges of the hosts that the node was talking to when its agent started. New
    /// slices avoid them if possible.
    #[n(7)]
    #[cbor(default, with = "cbor::v4_networks")]
    #[serde(default)]
    pub peers: Vec<Ipv4Network>,
    /// The number of records of one node that this node can hold.
    #[n(8)]
    #[serde(default)]
    pub max_records: Option<u32>,
    /// The first [`Self::MAX_UNSERVED`] published ports that the node cannot serve, for example
    /// because another process holds them.
    #[n(9)]
    #[cbor(default)]
    #[serde(default)]
    pub unserved: Vec<(Protocol, u16)>,
    /// The node's address on its link, if [`Self::underlay`] is one that a router translates.
    #[n(10)]
    #[serde(default)]
    pub local: Option<IpAddr>,
    /// The node's part in the encryption of the overlay. Agents that cannot encrypt publish none.
    #[n(11)]
    #[serde(default)]
    pub encryption: Option<Encryption>,
    /// The zone in the node's configuration.
    #[n(12)]
    #[serde(default)]
    pub zone: Option<String>,
    /// The numbers of the agent's capabilities, also of those that only later versions know. See [`Self::has`].
    #[n(13)]
    #[serde(default)]
    pub capabilities: Option<Vec<u32>>,
    /// A random number that changes when the machine boots.
    #[n(14)]
    #[serde(default)]
    pub boot: Option<u32>,
    /// The first [`Self::MAX_ADDRESSES`] addresses of the node's links, each with the prefix length of its network. The links of
    /// containers and of the overlay are left out.
    #[n(15)]
    #[cbor(default, is_nil = "Vec::is_empty")]
    #[cbor(encode_with = "cbor::networks::encode", decode_with = "cbor::networks::decode")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpNetwork>,
    /// True if the node says that it is not ready, although it serves.
    #[n(16)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cordoned: bool,
    /// The node's `ingress_calls`, if it is set.
    #[n(17)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_calls: Option<IngressCalls>,
}

impl Node {
    /// The maximum length of [`Self::addresses`].
    pub const MAX_ADDRESSES: usize = 32;

    /// The number of a restricted worker's [`Self::addresses`] that count on other nodes. No ban affects them.
    pub const MAX_WORKER_ADDRESSES: usize = 8;

    /// The maximum length of [`Self::unserved`].
    pub const MAX_UNSERVED: usize = 32;

    /// Returns all known addresses of the node's machine.
    pub fn own_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(IpNetwork::ip).chain([self.underlay]).chain(self.local)
    }

    /// Returns true if the node does not say that it fails to serve a port.
    pub fn may_serve(&self, port: (Protocol, u16)) -> bool {
        self.unserved.len() < Self::MAX_UNSERVED && !self.unserved.contains(&port)
    }

    /// Returns the ranges that the node uses outside the overlay and that overlap with this one.
    pub fn uses(&self, range: Ipv4Network) -> impl Iterator<Item = Ipv4Network> + '_ {
        let underlay = match self.underlay {
            IpAddr::V4(ip) => Some(Ipv4Network::from(ip)),
            IpAddr::V6(_) => None,
        };
        let told = |ip: &Ipv4Network| self.ranges.iter().any(|range| range.overlaps(*ip));
        let used = self.ranges.iter().copied();
        let used = used.chain(underlay.filter(|ip| !told(ip)));
        used.filter(move |used| used.overlaps(range))
    }
}
