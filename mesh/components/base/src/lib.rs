//! The foundation of the agent's components: their common [`Inputs`], the [`Context`] of their reports, their
//! [`Tasks`] and metrics, and the access to the kernel that several of them need.
//!
//! This crate knows no component, and decides nothing.

pub mod bpf_fs;
pub mod cache;
pub mod cgroup;
mod inputs;
mod link_changes;
pub mod metrics;
mod process;
mod tasks;

pub use inputs::{Context, Inputs, member_subject, publish, service_problem, task_subject};
pub use link_changes::LinkChanges;
pub use process::{monotonic_ms, now_ms, spawn};
pub use tasks::Tasks;
