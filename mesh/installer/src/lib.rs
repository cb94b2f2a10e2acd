//! `portolan swarm`: installs, upgrades and removes the agents of a Swarm, as a global service.
//!
//! The commands talk only to the engine of one manager. They reach the other nodes through global jobs (`job.rs`), which
//! run the hidden command `portolan swarm node` (`step.rs`) from the agent's image. So they work while gossip does not.

mod advice;
mod args;
mod boot_unit;
mod choice;
mod clean;
mod credentials;
mod drained_nodes;
mod encryption;
mod encryption_choice;
mod identities;
mod image;
mod install;
mod job;
mod json;
mod lines;
mod manager;
mod no_answer;
mod port_names;
mod port_test;
mod ports;
mod preflight;
mod preview;
mod program;
mod repair;
mod restrictions;
mod rollout;
mod selection;
mod spec;
mod ssh;
mod step;
mod uninstall;
mod version;

use anyhow::{Result, anyhow};
use portolan_command::{Host, connection::runtime, failure::Failure};
use tokio::signal::unix::{SignalKind, signal};

use lines::printable;
use manager::Manager;

pub use args::SwarmCommand;

/// Runs a command. Blocks until it is done.
pub fn run(host: &Host, command: SwarmCommand) -> Result<(), Failure> {
    let runtime = runtime()?;
    let done = match command {
        SwarmCommand::Install(args) => {
            let socket = args.target.socket()?;
            runtime.block_on(async {
                let manager = Manager::connect(&socket).await?;
                with_jobs(&manager, args.target.dry_run, install::run(manager.clone(), &args)).await
            })
        }
        SwarmCommand::Uninstall(args) => {
            let socket = args.target.socket()?;
            runtime.block_on(async {
                let manager = Manager::connect(&socket).await?;
                with_jobs(&manager, args.target.dry_run, uninstall::run(manager.clone(), &args))
                    .await
            })
        }
        SwarmCommand::Node(step) => step::run(host, &runtime, step),
    };
    done.map_err(|error| Failure::failed(printable(&format!("{error:#}"))))
}

/// Runs a command until it ends or the user interrupts it. Removes its jobs, and those of a command that was killed.
async fn with_jobs(
    manager: &Manager,
    is_dry_run: bool,
    command: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let interrupted = || Err(anyhow!("interrupted; run the command again to finish it"));
    job::remove_all(manager, is_dry_run).await?;
    let done = tokio::select! {
        done = command => done,
        _ = interrupt.recv() => interrupted(),
        _ = terminate.recv() => interrupted(),
    };
    done.and(job::remove_all(manager, is_dry_run).await)
}
