//! Tests of the relay with real sockets.
#![cfg(test)]

mod balancing;
mod contract;
mod delivery;
mod failures;
mod handover;
mod ipv6;
mod support;
mod tcp;
mod traffic;
mod udp;
