//! Warns of a growing binary long before a release, which is the only time that an optimised one is built.

use std::{fs, process::Command};

/// `deploy/packages` refuses an optimised binary of more than 45 MB, which is about a third of the debug build.
const MAX_DEBUG_BYTES: u64 = 120_000_000;

#[test]
fn the_binary_has_room_below_the_limit_of_the_packages() {
    let dir = tempfile::tempdir().unwrap();
    let stripped = dir.path().join("portolan");
    let mut strip = Command::new("strip");
    strip.arg("-o").arg(&stripped).arg(env!("CARGO_BIN_EXE_portolan"));
    assert!(strip.status().unwrap().success());

    let size = fs::metadata(stripped).unwrap().len();
    assert!(
        size <= MAX_DEBUG_BYTES,
        "the stripped debug build has {size} bytes; see \"Size\" in CONTRIBUTING.md"
    );
}
