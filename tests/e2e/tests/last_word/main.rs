//! The kernel has the last word: Portolan obeys every firewall, keeps every client's address, takes only its own packets, and
//! passes what a router passes.

mod gate;
mod own_packets;
mod proof;
mod rules;
mod sizes;
mod world;
