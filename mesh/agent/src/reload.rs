//! A reload: the process replaces itself by its program file, which may be a newer version by now. The process id, the
//! arguments and the environment stay, so a service manager does not notice.
//!
//! First the new program checks the configuration in a process of its own. Then it inherits the open sockets.

mod inheritance;

use std::{
    ffi::{OsStr, OsString},
    io,
    os::unix::process::CommandExt,
    process::{Command, Output, Stdio},
    time::Duration,
};

use nix::sys::signal::{SigSet, Signal};

use inheritance::VARIABLE;
pub(crate) use inheritance::{Inheritance, UnsavedRestrictions};

/// The line by which a program says that it reads this version's [`Inheritance`]. A later format gets another line, and
/// its programs print both.
pub(crate) const INHERITS: &str = "inherits 1";
/// The hidden flag of `portolan agent` for the check.
const CHECK: &str = "--check-reload";
/// The time that the check has.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of the check.
#[derive(Debug)]
pub(crate) struct Checked {
    /// True if the new program takes an [`Inheritance`].
    pub inherits: bool,
    /// The reason why it would not start.
    pub refusal: Option<String>,
}

/// Asks the program file whether it would start. This agent holds the ports in `held`, which is no obstacle.
pub(crate) async fn check(held: [u16; 2]) -> Checked {
    let (program, arguments) = command_line();
    let flag = OsString::from(format!("{CHECK}={},{}", held[0], held[1]));
    let output = run(&program, arguments.iter().chain([&flag])).await;
    let program = program.display();
    let output = match output {
        Ok(output) => output,
        Err(error) => {
            return Checked {
                inherits: false,
                refusal: Some(format!("cannot run {program}: {error}")),
            };
        }
    };
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let refusal = if output.status.success() && out.contains(INHERITS) {
        None
    } else if err.trim().is_empty() {
        Some(format!("{program} does not look like a Portolan binary ({})", output.status))
    } else {
        Some(format!("{} ({})", err.lines().take(5).collect::<Vec<_>>().join("; "), output.status))
    };
    Checked { inherits: out.lines().any(|line| line == INHERITS), refusal }
}

async fn run(program: &OsStr, arguments: impl Iterator<Item = &OsString>) -> io::Result<Output> {
    let mut command = tokio::process::Command::new(program);
    command
        .args(arguments)
        .env_remove(VARIABLE)
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let late =
        |_| io::Error::other(format!("it did not finish its check within {CHECK_TIMEOUT:?}"));
    tokio::time::timeout(CHECK_TIMEOUT, command.output()).await.map_err(late)?
}

/// Replaces this process. Returns only if that fails, with the reason.
pub(crate) fn start_again(inheritance: Option<Inheritance>) -> String {
    let (program, arguments) = command_line();
    let left = inheritance.and_then(|inheritance| {
        let lost = |error: &io::Error| tracing::error!(%error, "cannot hand over the sockets; relayed connections will be closed");
        inheritance.leave().inspect_err(lost).ok()
    });
    if left.is_some() {
        // The signal would end the next agent before it has a handler. Blocking a valid signal does not fail.
        let _ = SigSet::from(Signal::SIGHUP).thread_block();
    } else {
        // This thread may have inherited the block, and a program that takes no inheritance would keep it.
        unblock();
    }
    let exec = |path: &OsStr| {
        crate::log::flush();
        let mut command = Command::new(path);
        command
            .arg0(&program)
            .args(&arguments)
            .env_remove(VARIABLE)
            .envs(left.map(|fd| (VARIABLE, fd.to_string())))
            .exec()
    };
    let (error, shown) = (exec(&program), program.display());
    tracing::error!(%error, "cannot start {shown}; restarting the current binary instead");
    format!("cannot restart {shown}: {}", exec("/proc/self/exe".as_ref()))
}

/// Lets SIGHUP reach the calling thread again, once it has a handler.
pub(crate) fn unblock() {
    // Unblocking a valid signal does not fail.
    let _ = SigSet::from(Signal::SIGHUP).thread_unblock();
}

fn command_line() -> (OsString, Vec<OsString>) {
    let mut arguments = std::env::args_os();
    (arguments.next().unwrap_or_else(|| "portolan".into()), arguments.collect())
}
