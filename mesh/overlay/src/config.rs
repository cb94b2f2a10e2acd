//! The configuration of an overlay.

use std::net::{IpAddr, Ipv4Addr};

/// The UDP port of VXLAN (RFC 7348).
pub const DEFAULT_PORT: u16 = 4789;

/// The configuration of an [`Overlay`](crate::Overlay).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The address from which the node sends VXLAN packets.
    pub underlay: IpAddr,
    /// The address into which a router translates that one (1:1 NAT).
    pub public_address: Option<IpAddr>,
    /// A TCP port that other nodes may reach through the tunnel of encryption, besides VXLAN.
    pub gossip_port: Option<u16>,
    /// The UDP port of VXLAN packets, the same on all nodes.
    pub data_path_port: u16,
    /// An address that the node gets on its loopback link. Containers on any bridge can reach the node there. If `nft`
    /// is installed, packets to this address are dropped unless they come from a bridge.
    pub node_address: Option<Ipv4Addr>,
    /// The port on which the DNS server listens, on the gateways and on `node_address`. The packet filter redirects
    /// queries from port 53 to it, so that services can publish port 53. With `None` there is no redirection.
    pub resolver_port: Option<u16>,
    /// The sockets to which the packet filter leads the packets for virtual addresses.
    pub vip_sockets: Option<VipSockets>,
}

/// A transparent TCP socket and a transparent UDP socket (`IP_TRANSPARENT` in ip(7)), which serve all ports of virtual
/// addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VipSockets {
    /// The port of both sockets at 127.0.0.1.
    pub port: u16,
    /// The mark of the replies.
    pub reply_mark: u32,
}
