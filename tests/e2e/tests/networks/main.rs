//! The networks of tasks and of nodes: VIPs, DNS, isolation, floating addresses, network cards and NAT.

#![expect(clippy::indexing_slicing, reason = "a test of missing JSON has failed")]

mod cards;
mod east_west;
mod floating;
mod hardening;
mod ingress;
mod isolation;
mod nat;
mod node_dns;
mod other_flows;
mod port_53;
mod rules;
mod used_addresses;
mod user_namespace;
