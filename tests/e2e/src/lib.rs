//! Clusters of real agents on one machine, for the end-to-end tests. Each agent is the built binary in a network
//! namespace, controlled through its command line.
//!
//! [`Cluster`] creates the machines. [`links`] gives them bridges and further links. [`answers`] counts which task
//! answers at a published port. [`stream`] holds and watches single connections. [`on_both_planes!`] turns a function
//! into a test for each plane. [`Shared`] runs checks with Docker on a common cluster.

#![expect(
    clippy::indexing_slicing,
    reason = "a test that names a node which is not there has to fail"
)]

pub mod allow_lists;
pub mod answers;
pub mod booted;
mod cluster;
pub mod entrances;
pub mod floating;
pub mod flood;
pub mod fresh_machine;
pub mod held_calls;
pub mod https_tutorial;
pub mod installation;
pub mod internet;
mod kernel;
pub mod links;
pub mod manual;
pub mod matrix;
mod nomad;
pub mod one_replica;
mod plane;
mod podman;
pub mod reboot;
pub mod replay;
mod shared;
mod small_disk;
pub mod stopping_tasks;
pub mod stream;
pub mod transcript;
pub mod trial;
pub mod wire;

pub use cluster::{Cluster, HTTP_PORT, Machines, Options, PATIENCE, Task, rows};
pub use kernel::{Bpf, kernel};
pub use nomad::Nomad;
pub use plane::Plane;
pub use podman::Podman;
pub use shared::Shared;
pub use small_disk::SmallDisk;
