//! Opens and removes the pinned objects of the fast path.

use std::path::Path;

use base::bpf_fs;
use portolan_ebpf::{EbpfError, EbpfPlane, OpenOptions, Stamps, pins};
use portolan_model::with_causes;

/// Removes all pins below a directory, and the file system if an agent mounted it for them.
///
/// # Errors
/// Returns what could not be removed.
pub(crate) fn clean(dir: &Path) -> Result<(), String> {
    remove_all(dir)?;
    Stamps::clean(dir).map_err(|e| with_causes(&e))?;
    bpf_fs::release(dir).map_err(|e| format!("{e:#}"))
}

/// Detaches all programs and removes all pins, including those of builds with other layouts.
pub(super) fn remove_all(dir: &Path) -> Result<(), String> {
    pins::remove_all(dir).map_err(|e| with_causes(&e))
}

/// Returns the names of all pins of this build's layout, such as `v1/flows`. Links come first,
/// because they show where programs are attached.
pub(super) fn names(dir: &Path) -> Vec<String> {
    let pins = pins::list(dir);
    pins.iter().filter_map(|pin| Some(pin.strip_prefix(dir).ok()?.display().to_string())).collect()
}

/// Opens the fast path. Returns it with its fault, if it has one. If it cannot be opened, removes
/// what an earlier agent left, because its programs would stay at work with maps that nobody
/// updates.
pub(super) fn open(options: &OpenOptions) -> Result<(EbpfPlane, Option<String>), String> {
    bpf_fs::prepare(&options.pins).map_err(|e| format!("{e:#}"))?;
    let opened = match EbpfPlane::open(options) {
        // Keep the existing flows and ignore the configured size.
        Err(error @ EbpfError::Size { present, .. }) => {
            let kept = OpenOptions { flows: present, ..options.clone() };
            EbpfPlane::open(&kept).map(|plane| (plane, Some(error.to_string())))
        }
        opened => opened.map(|plane| (plane, None)),
    };
    opened.map_err(|error| {
        let reason = with_causes(&error);
        let others = matches!(error, EbpfError::Foreign { .. });
        match (!others).then(|| remove_all(&options.pins)) {
            Some(Err(left)) => format!(
                "{reason}; the pinned programs keep running, because they cannot be removed: {left}"
            ),
            _ => reason,
        }
    })
}
