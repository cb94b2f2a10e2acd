//! The `portolan` program. It joins the command line to the agent, and the agent composes the components.
//!
//! `agent.rs` starts and ends the agent, and `components.rs` lists its components. The runner writes the catalog. The admin API,
//! HTTP and the views answer what concerns the node as a whole.

mod address;
mod admin;
mod agent;
mod answers;
mod callers;
mod clean;
mod components;
mod cordon;
mod dns_clients;
mod dns_warning;
mod fallback_names;
mod helper_containers;
mod http;
mod launch;
mod log;
mod metrics;
mod readiness;
mod record_diff;
mod recorder;
mod reload;
mod requests;
mod rotation_log;
mod runner;
mod shared;
mod sources;
mod start;
mod supervise;
mod systemd;
mod unheld_calls;
mod views;

use std::{path::Path, process::ExitCode};

use forwarding::installation;
use portolan_api::EngineReport;
use portolan_command::{Host, connection::runtime};

/// Runs the command of the command line. Blocks until it is done.
pub fn main() -> ExitCode {
    let host = Host {
        clean: clean::node,
        dns_warning: |config| runtime().ok()?.block_on(dns_warning::dns_warning(config)),
        has_last_signer: admission::has_last_signer,
        closed_ports: installation::closed_ports,
        release_ports: installation::release_ports,
        has_ipvs: installation::has_ipvs,
        user_namespace_warning: installation::user_namespace_warning,
        probe_fast_path: installation::probe_fast_path,
        lacks_wireguard: || portolan_overlay::has_wireguard().is_ok_and(|has| !has),
        is_on_vpn: |ip| portolan_overlay::is_on_vpn(ip).is_ok_and(|is| is),
        examine_engine,
        remove_rules: policy::clean_engine,
        load_restrictions: |state_dir| boot::load(state_dir, sources::machine::boot()),
    };
    portolan_cli::main(launch::agent, &host)
}

fn examine_engine(socket: &Path) -> EngineReport {
    // The checks block their thread while they enter namespaces.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.map(|runtime| runtime.block_on(assumptions::examine(socket))).unwrap_or_default()
}
