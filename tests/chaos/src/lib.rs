//! Five agents under steady traffic, with several faults at once. Every connection is recorded, and the record is held
//! against the promises in `docs/limits.md`. [`chores`] does the same with a Swarm and its operator's chores.
//!
//! `CHAOS_SEED` repeats a schedule, and `CHAOS_SECONDS` sets its length. With `CHAOS_ENCRYPTED=1`, the cluster turns
//! encryption on under the traffic, which needs a kernel with WireGuard. The Swarm then encrypts Docker's networks too.

#![expect(
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "what is not there fails the test, which prints its report"
)]

mod callers;
mod check;
mod holders;
mod promises;
mod schedule;
mod second_day;
mod starvation;
mod topology;
mod traffic;
mod world;

use std::{
    env,
    hash::{BuildHasher, RandomState},
    thread::park_timeout,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::wait_until;
use rand::{SeedableRng, rngs::SmallRng};

use holders::Holders;
use promises::PROMISES;
use schedule::Event;
use traffic::Traffic;
use world::World;

fn setting(name: &str) -> Result<Option<u64>> {
    let given = env::var(name).ok().filter(|text| !text.is_empty());
    given.map(|text| text.parse().with_context(|| format!("{name} is not a number"))).transpose()
}

/// Runs five agents under random faults, and fails if they break a promise.
pub fn faults() -> Result<()> {
    seeded("test-chaos", run)
}

/// Runs a Swarm through its operator's chores, and fails if it breaks a promise.
pub fn chores() -> Result<()> {
    seeded("test-second-day", second_day::run)
}

/// Runs a test with its seed and its length. `target` is its name in the Makefile.
fn seeded(target: &str, run: fn(u64, Duration) -> Result<()>) -> Result<()> {
    let seed =
        setting("CHAOS_SEED")?.unwrap_or_else(|| RandomState::new().hash_one(()) % 1_000_000);
    let length = Duration::from_secs(setting("CHAOS_SECONDS")?.unwrap_or(180));
    println!("seed {seed}");
    run(seed, length).with_context(|| format!("repeat it with: make {target} CHAOS_SEED={seed}"))
}

fn run(seed: u64, length: Duration) -> Result<()> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut world = World::start()?;
    Holders::add(&world.cluster)?;
    let traffic = Traffic::start(&world.cluster, &world.ways())?;
    let holders = Holders::watch(&world.cluster, traffic.now())?;
    if setting("CHAOS_ENCRYPTED")?.is_some() {
        println!("{}", world.cluster.cli(0, &["encryption", "on"])?);
    }
    let (mut events, mut shown) = (Vec::new(), 0);
    let mut round = 0;
    loop {
        // Saboteurs follow every eighth round, and the last one.
        let is_last = traffic.now() >= length;
        let follows_eighth = round % 8 == 0
            && events.last().is_some_and(|it: &Event| it.fault.sabotaged().is_none());
        let is_sabotage = is_last || follows_eighth;
        let planned = if is_sabotage {
            // The agents need to have seen their ports work, and must not be busy with earlier faults.
            wait_quiet(&world)?;
            schedule::sabotage(&mut random)
        } else {
            round += 1;
            schedule::round(round - 1, &mut random)
        };
        let happened = play(&mut world, &traffic, &planned)?;
        let told: Vec<String> = happened.iter().map(ToString::to_string).collect();
        println!("round {round}: {}", told.join(", "));
        events.extend(happened);
        world.agrees().with_context(|| format!("after round {round}: {}", told.join(", ")))?;
        let broken = check::broken_promises(&PROMISES, &traffic.record(), &events, traffic.now());
        check::show_new(&broken, &mut shown);
        if is_last {
            break;
        }
    }
    wait_quiet(&world)?;
    let (record, end) = traffic.stop()?;
    println!("{}", check::summary(&PROMISES, &record, &events));
    let (changes, mut broken) = holders.check(&events)?;
    println!(
        "floating address: {changes} changes of its holders; {} against a promise",
        broken.len()
    );
    broken.extend(check::broken_promises(&PROMISES, &record, &events, end));
    check::verdict(&broken)
}

/// Waits until all ports pass their test and no node has a problem, which must take less than a minute.
fn wait_quiet(world: &World) -> Result<()> {
    wait_until(check::QUIET, "no node has a problem", || {
        park_timeout(Duration::from_millis(500));
        for node in 0..topology::NODES {
            let mut found = world.cluster.findings(node)?;
            found.retain(|line| !line.starts_with("reload_refused"));
            ensure!(found.is_empty(), "n{}: {found:#?}", node + 1);
        }
        world.cluster.cli(0, &["verify", "--ports"]).map(|_| Some(()))
    })
}

/// Begins and ends the faults of a round on time. Returns them with the times at which that really happened.
fn play(world: &mut World, traffic: &Traffic, planned: &[Event]) -> Result<Vec<Event>> {
    let steps = planned
        .iter()
        .enumerate()
        .flat_map(|(at, event)| [(event.from, false, at), (event.until, true, at)]);
    let mut steps: Vec<_> = steps.collect();
    steps.sort();
    let (start, mut happened) = (Instant::now(), planned.to_vec());
    for (due, ends, at) in steps {
        while let Some(left) = due.checked_sub(start.elapsed()) {
            park_timeout(left);
        }
        let event = &mut happened[at];
        if ends {
            world.end(event.fault, event.node).with_context(|| format!("at the end of {event}"))?;
            event.until = traffic.now();
        } else {
            event.from = traffic.now();
            world
                .begin(event.fault, event.node)
                .with_context(|| format!("at the start of {event}"))?;
            event.begun = traffic.now();
        }
    }
    Ok(happened)
}
