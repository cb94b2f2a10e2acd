//! Measures how long it takes to fill the maps, and to change one task among all.

use std::sync::Arc;

use anyhow::Result;
use portolan_model::TaskState;
use portolan_plane::{DataPlane, FakePlane, Planes, frontends};

use crate::{
    Times,
    cluster::{Cluster, Inside},
    world::{SERVICES, TASKS, World},
};

const CHANGES: usize = 50;
const DECLARATIONS: u64 = 20;

pub(crate) fn measure() -> Result<()> {
    let cluster = Cluster::new(2)?;
    cluster.threads[0].run(|inside| {
        through(FakePlane::default(), inside);
        let mut opening = Times::default();
        opening.of(|| inside.open());
        opening.row("the next agent takes the maps over");
        inside.configure();
    });
    Ok(())
}

/// Measures the whole way from snapshots to the kernel. The slow plane before the fast one costs
/// nothing.
fn through(slow: impl DataPlane, inside: &mut Inside) {
    let mut world = World::new(SERVICES);
    let snapshot = Arc::new(world.snapshot());
    let mut planes = Planes::new(slow, &snapshot);
    planes.set_fast_path(inside.plane.take().unwrap());
    let mut filling = Times::default();
    let is_filled = filling.of(|| {
        // The kernel may run out of per-CPU memory for a moment. The agent then tries again too.
        let retries = std::iter::repeat_with(|| planes.update(&snapshot)).take(10);
        #[expect(clippy::disallowed_methods, reason = "the planes ask for this delay")]
        let waited = retries.map_while(|delay| delay.map(std::thread::sleep)).count();
        waited < 10
    });
    assert!(is_filled, "{:?}", planes.fast_path_status());
    filling.row("all maps are filled");
    let mut whole = Times::default();
    let mut last = snapshot;
    for change in 0..CHANGES {
        let task = change * 1987 % (SERVICES * TASKS);
        for state in [TaskState::Draining, TaskState::Healthy] {
            let (key, value) = world.record(task, state);
            whole.of(|| {
                world.take(&key, &value);
                let snapshot = Arc::new(world.snapshot());
                assert!(*last != *snapshot);
                assert_eq!(planes.update(&snapshot), None);
                last = snapshot;
            });
        }
    }
    whole.row("one task changes: from its record to the kernel");
    let mut whole = Times::default();
    for version in 2..2 + DECLARATIONS {
        world.declare(0, version);
        assert_eq!(whole.of(|| planes.update(&Arc::new(world.snapshot()))), None);
    }
    whole.row("one service changes, which merges all records anew");
    drop(planes.take_fast_path());
}
