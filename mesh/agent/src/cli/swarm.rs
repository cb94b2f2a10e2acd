//! `portolan swarm`: installs, upgrades and removes the agents of a Swarm, as a global service.
//!
//! The commands talk only to the engine of one manager. They reach the other nodes through global jobs ([`job`]), which
//! run the hidden command `portolan swarm node` ([`step`]) from the agent's image. So they work while gossip does not.

mod args;
mod credentials;
mod encryption;
mod identities;
mod image;
mod install;
mod job;
mod manager;
mod ports;
mod preflight;
mod program;
mod rollout;
mod spec;
mod ssh;
mod step;
mod uninstall;

use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::signal::unix::{SignalKind, signal};

use super::{failure::Failure, print, requests::runtime};
pub(crate) use args::SwarmCommand;
use manager::Manager;

/// The time between two questions about something that is awaited.
const POLL: Duration = Duration::from_millis(250);
/// The most characters of a line. Nodes and registries write parts of the lines.
const LONGEST: usize = 1000;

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

/// Prints a line. Goes on if nobody reads it, because the Swarm must not stay half changed.
fn say(line: &str) {
    drop(print(&format!("{}\n", printable(line))));
}

/// Replaces control characters, and shortens a long text.
fn printable(text: &str) -> String {
    text.chars().take(LONGEST).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Returns the last line of a program's output that says something.
fn last_line(output: &str) -> Option<&str> {
    let line = output.lines().map(str::trim).rfind(|line| !line.is_empty())?;
    Some(line.strip_prefix("portolan: ").unwrap_or(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_nodes_cannot_control_the_terminal() {
        assert_eq!(printable("a\x1b[2J\r\n\u{9b}b"), "a [2J   b");
        assert_eq!(printable(&"ü".repeat(5000)).chars().count(), LONGEST);
        assert_eq!(last_line("first\nportolan: last\n \n"), Some("last"));
    }
}
