//! The code that the command line and the Swarm's installer share: the client of the admin API, the configuration, output,
//! tables and exit codes.
//!
//! Commands do not link the agent. [`Host`] gives them the few things that they do on a node without one.

pub mod client;
pub mod configuration;
pub mod connection;
pub mod failure;
pub mod machine;
pub mod options;
pub mod output;
pub mod ports;
pub mod table;
pub mod terminal;

use std::{net::IpAddr, path::Path};

use portolan_api::{ClosedPorts, EngineReport, Problem};
use portolan_config::Config;

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The work on a node's kernel and disk that needs no running agent. The program provides it. All functions block.
#[derive(Debug)]
pub struct Host {
    /// Removes all that an agent has left. Returns what could not be removed.
    pub clean: fn(&Config) -> Result<(), Vec<String>>,
    /// Returns a warning if containers depend on the agent's DNS server.
    pub dns_warning: fn(&Config) -> Option<String>,
    /// Returns true if the state directory has the key of the cluster's only signer.
    pub has_last_signer: fn(&Config) -> bool,
    /// Evaluates the node's firewall for the packets of agents at these addresses.
    pub closed_ports: fn(&Config, &[IpAddr]) -> ClosedPorts,
    /// Leaves new flows to Swarm's mesh.
    pub release_ports: fn(&Config) -> Result<(), String>,
    /// Returns true if IPVS is loaded.
    pub has_ipvs: fn() -> bool,
    /// Returns what an agent could not do here, if the node is a user namespace.
    pub user_namespace_warning: fn(&Config) -> Option<Problem>,
    /// Loads the fast path's programs and removes them again. Returns why an agent would have no fast path.
    pub probe_fast_path: fn(&Config) -> Result<(), String>,
    /// Returns true if the kernel says that it has no WireGuard.
    pub lacks_wireguard: fn() -> bool,
    /// Returns true if an address of this node is certainly on a VPN's interface.
    pub is_on_vpn: fn(IpAddr) -> bool,
    /// Compares what the kernel has with the API of the engine at a socket. Call this outside a runtime.
    pub examine_engine: fn(&Path) -> EngineReport,
    /// Removes the rules from all containers of the engine at a socket.
    pub remove_rules: fn(&Path) -> Result<(), String>,
    /// Loads the restrictions in a state directory into the kernel. Returns a summary, or what could not be loaded.
    pub load_restrictions: fn(&Path) -> Result<String, Vec<String>>,
}
