//! Tests of the fast path in real network namespaces, for cases that the tests of the whole agent do not reach. They need
//! root, clang at build time, iproute2, nftables and nginx.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test that fails may panic"
)]

mod cluster;
mod contract;
mod flows;
mod fragments;
mod policies;
mod reach;
mod strays;
mod traffic;
mod transfer;
