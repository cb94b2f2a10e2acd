//! The overlay of one node: links, routes and filters in the node's kernel that connect tasks on different nodes.
//!
//! Each network of the node has a bridge, and the veth pairs of the local tasks are its ports. One VXLAN link carries
//! all networks. Packets are *routed* to it, not bridged. A remote node's slice of the subnet is one route, which
//! contains the other end of the tunnel (underlay address and VNI), and one neighbour, the remote node's gateway. There
//! is no FDB, no flooding and no ARP between nodes.
//!
//! The routes are in the node's main table, because a rule that selects another table would slow down all packets of
//! the node. Packet filters ([`Counters`]) keep the networks apart, protect the node's own addresses, and restrict which
//! addresses a task can reach and send from.
//!
//! With encryption, the other end of the VXLAN tunnel is an address behind a WireGuard link ([`Tunnel`]).
//!
//! The desired state is a pure function of the snapshot. A pass compares it with the kernel and changes only what
//! differs. After a restart an [`Overlay`] therefore adopts the existing objects, and no packet is lost.
//!
//! An [`Overlay`] belongs to the network namespace of the thread that opened it, and must be used on that thread:
//! sockets keep their namespace, but `/proc/sys/net` and child processes follow the thread. Its methods block for
//! milliseconds.
//!
//! This crate does not choose VNIs, slices and addresses (`portolan_model::claims` does), does not serve published
//! ports and VIPs (the planes do), and does not talk to other nodes.

mod abort;
mod alias;
mod config;
mod error;
mod floating;
mod gate;
mod host;
mod mtu;
mod names;
mod netlink;
mod netns;
mod networks;
mod overlay;
mod packet_filter;
mod packet_sizes;
mod probe;
mod repair;
mod socket_table;
mod sysctl;
mod tasks;
mod tunnel;

pub use crate::{
    config::{Config, DEFAULT_PORT, VipSockets},
    error::{Failure, OverlayError, Subject},
    floating::{AddressLink, Echo, Heard, Leases, Misfit, Neighbours, Station},
    host::{
        bridges::ForeignBridge,
        changes::{Changes, Looks},
        docker_balancers::{Balancer, BalancerTable, BalancerWatch, lacks_nft_balancers},
        docker_overlays::{DockerLinks, OverlayLinks},
        docker_sandboxes::{
            DOCKER_SANDBOXES, docker_peers, ingress_balancer, is_docker_balancer, network_balancer,
            on_docker_overlays,
        },
        node_address::outside_addresses,
        node_network::NodeNetwork,
        user_namespace::in_user_namespace,
        vpn::{has_wireguard, is_on_vpn},
    },
    names::{TUNNEL as TUNNEL_LINK, VXLAN as VXLAN_LINK},
    netlink::{
        LinkTable, NetlinkError,
        conntrack::{Tracker, forget_udp_flows, forget_unanswered_flows, mark_flows},
        sock_diag::{ConnectedUdp, TcpSocket},
    },
    netns::{
        NetnsRef, abort_connections, engine_mounts::visible_netns, is_missing_netns, processes,
    },
    overlay::{Overlay, leftovers::LeftLink},
    packet_filter::Counters,
    probe::{PROBE_PORT, probe_socket, vxlan_datagram},
    tasks::{
        attach::{AttachEndpoint, Attachment, PortRange},
        container::ContainerNetns,
        delivery::DeliveryRequest,
        plug::Plug,
        policy::{PolicyTable, Refused},
        udp_redirects::{RedirectTable, UdpRedirects},
    },
    tunnel::{Diversion, Tunnel, TunnelPeer, napi::tunnel_may_stall},
};
