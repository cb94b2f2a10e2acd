//! The parts of the `portolan` binary. They are a library so that its tests can use them. No other crate
//! depends on it.

pub mod agent;
pub mod cli;
pub mod client;
mod log;
pub mod reload;
mod terminal;
pub mod whoami;
