//! The networks of tasks and of nodes: VIPs, DNS, isolation, floating addresses, network cards and NAT.

mod cards;
mod east_west;
mod floating;
mod isolation;
mod nat;
mod node_dns;
mod port_53;
mod used_addresses;
