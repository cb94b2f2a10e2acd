//! The parts of the `portolan` binary. They are a library so that its tests can use them. No other crate
//! depends on it.

#[path = "agent.rs"]
pub mod agent;
#[path = "../../cli/src/lib.rs"]
pub mod cli;
#[path = "../../command/src/client.rs"]
pub mod client;
#[path = "log.rs"]
mod log;
#[path = "reload.rs"]
pub mod reload;
#[path = "../../command/src/terminal.rs"]
mod terminal;
#[path = "../../cli/src/whoami.rs"]
pub mod whoami;
