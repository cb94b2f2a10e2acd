//! Detects changes of the rules without running a program.

use std::{
    hash::{DefaultHasher, Hasher},
    io,
};

use crate::{legacy_tables, netlink};

/// Returns a value that changes with the rules of nftables and of legacy iptables. A thread has to call this always in the
/// same network namespace.
///
/// # Errors
/// The kernel has no nftables, or does not answer.
pub fn fingerprint() -> io::Result<u64> {
    let mut hasher = DefaultHasher::new();
    hasher.write_u32(netlink::generation()?);
    legacy_tables::hash(&mut hasher)?;
    Ok(hasher.finish())
}
