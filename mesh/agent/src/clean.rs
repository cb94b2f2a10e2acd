//! Removes what an agent has left on a node.

use std::{
    fs::{File, TryLockError},
    time::{Duration, Instant},
};

use portolan_config::Config;
use portolan_model::with_causes;
use portolan_netfilter::Watch;

use crate::{components, runner::state_dir::StateDir, start::overlay_config};

/// The longest wait for another clean-up on this node.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);

/// Removes everything of Portolan from the kernel and the disk. An error does not stop the removal of
/// the rest.
///
/// # Errors
/// Returns everything that could not be removed. Removes nothing if an agent runs.
pub(crate) fn node(config: &Config) -> Result<(), Vec<String>> {
    let _turn = wait_for_other_clean_ups();
    let _exclusive =
        StateDir::new(&config.state_dir).lock().map_err(|error| vec![with_causes(&error)])?;
    let mut errors = Vec::new();
    match portolan_overlay::Overlay::open(overlay_config(config, None), Watch::default()) {
        Ok(mut overlay) => {
            if let Err(failed) = overlay.clean() {
                errors.extend(failed.iter().map(|e| with_causes(e)));
            }
        }
        Err(error) => errors.push(with_causes(&error)),
    }
    errors.extend(components::clean_without_agent(config));
    if let Err(error) = StateDir::remove(&config.state_dir) {
        errors.push(with_causes(&error));
    }
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// Returns a lock on the network namespace. Another clean-up, such as the job of an interrupted `swarm uninstall`, would
/// otherwise pass for a running agent. That false refusal is the only harm if the lock is not available, and any user can hold it,
/// so the wait is limited.
fn wait_for_other_clean_ups() -> Option<File> {
    let namespace = File::open("/proc/self/ns/net").ok()?;
    let deadline = Instant::now() + TURN_TIMEOUT;
    while matches!(namespace.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < deadline
    {
        #[expect(clippy::disallowed_methods, reason = "a lock cannot be awaited with a deadline")]
        std::thread::sleep(Duration::from_millis(100));
    }
    Some(namespace)
}
