//! Tests of desired frontends, plans, and planes that fail.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test that cannot set up has failed"
)]

#[path = "plane/allow_lists.rs"]
mod allow_lists;
#[path = "plane/callers.rs"]
mod callers;
#[path = "plane/deployments.rs"]
mod deployments;
#[path = "plane/firewall.rs"]
mod firewall;
#[path = "plane/following.rs"]
mod following;
#[path = "plane/frontends.rs"]
mod frontends;
#[path = "plane/held_calls.rs"]
mod held_calls;
#[path = "plane/planning.rs"]
mod planning;
#[path = "plane/reconciling.rs"]
mod reconciling;
#[path = "plane/two_planes.rs"]
mod two_planes;
#[path = "plane/world.rs"]
mod world;

use portolan_plane::{FakePlane, FaultyPlane, contract};

#[test]
fn the_fake_plane_passes_the_contract() {
    contract::check(&mut FakePlane::default(), [80, 81, 82]);
}

fn failing_every(nth: u64) -> FaultyPlane {
    let mut plane = FaultyPlane::default();
    plane.nth = nth;
    plane
}

#[test]
fn a_plane_that_fails_now_and_then_passes_with_retries() {
    contract::check(&mut failing_every(3), [80, 81, 82]);
}

#[test]
#[should_panic(expected = "a plan can be applied in 8 tries")]
fn a_plane_that_always_fails_breaks_the_contract() {
    contract::check(&mut failing_every(1), [80, 81, 82]);
}
