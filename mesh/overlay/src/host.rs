//! The node's network around the overlay: its cards, addresses and routes, and what other programs have put there.

pub(crate) mod bridges;
pub(crate) mod changes;
pub(crate) mod docker_balancers;
pub(crate) mod docker_overlays;
pub(crate) mod docker_sandboxes;
pub(crate) mod ipsec;
pub(crate) mod node_address;
pub(crate) mod node_network;
pub(crate) mod ranges;
pub(crate) mod underlay;
pub(crate) mod user_namespace;
pub(crate) mod vpn;
