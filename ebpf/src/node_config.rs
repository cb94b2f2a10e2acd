//! The configuration of the plane for a node. The plane looks for no links or addresses by itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
};

use portolan_model::{
    Card, GateLinks, MacAddress, NetworkLink, NetworkName, NodeId, Protocol, TaskLink,
};

use crate::{EbpfError, netdev};

/// The node's links, addresses and networks, and the cluster's other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeConfig {
    /// The networks that this node is on, including the ingress network. Their subnets do not overlap. Without
    /// networks, the plane reaches no task.
    pub networks: BTreeMap<NetworkName, NetworkLink>,
    /// This node's underlay address. If it is `None`, the kernel chooses the source address of packets in the tunnel.
    pub underlay: Option<Ipv4Addr>,
    /// The link that has this address. Replies to an IPv6 client leave by it if the client's own link is unknown.
    pub main_link: Option<String>,
    /// That link, and the UDP port of VXLAN. The programs unpack what arrives there from the tunnel.
    /// Without it, the kernel does.
    pub tunnel: Option<(String, u16)>,
    /// The same for the WireGuard link, while the node has one.
    pub wireguard: Option<(String, u16)>,
    /// Whether tasks' replies leave directly to clients outside, instead of passing the node that the client reached.
    pub direct_return: DirectReturn,
    /// The links on which clients' packets arrive.
    pub outside: BTreeSet<String>,
    /// The links among them that lead to other machines, and not only to containers.
    pub uplinks: BTreeSet<String>,
    /// The way in which the kernel treats packets from these links.
    pub cards: BTreeMap<String, Card>,
    /// The gate, if the node has one.
    pub gate: Option<GateLinks>,
    /// The node's own addresses, including those of its overlay.
    pub own: BTreeSet<IpAddr>,
    /// The cluster's floating addresses.
    pub floating: BTreeMap<IpAddr, FloatingAddress>,
    /// The ports whose packets go on to the holder of a floating address although this plane may not serve them.
    pub onward_ports: BTreeSet<(Protocol, u16)>,
    /// The own address on which the DNS server answers, besides the gateways.
    pub resolver: Option<Ipv4Addr>,
    /// The root cgroup, for the programs on sockets ([`crate::cgroup2_root`]). Without it, processes of the node are
    /// left to the relay.
    pub cgroup: Option<PathBuf>,
    /// The other nodes that have the fast path, with their labels ([`portolan_model::Node::label`]). The flows of
    /// backends on any other node are left to the relay.
    pub peers: BTreeMap<NodeId, Ipv4Addr>,
    /// The labels of the peers that do not answer.
    pub away: BTreeSet<Ipv4Addr>,
    /// The addresses of VXLAN packets, where they are not the nodes' labels.
    pub ways: Ways,
    /// The tasks of this node on these networks, by IPv4 address. Their IPv6 addresses follow from these
    /// ([`portolan_model::ipv6_of`]).
    pub tasks: BTreeMap<Ipv4Addr, TaskLink>,
    /// The indexes of links, by name. The plane asks the kernel for those that are missing.
    pub indexes: Arc<BTreeMap<String, u32>>,
}

/// The state of direct server return on a node. The programs know these numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DirectReturn {
    /// All replies pass the client's node.
    #[default]
    Off = 0,
    /// Replies leave directly if possible.
    On = 1,
    /// New connections to this node's tasks do not try it. Other nodes may still reply directly to this node's clients.
    Paused = 2,
}

/// A floating address, as the programs need to know it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FloatingAddress {
    /// The label of a node that holds it. A task's repeated packets go there.
    pub holder: Option<Ipv4Addr>,
    /// True if clients' packets may arrive at this node, also while it does not have the address.
    pub answers: bool,
    /// True if only the ports that name the address answer there.
    pub is_exclusive: bool,
    /// The index of the link that this node shares with another holder, with the Ethernet addresses of that holder and of this
    /// node. Packets that only the kernel could serve go on there.
    pub onward: Option<(u32, [MacAddress; 2])>,
}

/// The translation between the labels by which flows know other nodes, and the addresses of VXLAN packets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ways {
    /// The source and the destination of packets to a node, by its label.
    pub to: BTreeMap<Ipv4Addr, (Ipv4Addr, Ipv4Addr)>,
    /// The label of a node, by the source of its packets.
    pub from: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// True if nodes that are missing in `to` get no packets.
    pub sends_only_encrypted: bool,
    /// True if packets are dropped unless [`crate::Stamps`] have seen them on the WireGuard link.
    pub takes_only_encrypted: bool,
}

impl NodeConfig {
    /// Returns the index of a link.
    pub(crate) fn index(&self, link: &str) -> Result<u32, EbpfError> {
        self.indexes.get(link).map_or_else(|| netdev::index(link), |index| Ok(*index))
    }

    /// Returns the network that an address belongs to.
    pub(crate) fn network_of(&self, ip: Ipv4Addr) -> Option<(&NetworkName, &NetworkLink)> {
        self.networks.iter().find(|(_, network)| network.subnet.contains(ip))
    }
}
