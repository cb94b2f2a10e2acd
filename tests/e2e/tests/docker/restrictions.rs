//! Every restriction, in every way of declaring it, at every way in. A forbidden client is refused and an allowed one
//! served, unless the manual's table says "reported", and `explain` agrees.
//!
//! The cells are drawn into six shares. A run tries one, or all with `RESTRICTIONS=all`. `RESTRICTIONS=SEED` repeats a
//! draw.

mod calls;
mod cells;
mod clients;
mod scene;

use std::{
    env,
    hash::{BuildHasher, RandomState},
};

use anyhow::{Context, Result, ensure};

use cells::{Cell, SHARES};
use scene::Scene;

#[test]
fn each_restriction_holds_however_it_is_declared_and_whatever_carries_the_client() -> Result<()> {
    let asked = env::var("RESTRICTIONS").or_else(|_| env::var("PROPTEST_RNG_SEED")).ok();
    let (seed, shares) = match asked.as_deref() {
        Some("all") => (0, SHARES),
        Some(seed) => (seed.parse().context("RESTRICTIONS must be `all` or a number")?, 1),
        None => (RandomState::new().hash_one(()) % 1_000_000, 1),
    };

    let mut faults = Vec::new();
    for share in 0..shares {
        let scene = Scene::start(&Cell::share(seed, share))?;
        faults.extend(clients::judge(&scene)?);
        faults.extend(calls::judge(&scene)?);
    }
    ensure!(faults.is_empty(), "with the seed {seed}:\n{}", faults.join("\n"));
    Ok(())
}
