//! Tests with recorded answers of real engines (Docker 20.10, a Swarm of three nodes without IPVS, unless a module
//! names another version).
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "what a test calls fails the test, as the test itself would"
)]

mod docker_29;
mod hostile;
mod labels;
mod networks;
mod plain;
mod recording;
mod selection;
mod services;
mod tasks;
