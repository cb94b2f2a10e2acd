//! Tests of whole clusters on a virtual clock. A failing test prints its seed. To repeat that run,
//! use `SEED=17 cargo test -p portolan-gossip --test simulation`.

#![expect(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking, in its helpers too"
)]

use std::{collections::BTreeSet, env, time::Duration};

use portolan_gossip::{
    Blocked,
    sim::{Faults, World},
};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the seeds of a test, or only the one in the variable `SEED`.
fn seeds(range: std::ops::Range<u64>) -> Vec<u64> {
    match env::var("SEED") {
        Ok(seed) => vec![seed.parse().expect("SEED is a number")],
        Err(_) => range.collect(),
    }
}

/// Starts a cluster and waits until all nodes agree.
fn cluster(nodes: usize, seed: u64) -> World {
    let mut world = World::new(nodes, seed);
    world.start_all(SECOND);
    settle(&mut world, 20 * SECOND);
    world
}

#[track_caller]
fn settle(world: &mut World, most: Duration) -> Duration {
    let took = world.until(most, World::is_settled);
    took.unwrap_or_else(|| {
        let mut differences = world.differences();
        let count = differences.len();
        differences.truncate(10);
        panic!("{}: not equal after {most:?}, {count} differences: {differences:#?}", world.rerun())
    })
}

/// Random faults for 20 s. Afterwards all nodes must agree, and no deleted record may come back.
#[test]
fn faults_leave_no_trace() {
    for seed in seeds(0..20) {
        let mut world = cluster(20, seed);
        if let Err(wrong) = world.inject_faults(20 * SECOND) {
            panic!("{}: {wrong}", world.rerun());
        }
        world.stop_faults();
        settle(&mut world, 40 * SECOND);
        if let Err(wrong) = world.check() {
            panic!("{}: {wrong}", world.rerun());
        }
    }
}

/// The members hear of a removal one after the other, while packets get lost and the removed node goes on publishing.
#[test]
fn a_removed_node_does_not_return_through_members_that_still_accept_it() {
    for seed in seeds(0..10) {
        let mut world = cluster(12, seed);
        world.set_faults(Faults { loss: 0.05, ..Faults::default() });
        let mut value = world.publish(0, 1);
        for viewer in 1..12 {
            world.remove(viewer, 0);
            world.run(SECOND / 2);
            for told in 1..=viewer {
                let knows = world.place_of(told, 0).is_some() || world.shows(told, 0, 1, &value);
                assert!(!knows, "{}: n{told}", world.rerun());
            }
            value = world.publish(0, 1);
        }
        world.publish(5, 2);
        world.kill(0);
        settle(&mut world, 20 * SECOND);
    }
}

#[test]
fn one_seed_is_one_run() {
    let run = |seed| {
        let mut world = cluster(10, seed);
        world.inject_faults(10 * SECOND).unwrap();
        (world.digest(), world.events())
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn an_update_is_everywhere_within_a_second_at_a_tenth_lost() {
    let mut slow = 0;
    let mut count = 0;
    for seed in seeds(0..10) {
        let mut world = cluster(50, seed);
        world.set_faults(Faults { loss: 0.1, ..Faults::default() });
        for update in 0..20 {
            let owner = (seed as usize + update * 7) % 50;
            let value = world.publish(owner, 1);
            let took = world.until(10 * SECOND, |world| {
                (0..50).all(|viewer| world.shows(viewer, owner, 1, &value))
            });
            let took = took.unwrap_or_else(|| panic!("{}: update {update} lost", world.rerun()));
            count += 1;
            slow += u32::from(took > SECOND);
        }
    }
    assert!(slow * 100 <= count, "{slow} of {count} updates took more than a second");
}

#[test]
fn a_kill_is_known_everywhere_in_time() {
    for nodes in [3, 5, 50] {
        for seed in seeds(0..10) {
            let mut world = cluster(nodes, seed);
            world.run(3 * SECOND);
            let victim = seed as usize % nodes;
            world.kill(victim);
            let others: Vec<usize> = world.running();
            let took = world.until(10 * SECOND, |world| {
                others.iter().all(|viewer| !world.holds_alive(*viewer, victim))
            });
            let took = took.unwrap_or(Duration::MAX);
            assert!(took <= 5 * SECOND, "{}, {nodes} nodes: {took:?}", world.rerun());
        }
    }
}

#[test]
fn no_false_alarms_in_ten_minutes_with_ten_percent_loss() {
    for seed in seeds(0..1) {
        let mut world = cluster(50, seed);
        world.set_faults(Faults { loss: 0.1, ..Faults::default() });
        let before = world.downs();
        world.run(600 * SECOND);
        assert_eq!(world.downs(), before, "{}", world.rerun());
        for (viewer, member) in (0..50).flat_map(|a| (0..50).map(move |b| (a, b))) {
            let blocked = world.blocked(viewer, member);
            assert_eq!(blocked, Blocked::default(), "{}", world.rerun());
        }
    }
}

#[test]
fn blocked_packets_are_noticed_where_they_are_missed() {
    let nothing = Blocked::default();
    for nodes in [3, 10] {
        for seed in seeds(0..10) {
            let mut world = cluster(nodes, seed);
            // Cut only the way from node 1 to node 0. Streams need both ways, so they fail in both
            // directions.
            world.cut(1, 0, true);
            let streams = Blocked { streams: true, ..nothing };
            let both = Blocked { datagrams: true, ..streams };
            let noticed = world.until(120 * SECOND, |world| {
                (world.blocked(0, 1), world.blocked(1, 0)) == (both, streams)
            });
            assert!(noticed.is_some(), "{}, {nodes} nodes", world.rerun());
            for other in 2..nodes {
                assert_eq!(world.blocked(0, other), nothing, "{}", world.rerun());
            }
            world.heal();
            let over = world.until(120 * SECOND, |world| {
                (world.blocked(0, 1), world.blocked(1, 0)) == (nothing, nothing)
            });
            assert!(over.is_some(), "{}, {nodes} nodes", world.rerun());
        }
    }
}

#[test]
fn a_healed_cut_of_one_node_is_over_in_two_seconds_and_touches_nobody_else() {
    for nodes in [2, 3, 5, 50] {
        for seed in seeds(0..10) {
            let mut world = cluster(nodes, seed);
            world.run(3 * SECOND);
            let cut = seed as usize % nodes;
            world.isolate(&BTreeSet::from([cut]));
            world.run(10 * SECOND);
            world.publish(cut, 3);
            world.publish((cut + 1) % nodes, 3);
            world.run(20 * SECOND);
            let downs = world.downs();
            world.heal();
            let took = settle(&mut world, 10 * SECOND);
            assert!(took <= 2 * SECOND, "{}, {nodes} nodes: {took:?}", world.rerun());
            assert_eq!(world.downs(), downs, "{}: the heal took somebody down", world.rerun());
        }
    }
}

#[test]
fn a_healed_partition_is_over_soon() {
    for seed in seeds(0..5) {
        let mut world = cluster(50, seed);
        world.isolate(&(0..25).collect());
        world.run(10 * SECOND);
        world.publish(1, 3);
        world.publish(49, 3);
        world.run(20 * SECOND);
        world.heal();
        let took = settle(&mut world, 20 * SECOND);
        assert!(took <= 4 * SECOND, "{}: {took:?}", world.rerun());
    }
}

#[test]
fn the_later_of_two_nodes_with_one_name_stops() {
    for seed in seeds(0..5) {
        let mut world = cluster(10, seed);
        world.run(3 * SECOND);
        world.clone_name(2, 7);
        let mut in_place = true;
        let took = world.until(30 * SECOND, |world| {
            let viewers = [0, 1, 3, 9].map(|viewer| world.place_of(viewer, 2));
            in_place &= viewers == [Some(2); 4];
            world.has_refused(7)
        });
        assert!(took.is_some(), "{}: the clone runs on", world.rerun());
        world.run(5 * SECOND);
        assert!(in_place, "{}: the clone took the place", world.rerun());
        assert_eq!(world.place_of(0, 2), Some(2), "{}", world.rerun());
    }
}

#[test]
fn a_suspicion_ends_even_if_its_author_is_gone_and_the_suspect_has_missed_it() {
    // About one seed in a thousand has the right order of events. 605 is one of them.
    for seed in seeds(500..700) {
        let mut world = cluster(4, seed);
        world.run(3 * SECOND);
        world.isolate(&[2].into());
        world.run(Duration::from_millis(500 + 17 * (seed % 100)));
        world.kill(0);
        world.heal();
        world.run(22 * SECOND);

        let alive: Vec<_> = world.stats().iter().map(|it| it.members_alive).collect();
        assert_eq!(alive, [3; 3], "{}", world.rerun());
    }
}

#[test]
fn after_a_split_every_view_shows_all_members_as_alive() {
    // Read every view immediately, as the agent does. A later read would hide a change that published no view.
    let watch = |world: &mut World, time| {
        world.until(time, |world| {
            world.doubts();
            false
        })
    };
    // About one seed in 300 ends a suspicion just as the node rejoins.
    for seed in seeds(0..2000) {
        let mut world = cluster(4, seed);
        world.isolate(&[0].into());
        watch(&mut world, Duration::from_millis(1000 + 37 * (seed % 100)));
        world.heal();
        watch(&mut world, 10 * SECOND);

        assert_eq!(world.doubts(), 0, "{}", world.rerun());
    }
}

#[test]
fn a_node_that_stood_still_suspects_nobody() {
    for seed in seeds(0..10) {
        let mut world = cluster(10, seed);
        world.run(3 * SECOND);
        // Each suspected node refutes, so this counts suspicions. Only node 4, which is stalled,
        // may be suspected.
        let objections = |world: &World| {
            let stats = world.stats();
            let others = stats.iter().enumerate().filter(|(node, _)| *node != 4);
            others.map(|(_, stats)| stats.refutations).sum::<u64>()
        };
        // With this latency, an answer is often on its way when the process stalls.
        world.set_faults(Faults {
            latency: (Duration::from_millis(60), Duration::from_millis(90)),
            ..Faults::default()
        });
        let before = (objections(&world), world.stats()[4].downs);
        for _ in 0..5 {
            world.freeze(4, 2 * SECOND);
            world.run(4 * SECOND + Duration::from_millis(70));
        }
        let after = (objections(&world), world.stats()[4].downs);
        assert_eq!(before, after, "{}", world.rerun());
        world.freeze(4, 10 * SECOND);
        world.run(12 * SECOND);
        assert_eq!(world.stats()[4].downs, after.1, "{}", world.rerun());
        settle(&mut world, 5 * SECOND);
    }
}

#[test]
fn round_trips_and_lost_pings_are_measured() {
    for seed in seeds(0..5) {
        let mut world = cluster(3, seed);
        let pings = |world: &World| {
            let stats = world.stats();
            let all = stats.iter().flat_map(|stats| stats.pings.values());
            all.fold((0, Duration::ZERO, 0), |(answered, sum, lost), pings| {
                (answered + pings.answered, sum + pings.round_trips, lost + pings.lost)
            })
        };
        world.run(20 * SECOND);
        let (answered, sum, lost) = pings(&world);
        assert!(answered > 100 && lost == 0, "{}: {answered}, {lost}", world.rerun());
        assert!(sum / answered as u32 <= Duration::from_millis(3), "{}: {sum:?}", world.rerun());
        // A round trip needs two packets, so about half of the pings are lost.
        let latency = (Duration::from_millis(20), Duration::from_millis(30));
        world.set_faults(Faults { latency, loss: 0.3, ..Faults::default() });
        world.run(100 * SECOND);
        let (later, longer, more) = pings(&world);
        let (answered, sum, lost) = (later - answered, longer.saturating_sub(sum), more - lost);
        let average = sum / answered as u32;
        let expected = Duration::from_millis(40)..=Duration::from_millis(60);
        assert!(expected.contains(&average), "{}: {average:?}", world.rerun());
        let loss = lost as f64 / (answered + lost) as f64;
        assert!((0.4..0.6).contains(&loss), "{}: {loss}", world.rerun());
    }
}

#[test]
fn a_flood_of_records_is_everywhere_soon_and_every_message_is_read() {
    for seed in seeds(0..3) {
        let mut world = cluster(50, seed);
        world.publish_many(40);
        let took = settle(&mut world, 20 * SECOND);
        assert!(took <= 8 * SECOND, "{}: {took:?}", world.rerun());
        world.check().expect("no message is malformed");
    }
}

#[test]
fn an_idle_node_wakes_up_only_to_probe() {
    let mut world = cluster(3, 1);
    world.run(5 * SECOND);
    world.take_wakeups();
    world.run(60 * SECOND);
    // Each node sends 200 probes in a minute.
    let wakeups = world.take_wakeups() / 3;
    assert!((200..220).contains(&wakeups), "{wakeups}");
}

/// The timers of a single node wait. That must not look like a stalled process when another node joins.
#[test]
fn a_single_node_rests_and_is_healthy_when_another_joins() {
    for seed in seeds(0..8) {
        let mut world = World::new(2, seed);
        world.start_with(0, BTreeSet::new());
        world.run(Duration::from_millis(60_000 + 600 * seed));
        assert!(world.take_wakeups() < 25, "{}", world.rerun());
        world.start(1);
        let stalled = world.until(5 * SECOND, |world| world.stats()[0].health > 0);
        assert!(stalled.is_none() && world.is_settled(), "{}", world.rerun());
    }
}

/// Starts a cluster whose first two nodes are signers, and whose others are restricted.
fn restricted(nodes: usize, seed: u64) -> World {
    let mut world = World::new(nodes, seed);
    world.restrict(2);
    world.start_all(SECOND);
    settle(&mut world, 20 * SECOND);
    world
}

/// Lets honest nodes change their records while the last node lies. Returns the first thing that goes wrong.
fn withstands_lies(world: &mut World, thief: usize) -> Result<(), String> {
    let honest: Vec<usize> = world.running().into_iter().filter(|it| *it != thief).collect();
    for (round, &owner) in (0..30).zip(honest.iter().cycle()) {
        let key = round % 4;
        let value = world.publish(owner, key);
        // The thief also keeps its messages from one node.
        world.heal();
        world.cut(thief, owner, round % 5 == 0);
        for _ in 0..20 {
            world.lie(thief);
            world.run(SECOND / 100);
            world.check()?;
        }
        let is_everywhere = |world: &mut World| {
            world.lie(thief);
            honest.iter().all(|viewer| world.shows(*viewer, owner, key, &value))
        };
        world
            .until(10 * SECOND, is_everywhere)
            .ok_or(format!("a change of n{owner} is held up"))?;
    }
    Ok(())
}

#[test]
fn a_restricted_worker_cannot_forge_replay_or_erase_records() {
    for seed in seeds(0..20) {
        let mut world = restricted(8, seed);
        if seed % 2 == 1 {
            (0..2).for_each(|signer| world.kill(signer));
        }
        if let Err(wrong) = withstands_lies(&mut world, 7) {
            panic!("{}: {wrong}", world.rerun());
        }
        world.heal();
        world.kill(7);
        world.running().into_iter().for_each(|viewer| world.remove(viewer, 7));
        settle(&mut world, 20 * SECOND);
    }
    assert!(withstands_lies(&mut cluster(8, 0), 7).is_err(), "the lies work without a restriction");
}

#[test]
fn faults_leave_no_trace_among_restricted_workers() {
    for seed in seeds(0..10) {
        let mut world = restricted(20, seed);
        if let Err(wrong) = world.inject_faults(20 * SECOND) {
            panic!("{}: {wrong}", world.rerun());
        }
        world.stop_faults();
        // Only a signer can tell a node that it has lost its boot number.
        if !world.running().contains(&0) {
            world.start(0);
        }
        settle(&mut world, 40 * SECOND);
    }
}

#[test]
fn a_restriction_slows_neither_a_change_nor_the_return_of_a_worker_without_signers() {
    let time_of_change = |world: &mut World, owner| {
        let (value, viewers) = (world.publish(owner, 1), world.running());
        world
            .until(10 * SECOND, |world| viewers.iter().all(|it| world.shows(*it, owner, 1, &value)))
            .expect("it arrives")
    };
    for nodes in [5, 50] {
        let mut world = restricted(nodes, 1);
        assert!(time_of_change(&mut world, 4) <= time_of_change(&mut cluster(nodes, 1), 4));
        for node in [0, 1, 4] {
            world.kill(node);
        }
        settle(&mut world, 10 * SECOND);
        world.start_with(4, [0, 3].into());
        settle(&mut world, 4 * SECOND);
    }
}
