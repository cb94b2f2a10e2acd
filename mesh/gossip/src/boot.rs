//! The boot number. It grows with every start of a node, even if the clock went back.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use crate::keyring::persist;

const FILE: &str = "gossip.boot";
/// The time for which a start waits for the disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);

/// Chooses the next boot number and saves it.
pub(crate) fn next(state_dir: &Path) -> u64 {
    // A missing or damaged file does no harm: if peers know a higher number, they report it.
    let last = fs::read_to_string(path(state_dir)).unwrap_or_default();
    let last: u64 = last.trim().parse().unwrap_or(0);
    let clock =
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let boot = clock.max(last.saturating_add(1));
    keep_aside(state_dir, boot, DISK_TIMEOUT);
    boot
}

/// Saves a boot number on another thread, and waits for it at most for `wait`.
pub(crate) fn keep_aside(state_dir: &Path, boot: u64, wait: Duration) {
    let (state_dir, (done, saved)) = (state_dir.to_owned(), mpsc::sync_channel(1));
    let save = move || {
        keep(&state_dir, boot);
        // The caller may not wait any more.
        let _ = done.send(());
    };
    if thread::Builder::new().spawn(save).is_ok() {
        let _late = saved.recv_timeout(wait);
    }
}

/// Saves a boot number. If that fails, the node logs a warning and continues. Should the clock then
/// go back before the next start, peers report the higher number that they know.
fn keep(state_dir: &Path, boot: u64) {
    let (path, text) = (path(state_dir), format!("{boot}\n"));
    if let Err(error) = fs::create_dir_all(state_dir).and_then(|()| persist(&path, &text)) {
        tracing::warn!(path = %path.display(), %error, "cannot save the boot number");
    }
}

fn path(state_dir: &Path) -> PathBuf {
    state_dir.join(FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_start_has_a_higher_number_whatever_the_clock_says() {
        let dir = tempfile::tempdir().unwrap();
        let first = next(dir.path());
        assert!(next(dir.path()) > first);
        let future = first + (1 << 40);
        keep(dir.path(), future);
        assert_eq!(next(dir.path()), future + 1);
    }

    #[test]
    fn a_damaged_file_does_not_keep_a_node_from_starting() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(path(dir.path()), "\u{0}garbage").unwrap();
        assert!(next(dir.path()) > 1_600_000_000_000);
    }
}
