//! The command line: parses the arguments, asks the agent and prints the answer.
//!
//! Exit codes: 0 success, 1 failure or refusal, 2 wrong input, 3 no agent at the socket.

#[path = "addresses.rs"]
mod addresses;
#[path = "args.rs"]
mod args;
#[path = "check.rs"]
mod check;
#[path = "../../command/src/configuration.rs"]
mod configuration;
#[path = "../../command/src/connection.rs"]
mod connection;
#[path = "diagnosis.rs"]
mod diagnosis;
#[path = "encryption.rs"]
mod encryption;
#[path = "../../command/src/failure.rs"]
mod failure;
#[path = "identity.rs"]
mod identity;
#[path = "join.rs"]
mod join;
#[path = "keys.rs"]
mod keys;
#[path = "lists.rs"]
mod lists;
#[path = "../../command/src/machine.rs"]
mod machine;
#[path = "map.rs"]
mod map;
#[path = "node.rs"]
mod node;
#[path = "../../command/src/options.rs"]
mod options;
#[path = "../../command/src/output.rs"]
mod output;
#[path = "../../command/src/ports.rs"]
mod ports;
#[path = "problems.rs"]
mod problems;
#[cfg(test)]
#[path = "reference.rs"]
mod reference;
#[path = "requests.rs"]
mod requests;
#[path = "status.rs"]
mod status;
#[path = "support.rs"]
mod support;
#[path = "../../installer/src/lib.rs"]
mod swarm;
#[path = "../../command/src/table.rs"]
mod table;
#[path = "trace.rs"]
mod trace;

use std::{fs, path::Path, process::ExitCode};

use clap::{CommandFactory, Parser};
use portolan_config::swarm_service;

use crate::whoami;
use args::{Cli, Command};
use failure::Failure;
use output::{complain, print};

/// Runs the command of the command line. Blocks until it is done.
pub fn main() -> ExitCode {
    swarm_service::detect_deployment().make_current();
    let Cli { socket, command } = Cli::parse();
    let done = match command {
        Command::Agent(args) => node::agent(socket, args),
        Command::Leave(args) => node::leave(socket, args),
        Command::Swarm(command) => swarm::run(command),
        Command::Check(args) => check::check(socket, args),
        Command::Keygen(args) => keys::keygen(args.file.as_deref()),
        Command::Completion(args) => completion(args.shell),
        Command::Man(args) => manual(&args.dir),
        Command::Trace(args) => trace::trace(socket, &args),
        Command::Whoami(args) => {
            whoami::run(&args).map_err(|error| Failure::failed(format!("whoami: {error:#}")))
        }
        Command::Demo(args) => match portolan_demo::run(&args) {
            Ok(code) => return code,
            Err(error) => Err(Failure::failed(format!("demo: {error:#}"))),
        },
        command => requests::run(socket, command),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            complain(&failure.lines());
            failure.code()
        }
    }
}

fn completion(shell: clap_complete::Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "portolan", &mut script);
    print(&String::from_utf8_lossy(&script))
}

fn manual(dir: &Path) -> Result<(), Failure> {
    let written =
        fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(Cli::command(), dir));
    written.map_err(|error| Failure::failed(format!("{}: {error}", dir.display())))
}
