//! The program that counts connections for the map.

use std::path::Path;

use portolan_ebpf::Calls;
use portolan_model::with_causes;

use super::{bpf_fs, cgroup::Cgroup};

/// The name of the part of the agent that reads it.
pub(crate) const PART: &str = "the map";

/// Attaches the program.
///
/// # Errors
/// Returns the reason, worded for the user.
pub(crate) fn open(pins: &Path) -> Result<Calls, String> {
    let mut cgroup = Cgroup::default();
    let root = cgroup.root().ok_or("no cgroup2 is mounted")?;
    bpf_fs::prepare(pins).map_err(|error| format!("{error:#}"))?;
    Calls::open(pins, &root).map_err(|error| {
        tracing::info!(error = with_causes(&error), "connections are not counted for the map");
        "its kernel refuses the program that counts, which needs Linux 5.15; the agent's log has the error".to_owned()
    })
}

/// Removes the program.
///
/// # Errors
/// Returns what could not be removed.
pub(crate) fn clean(pins: &Path) -> Result<(), String> {
    Calls::clean(pins).map_err(|error| with_causes(&error))
}
