//! nftables in the network namespace of the calling thread.

use std::{
    cell::Cell,
    hash::{DefaultHasher, Hasher},
    io::{self, Write as _},
    process::{Command, Stdio},
};

use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::{legacy_tables, netlink::Asker};

/// The name of the program.
pub(crate) const PROGRAM: &str = "nft";

/// The request for the generation of nftables: the subsystem and the message from
/// `linux/netfilter/nfnetlink.h` and `nf_tables.h`.
const GET_GENERATION: u16 = 10 << 8 | 16;

/// Runs a program of the packet filter and returns its output. A script for `nft -f -` is one transaction.
///
/// # Errors
/// The kind is [`io::ErrorKind::NotFound`] if the program is not installed. Otherwise the error is the first line of the
/// program's own message.
pub fn run(program: &str, args: &[&str], input: &str) -> io::Result<String> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| match error.kind() {
            kind @ io::ErrorKind::NotFound => {
                io::Error::new(kind, format!("{program} is not installed"))
            }
            _ => error,
        })?;
    // If the program ends early, its own message says more than the broken pipe.
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let words = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(words.lines().next().unwrap_or_default()));
    }
    written?;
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
