//! The parts that answer: the admin API, HTTP, metrics, and the questions of other agents.

pub(super) mod admin;
pub(super) mod answers;
pub(super) mod dns_clients;
mod encryption_trial;
pub(super) mod http;
mod map;
mod metrics;
mod path_test;
mod plugin_protocol;
pub(super) mod port_test;
pub(super) mod questions;
pub(super) mod readiness;
mod record_diff;
mod trace;
pub(super) mod views;
