//! `portolan swarm`: installs, upgrades and removes the agents of a Swarm, as a global service.
//!
//! The commands talk only to the engine of one manager. They reach the other nodes through global jobs ([`job`]), which
//! run the hidden command `portolan swarm node` ([`step`]) from the agent's image. So they work while gossip does not.

#[path = "args.rs"]
mod args;
#[path = "choice.rs"]
mod choice;
#[path = "clean.rs"]
mod clean;
#[path = "credentials.rs"]
mod credentials;
#[path = "encryption.rs"]
mod encryption;
#[path = "identities.rs"]
mod identities;
#[path = "image.rs"]
mod image;
#[path = "install.rs"]
mod install;
#[path = "job.rs"]
mod job;
#[path = "json.rs"]
mod json;
#[path = "lines.rs"]
mod lines;
#[path = "manager.rs"]
mod manager;
#[path = "port_test.rs"]
mod port_test;
#[path = "ports.rs"]
mod ports;
#[path = "preflight.rs"]
mod preflight;
#[path = "program.rs"]
mod program;
#[path = "repair.rs"]
mod repair;
#[path = "rollout.rs"]
mod rollout;
#[path = "spec.rs"]
mod spec;
#[path = "ssh.rs"]
mod ssh;
#[path = "step.rs"]
mod step;
#[path = "uninstall.rs"]
mod uninstall;
#[path = "version.rs"]
mod version;

use anyhow::{Result, anyhow};
use tokio::signal::unix::{SignalKind, signal};

use super::{connection::runtime, failure::Failure};
pub(crate) use args::SwarmCommand;
use lines::printable;
use manager::Manager;

/// Runs a command. Blocks until it is done.
pub(crate) fn run(command: SwarmCommand) -> Result<(), Failure> {
    let runtime = runtime()?;
    let done = match command {
        SwarmCommand::Install(args) => {
            let socket = args.target.socket()?;
            runtime.block_on(async {
                let manager = Manager::connect(&socket).await?;
                with_jobs(&manager, install::run(manager.clone(), &args)).await
            })
        }
        SwarmCommand::Uninstall(args) => {
            let socket = args.target.socket()?;
            runtime.block_on(async {
                let manager = Manager::connect(&socket).await?;
                with_jobs(&manager, uninstall::run(manager.clone(), &args)).await
            })
        }
        SwarmCommand::Node(step) => step::run(&runtime, step),
    };
    done.map_err(|error| Failure::failed(printable(&format!("{error:#}"))))
}

/// Runs a command until it ends or the user interrupts it. Removes its jobs, and those of a command that was killed.
async fn with_jobs(manager: &Manager, command: impl Future<Output = Result<()>>) -> Result<()> {
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let interrupted = || Err(anyhow!("interrupted; run the command again to finish it"));
    job::remove_all(manager).await?;
    let done = tokio::select! {
        done = command => done,
        _ = interrupt.recv() => interrupted(),
        _ = terminate.recv() => interrupted(),
    };
    done.and(job::remove_all(manager).await)
}
