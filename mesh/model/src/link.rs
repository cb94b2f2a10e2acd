//! The links of the networks on this node. The overlay creates them, and the fast path attaches to them.

use std::{collections::BTreeSet, net::Ipv4Addr};

use ipnetwork::Ipv4Network;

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
