//! nftables in the network namespace of the calling thread.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs::File,
    hash::{DefaultHasher, Hasher},
    io::{self, Seek as _, Write as _},
    process::{Command, Stdio},
    sync::{Mutex, PoisonError, mpsc},
    thread,
    time::{Duration, Instant},
};

use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::{
    fs::{MemfdFlags, memfd_create},
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};

use super::legacy_tables;
use crate::netlink::Asker;

/// The name of the program.
pub(crate) const PROGRAM: &str = "nft";

/// The request for the generation of nftables: the subsystem and the message from
/// `linux/netfilter/nfnetlink.h` and `nf_tables.h`.
const GET_GENERATION: u16 = 10 << 8 | 16;

/// The time that a program has to change or list the overlay's rules.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time that it has for [`SUSPICION`] after it hung. The callers have other work, which must not wait each time.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const SUSPICION: Duration = Duration::from_mins(1);

/// The time at which each program last used up [`TIMEOUT`].
static HUNG: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// The shortest time for which a packet filter remembers a UDP flow after its last packet, in seconds.
pub(crate) const FLOW_SECONDS: u32 = 60;

/// Returns the seconds for which a packet filter remembers a UDP flow with this idle timeout. The margin covers the time
/// that a plane needs to notice an idle flow.
pub(crate) fn flow_seconds(idle_ms: u32) -> u32 {
    FLOW_SECONDS.max(idle_ms.div_ceil(1000) + 30)
}

/// Runs a program of the packet filter and returns its output. A script for `nft -f -` is one transaction.
///
/// # Errors
/// The kind is [`io::ErrorKind::NotFound`] if the program is not installed, and [`io::ErrorKind::TimedOut`] if it hangs.
/// Otherwise the error is the first line of the program's own message.
pub fn run(program: &str, args: &[&str], input: &str) -> io::Result<String> {
    let hung = || HUNG.lock().unwrap_or_else(PoisonError::into_inner);
    let is_suspect = hung().get(program).is_some_and(|at| at.elapsed() < SUSPICION);
    let output = run_within(program, args, input, if is_suspect { SHORT_TIMEOUT } else { TIMEOUT });
    if !is_suspect && output.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
        hung().insert(program.to_owned(), Instant::now());
    }
    output
}

/// Does the same as [`run`], and kills the program after `timeout`.
///
/// # Errors
/// See [`run`].
pub fn run_within(
    program: &str,
    args: &[&str],
    input: &str,
    timeout: Duration,
) -> io::Result<String> {
    // A file in memory takes the whole script at once, and a pipe would block on a program that does not read.
    let mut script = File::from(memfd_create("script", MemfdFlags::CLOEXEC)?);
    script.write_all(input.as_bytes())?;
    script.rewind()?;
    let child = Command::new(program)
        .args(args)
        .stdin(script)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| match error.kind() {
            kind @ io::ErrorKind::NotFound => {
                io::Error::new(kind, format!("{program} is not installed"))
            }
            _ => error,
        })?;
    // The descriptor cannot come to mean another process, as the number can.
    let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
    let (done, ended) = mpsc::sync_channel(1);
    thread::Builder::new().spawn(move || drop(done.send(child.wait_with_output())))?;
    let Ok(output) = ended.recv_timeout(timeout) else {
        // It may have ended just now.
        let _ = process.and_then(|process| pidfd_send_signal(process, Signal::KILL));
        return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{program} does not answer")));
    };
    let output = output?;
    if !output.status.success() {
        let words = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(words.lines().next().unwrap_or_default()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns a value that changes with the rules of nftables and of legacy iptables. A thread has to call this always in the
/// same network namespace.
///
/// # Errors
/// The kernel has no nftables, or does not answer.
pub fn fingerprint() -> io::Result<u64> {
    let mut hasher = DefaultHasher::new();
    hasher.write(&generation()?);
    legacy_tables::hash(&mut hasher)?;
    Ok(hasher.finish())
}

thread_local! {
    /// The socket of [`generation`], which is called every second.
    static ASKER: Cell<Option<Asker>> = const { Cell::new(None) };
}

/// Returns a value that differs after each change of nftables in a network namespace. That is the namespace in which the
/// calling thread first called this function.
///
/// # Errors
/// The kernel has no nftables, or the socket fails.
fn generation() -> io::Result<Vec<u8>> {
    let asker = ASKER.take().map_or_else(|| Asker::open(NETLINK_NETFILTER), Ok)?;
    let answer = asker.ask(GET_GENERATION)?;
    ASKER.set(Some(asker));
    // Behind the two headers is the generation's id. The name and the number of the calling thread follow.
    Ok(answer.get(20..28).unwrap_or_default().to_vec())
}
