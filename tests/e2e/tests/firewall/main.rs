//! Portolan beside a node's packet filter. It obeys every firewall, keeps every client's address, takes only its own
//! packets, and passes what a router passes.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

mod configured_node;
mod docker_chains;
mod fast_path;
mod gate;
mod own_packets;
mod proof;
mod rules;
mod sizes;
mod world;
