//! Docker's network driver plugin. Docker starts it as `portolan:latest`, and asks it for networks and endpoints of
//! containers.
//!
//! The plugin is thin. It passes every call that changes something to the node's agent, through the unix socket of the
//! admin API ([`Agent`]). It answers all others itself ([`Call`]). So it needs no privileges and has no state, and
//! nothing is lost when Docker stops it. If the agent is not running, a call waits some seconds before it fails.
//!
//! `mesh/agent/src/admin/plugin_calls.rs` creates the networks and endpoints.

mod agent;
mod call;
mod serve;

pub use agent::{Agent, AgentError};
pub use call::{Call, Scope, UnknownScope};
pub use serve::{Plugin, serve};
