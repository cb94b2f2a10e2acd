//! The parts that answer: the admin API, HTTP, metrics, and the questions of other agents.

pub(super) mod admin;
mod driver;
pub(super) mod http;
mod metrics;
mod packets;
pub(super) mod questions;
pub(super) mod readiness;
mod records;
mod trace;
mod trial;
pub(super) mod views;
