//! The kernel has the last word: Portolan obeys every firewall, keeps every client's address, takes only its own packets, and
//! passes what a router passes.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

mod gate;
mod own_packets;
mod proof;
mod rules;
mod sizes;
mod world;
