//! The way from a command to the agent.

use portolan_config::{ConfigKey, DEFAULT_SOCKET};

use crate::{client::Client, failure::Failure};

/// Returns a client for the socket from the flag, the environment or the default.
pub fn client(socket: Option<String>) -> Client {
    let variable = || std::env::var(ConfigKey::Socket.variable()).ok();
    let socket = socket.or_else(variable).filter(|socket| !socket.is_empty());
    Client::new(socket.unwrap_or_else(|| DEFAULT_SOCKET.to_owned()))
}

/// Returns a runtime with one thread, which is enough for one request.
pub fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("cannot start the async runtime: {error}")))
}
