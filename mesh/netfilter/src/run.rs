//! Runs the programs of the packet filter, within a time limit.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Seek as _, Write as _},
    process::{Command, ExitStatus, Output, Stdio},
    sync::{Mutex, PoisonError, mpsc},
    thread,
    time::{Duration, Instant},
};

use rustix::{
    fs::{MemfdFlags, memfd_create},
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};

/// The time that a program has to change or list rules.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time that it has for [`SUSPICION`] after it hung. The callers have other work, which must not wait each time.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const SUSPICION: Duration = Duration::from_mins(1);
/// The time that a program has if nobody waits for it. Sets with millions of addresses take minutes to print.
const LONG_TIMEOUT: Duration = Duration::from_mins(5);

/// The time at which each program last used up [`TIMEOUT`].
static HUNG: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// The reason why rules cannot be listed or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The program with this name is not in the `PATH`.
    #[error("{0} is not installed")]
    Missing(String),
    /// The program with this name has used up its time, and was killed.
    #[error("{0} is not responding")]
    Hung(String),
    /// The program has exited with another code than 0, or a signal has ended it.
    #[error("{program} failed ({status}){}{detail}", if detail.is_empty() { "" } else { ": " })]
    Failed {
        /// The name of the program.
        program: String,
        /// The exit code or the signal.
        status: ExitStatus,
        /// The first line of the program's message, or the cause of a crash.
        detail: String,
    },
    /// The program cannot be started, its output is malformed, or the kernel refuses a request.
    #[error("{0}")]
    Other(String),
}

/// The time limit of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    /// The caller has other work.
    Usual,
    /// The caller is a thread that only waits for the program.
    Long,
}

/// Runs a program of the `PATH`, and returns its output.
pub(crate) fn run(program: &str, args: &[&str], input: &str) -> Result<String, Error> {
    run_command(program, Command::new(program).args(args), input, Limit::Usual)
}

/// Runs a command, and returns its output. Errors call it `program`.
pub(crate) fn run_command(
    program: &str,
    command: &mut Command,
    input: &str,
    limit: Limit,
) -> Result<String, Error> {
    let hung = || HUNG.lock().unwrap_or_else(PoisonError::into_inner);
    let timeout = match limit {
        Limit::Long => LONG_TIMEOUT,
        _ if hung().get(program).is_some_and(|at| at.elapsed() < SUSPICION) => SHORT_TIMEOUT,
        Limit::Usual => TIMEOUT,
    };
    let program = program.to_owned();
    match output_within(command, input, timeout) {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(Output { status, stderr, .. }) => {
            let said = String::from_utf8_lossy(&stderr);
            let detail = said.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
            Err(Error::Failed { program, status, detail: detail.to_owned() })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Error::Missing(program)),
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            if timeout == TIMEOUT {
                hung().insert(program.clone(), Instant::now());
            }
            Err(Error::Hung(program))
        }
        Err(error) => Err(Error::Other(format!("cannot run {program}: {error}"))),
    }
}

/// Kills the program after `timeout`. Its waits for a CPU do not count, because on a busy node it is slow but not hung. They
/// never stretch the time beyond [`TIMEOUT`], since the callers also renew leases and have to stop in time.
fn output_within(command: &mut Command, input: &str, timeout: Duration) -> io::Result<Output> {
    // A file in memory takes the whole script at once, and a pipe would block on a program that does not read.
    let mut script = File::from(memfd_create("script", MemfdFlags::CLOEXEC)?);
    script.write_all(input.as_bytes())?;
    script.rewind()?;
    let child = command.stdin(script).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // The descriptor cannot come to mean another process, as the number can.
    let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
    let pid = child.id();
    let started = Instant::now();
    let (done, ended) = mpsc::sync_channel(1);
    thread::Builder::new().spawn(move || drop(done.send(child.wait_with_output())))?;

    let mut left = timeout;
    while !left.is_zero() {
        match ended.recv_timeout(left) {
            Ok(output) => return output,
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }
        let allowed = timeout + time_without_cpu(pid).unwrap_or_default();
        left = allowed.min(timeout.max(TIMEOUT)).saturating_sub(started.elapsed());
    }
    // It may have ended just now.
    let _ = process.and_then(|process| pidfd_send_signal(process, Signal::KILL));
    Err(io::ErrorKind::TimedOut.into())
}

/// Returns how long a process has waited in a run queue, or `None` if it has ended or the kernel lacks `CONFIG_SCHED_INFO`.
fn time_without_cpu(pid: u32) -> Option<Duration> {
    let statistics = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    statistics.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

    use super::*;

    #[test]
    fn an_error_names_the_exit_code_or_the_signal() {
        let error = |script| run("sh", &["-c", script], "").unwrap_err().to_string();
        assert_eq!(error("echo no >&2; exit 3"), "sh failed (exit status: 3): no");
        assert_eq!(error("kill -KILL $$"), "sh failed (signal: 9 (SIGKILL))");
        let missing = run("portolan-no-such-program", &[], "").unwrap_err();
        assert_eq!(missing.to_string(), "portolan-no-such-program is not installed");
    }

    #[test]
    fn a_program_that_sleeps_or_spins_is_hung_but_not_one_that_waits_for_a_cpu() {
        let timed_out = |script| {
            let mut command = Command::new("bash");
            let output = output_within(command.args(["-c", script]), "", Duration::from_secs(2));
            output.is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
        };
        for hang in ["exec sleep 30", "kill -STOP $$", "while :; do :; done"] {
            assert!(timed_out(hang), "{hang}");
        }

        // The threads and the program inherit the one CPU.
        let mut one = CpuSet::new();
        one.set(sched_getcpu());
        sched_setaffinity(None, &one).unwrap();
        let is_busy = AtomicBool::new(true);
        let is_hung = thread::scope(|scope| {
            for _ in 0..5 {
                scope.spawn(|| {
                    while is_busy.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                });
            }
            let is_hung = timed_out("while ((SECONDS < 4)); do :; done");
            is_busy.store(false, Ordering::Relaxed);
            is_hung
        });
        assert!(!is_hung);
    }
}
