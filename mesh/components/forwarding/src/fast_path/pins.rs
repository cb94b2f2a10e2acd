//! Opens and removes the pinned objects of the fast path.

use std::{fs, io, path::Path};

use base::bpf_fs;
use portolan_ebpf::{EbpfError, EbpfPlane, OpenOptions, Stamps, pins};
use portolan_model::with_causes;

/// The directory of [`probe`], beside those of the layouts.
const PROBE: &str = "probe";

/// Loads the programs and removes them again. Leaves a running fast path alone.
///
/// # Errors
/// Returns why an agent would have no fast path.
pub(crate) fn probe(dir: &Path) -> Result<(), String> {
    bpf_fs::prepare(dir).map_err(|e| format!("{e:#}"))?;
    remove_probe(dir)?;
    let loaded = EbpfPlane::verify_programs(&dir.join(PROBE)).map_err(|e| with_causes(&e));
    remove_probe(dir)?;
    // This fails if an agent has pins there.
    drop(fs::remove_dir(dir));
    loaded
}

fn remove_probe(dir: &Path) -> Result<(), String> {
    let dir = dir.join(PROBE);
    match fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("cannot remove {}: {error}", dir.display()))
        }
        _ => Ok(()),
    }
}

/// Removes all pins below a directory, and the file system if an agent mounted it for them.
///
/// # Errors
/// Returns what could not be removed.
pub(crate) fn clean(dir: &Path) -> Result<(), String> {
    remove_all(dir)?;
    remove_probe(dir)?;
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
