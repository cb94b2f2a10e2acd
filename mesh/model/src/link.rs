//! The links of the networks on this node. The overlay creates them, and the fast path attaches to them.

use std::{collections::BTreeSet, net::Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};

use crate::{MacAddress, NetworkName, TaskId};

/// A network on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkLink {
    /// The VXLAN link. It is `external`: a program sets the VNI and the other end of the tunnel for each packet. All
    /// networks may have the same link.
    pub link: String,
    /// The network's VNI.
    pub vni: u32,
    /// The network's subnet.
    pub subnet: Ipv4Network,
    /// The parts of the subnet that nodes, tasks and services use. Other hosts may have the rest.
    pub ranges: BTreeSet<Ipv4Network>,
    /// This node's address on the network.
    pub gateway: Ipv4Addr,
    /// The largest packet that the link carries, in bytes.
    pub mtu: u32,
}

/// A task's link to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskLink {
    /// The task.
    pub task: TaskId,
    /// The network.
    pub network: NetworkName,
    /// The node's end of the veth pair.
    pub link: String,
    /// The index of the network's bridge, of which the link is a port.
    pub bridge: u32,
    /// The Ethernet address of the task's end.
    pub mac: MacAddress,
    /// The Ethernet address of the node's gateway on the network.
    pub gateway_mac: MacAddress,
}

/// The way in which the kernel treats packets from a link on which clients arrive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent properties of a link")]
pub struct Card {
    /// True if the kernel forwards its IPv4 packets.
    pub forwards_ipv4: bool,
    /// True if the kernel forwards its IPv6 packets.
    pub forwards_ipv6: bool,
    /// The check of IPv4 source addresses.
    pub source_check: SourceCheck,
    /// True if the link leads only to containers of this node.
    pub has_containers: bool,
    /// True if other nodes may lack a safe route to the link's clients, as with a VPN. They must not reply directly.
    pub is_private: bool,
    /// The largest packet that the link carries, in bytes.
    pub mtu: u32,
    /// The kernel's number for the link.
    pub index: u32,
}

impl Card {
    /// Returns true if the kernel forwards packets of either version.
    pub const fn forwards(&self) -> bool {
        self.forwards_ipv4 || self.forwards_ipv6
    }
}

/// The values of `rp_filter` (RFC 3704).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SourceCheck {
    /// Any source is accepted.
    #[default]
    None,
    /// The node needs a route to the source.
    Loose,
    /// That route has to lead through the link on which the packet arrived.
    Strict,
}

/// The gate: a veth pair through which packets reach the fast path after they have passed the node's firewall.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GateLinks {
    /// The end to which the kernel forwards packets.
    pub near_end: String,
    /// The end on which they arrive.
    pub far_end: String,
    /// The largest packet that the links carry, in bytes.
    pub mtu: u32,
    /// The addresses behind the gate: at most one range of each IP version.
    pub ranges: BTreeSet<IpNetwork>,
    /// True if clients may come through IPsec. No route tells them from others, so the gate is then [private](Card::is_private).
    pub has_ipsec_clients: bool,
}
