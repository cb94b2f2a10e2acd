//! Runs the same scenarios on Docker alone and with Portolan, and fails wherever Portolan is worse.
//!
//! No scenario says what is right. Each subject has containers, a way to observe them, and an order on its answers.
//! The expected answers are Docker's. The crate's README explains how to run and extend the test.

mod answers;
mod carrier;
mod changes;
mod container;
mod engines;
mod exceptions;
mod inside;
mod load;
mod matrix;
mod names;
mod netns;
mod networks;
mod ports;
mod report;
mod run;
mod scenario;
mod servers;
mod settings;
mod sockets;
mod walk;
mod workload;
mod world;

pub use engines::{compare_with_compose, compare_with_nomad, compare_with_podman};
pub use run::{compare_with_stored_answers, compare_with_swarm};
pub use walk::{EngineKind, long_walk, short_walk};
