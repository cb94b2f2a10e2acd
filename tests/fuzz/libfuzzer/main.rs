//! Runs the fuzz target that the variable `FUZZ_TARGET` names.
#![no_main]

use std::{env, sync::LazyLock};

use portolan_fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let wanted = env::var("FUZZ_TARGET").unwrap_or_default();
    let found = TARGETS.into_iter().find(|(name, _)| *name == wanted);
    found.expect("FUZZ_TARGET has to name a directory of tests/fuzz/seeds").1
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET(data));
