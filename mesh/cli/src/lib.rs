//! The command line: parses the arguments, asks the agent and prints the answer.
//!
//! Exit codes: 0 success, 1 failure or refusal, 2 wrong input, 3 no agent at the socket.

mod addresses;
mod allow;
mod args;
mod bans;
mod check;
mod cordon;
mod diagnosis;
mod encryption;
mod entrances;
mod events;
mod folded;
mod help;
mod hidden_clients;
mod identity;
mod join;
mod keys;
mod leave;
mod list_file;
mod lists;
mod map;
mod problems;
#[cfg(test)]
mod reference;
mod requests;
mod screen;
mod status;
mod support;
mod top;
mod trace;
mod whoami;

use std::{fs, path::Path, process::ExitCode};

use clap::{CommandFactory, FromArgMatches};
use portolan_command::{
    Host,
    failure::Failure,
    output::{complain, print},
};
use portolan_config::swarm_service;

use args::{Cli, Command};

pub use args::AgentArgs;
pub use check::stack_file;

/// Runs the command of the command line. Blocks until it is done. `agent` runs `portolan agent`, with the value of `--socket`.
pub fn main(agent: fn(Option<String>, AgentArgs) -> Result<(), Failure>, host: &Host) -> ExitCode {
    swarm_service::detect_deployment().make_current();
    let Cli { socket, command } =
        Cli::from_arg_matches(&help::command().get_matches()).unwrap_or_else(|error| error.exit());
    let done = match command {
        Command::Agent(args) => agent(socket, args),
        Command::Leave(args) => leave::leave(host, socket, args),
        Command::Swarm(command) => portolan_installer::run(host, command),
        Command::Check(args) => check::check(host, socket, args),
        Command::Keygen(args) => keys::keygen(args.file.as_deref()),
        Command::Completion(args) => completion(args.shell),
        Command::Man(args) => manual(&args.dir),
        Command::Boot(args) => match (host.load_restrictions)(&args.state_dir) {
            Ok(summary) => print(&format!("{summary}\n")),
            Err(errors) => Err(Failure::failed(errors.join("; "))),
        },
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
