//! Tests that processes of a node reach tasks without the relay, although the node has both planes, as with the agent.
//! They need root, clang at build time, cgroup2, iproute2, nftables, nginx, curl and dig.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test that fails may panic"
)]

#[path = "../fast_path/cluster.rs"]
#[allow(dead_code, reason = "the tests of packets need all of it")]
mod cluster;
mod life;
mod processes;
mod reach;
