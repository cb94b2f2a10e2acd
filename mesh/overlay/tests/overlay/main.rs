//! Tests of the overlay in real network namespaces. They need root, iproute2, nftables, ping and
//! iperf3.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test that fails may panic"
)]

mod attach;
mod clear_text;
mod cluster;
mod delivery;
mod docker;
mod ipv6;
mod isolation;
mod lifecycle;
mod link_table;
mod node_address;
mod node_network;
mod outside;
mod packet_filter;
mod path_mtu;
mod plug;
mod policy;
mod reach;
mod resolver;
mod sockets;
mod transfer;
mod underlay;
mod vips;
