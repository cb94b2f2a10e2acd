//! Clients outside the cluster and published ports, on both planes.

mod balancing;
mod bans;
mod block_lists;
mod connections;
mod first_steps;
mod idle_udp;
mod ipv6;
mod packet_sizes;
mod scaling;
