//! The fast path, with real agents and clients.

mod bulk;
mod clients;
mod faults;
mod flood;
mod policies;
mod proof;
mod serving;
mod trace;
mod vpn;
