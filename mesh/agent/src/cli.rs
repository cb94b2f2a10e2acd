//! The command line: parses the arguments, asks the agent and prints the answer.
//!
//! Exit codes: 0 success, 1 failure or refusal, 2 wrong input, 3 no agent at the socket.

mod addresses;
mod args;
mod check;
mod diagnosis;
mod encryption;
mod failure;
mod identity;
mod join;
mod keys;
mod lists;
mod machine;
mod node;
#[cfg(test)]
mod reference;
mod requests;
mod status;
mod support;
mod swarm;
mod table;
mod trace;

use std::{
    fs,
    io::{self, Write},
    path::Path,
    process::ExitCode,
};

use clap::{CommandFactory, Parser};

use crate::{terminal::printable, whoami};
use args::{Cli, Command};
use failure::Failure;

/// Runs the command of the command line. Blocks until it is done.
pub fn main() -> ExitCode {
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

/// Writes to standard output.
fn print(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(printable(text).as_bytes()).and_then(|()| out.flush()) {
        // The reader has closed the pipe, as in `portolan tasks | head`.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        done => done.map_err(|error| Failure::failed(format!("standard output: {error}"))),
    }
}

/// Writes lines to standard error. Ignores errors, because they could be reported nowhere else.
fn complain(lines: &[String]) {
    let mut err = io::stderr().lock();
    for line in lines {
        let _ = writeln!(err, "{}", printable(line));
    }
}
