//! The parts that answer: the admin API, HTTP, metrics, and the questions of other agents.

#[path = "admin.rs"]
pub(super) mod admin;
#[path = "answers.rs"]
pub(super) mod answers;
#[path = "dns_clients.rs"]
pub(super) mod dns_clients;
#[path = "../../components/encryption/src/trial.rs"]
mod encryption_trial;
#[path = "http.rs"]
pub(super) mod http;
#[path = "../../components/service_map/src/cluster.rs"]
mod map;
#[path = "metrics.rs"]
mod metrics;
#[path = "../../components/probes/src/path_test.rs"]
mod path_test;
#[path = "admin/plugin_protocol.rs"]
mod plugin_protocol;
#[path = "../../components/probes/src/port_test.rs"]
pub(super) mod port_test;
#[path = "../../components/peers/src/lib.rs"]
pub(super) mod questions;
#[path = "readiness.rs"]
pub(super) mod readiness;
#[path = "record_diff.rs"]
mod record_diff;
#[path = "../../components/forwarding/src/trace.rs"]
mod trace;
#[path = "views.rs"]
pub(super) mod views;
