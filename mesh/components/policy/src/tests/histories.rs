//! Draws deployments, removals and faults, and checks the promises after each.

use std::collections::{BTreeMap, BTreeSet};

use portolan_api::Code;
use portolan_model::Record;
use proptest::{collection::vec, option, prelude::*, sample::select};

use super::world::{CALLERS, World, no_memory};
use crate::{enforcer::CHECK_INTERVAL, findings::STOP_TIMEOUT};

type Name = &'static str;

#[derive(Debug, Clone, Copy)]
enum Event {
    Declare(Name, Option<Name>),
    Remove(Name),
    /// The manager forgets the removals.
    Expire,
    Start(Name),
    Stop(Name),
    MoveCaller(Name),
    Manager(bool),
    Restart {
        keeps_state: bool,
        is_synced: bool,
    },
    Sync,
    Kernel {
        reads: bool,
        writes: bool,
    },
    Wait,
}

fn event() -> impl Strategy<Value = Event> {
    let parts = (
        0..14,
        select(&["db", "queue"]),
        select(&CALLERS),
        option::of(select(&CALLERS)),
        any::<[bool; 2]>(),
    );
    parts.prop_map(|(kind, name, caller, from, [one, other])| match kind {
        0 | 1 => Event::Declare(name, from),
        2 => Event::Remove(name),
        3 => Event::Expire,
        4 | 5 => Event::Start(name),
        6 => Event::Stop(name),
        7 => Event::MoveCaller(caller),
        8 => Event::Manager(one),
        9 => Event::Restart { keeps_state: one, is_synced: other },
        10 => Event::Sync,
        11 => Event::Kernel { reads: one || other, writes: one },
        _ => Event::Wait,
    })
}

fn carry_out(world: &mut World, event: Event) {
    match event {
        Event::Declare(name, from) => world.declare(name, from),
        Event::Remove(name) => world.remove(name),
        Event::Expire => {
            world.records.retain(|_, it| !matches!(it, Record::Service(it) if it.removed));
        }
        Event::Start(name) => world.start(name),
        Event::Stop(name) => drop(world.tasks.remove(name)),
        Event::MoveCaller(name) => world.move_caller(name),
        Event::Manager(is_there) => world.has_manager = is_there,
        Event::Restart { keeps_state, is_synced } => {
            world.is_synced = is_synced;
            world.restart(keeps_state);
        }
        Event::Sync => world.is_synced = true,
        Event::Kernel { reads, writes } => {
            world.kernel.read_fault = (!reads).then(no_memory);
            world.kernel.write_fault = (!writes).then(no_memory);
        }
        Event::Wait => return world.wait(CHECK_INTERVAL + STOP_TIMEOUT),
    }
    world.step();
}

/// Returns the callers that the manager's records allow.
fn published(world: &World) -> impl Iterator<Item = (Name, Vec<Name>)> {
    world.records.iter().filter(|_| world.has_manager).map(|(name, record)| {
        let (Record::Service(service) | Record::Unserved(service)) = record else { unreachable!() };
        let from = service.rules.as_ref().and_then(|it| it.from.as_ref());
        (*name, CALLERS.into_iter().filter(|it| from.is_none_or(|from| from[0] == *it)).collect())
    })
}

fn check(events: Vec<Event>) {
    let mut world = World::new();
    // A service that keeps its rules. A node that knows of none at all does not report unknown services.
    world.declare("vault", Some("api"));
    // The latest declarations that have reached the node.
    let mut told: BTreeMap<Name, Vec<Name>> = published(&world).collect();
    // The callers that each task has let in, or that a declaration has allowed, since it last matched its declaration.
    let mut granted = BTreeMap::<Name, BTreeSet<Name>>::from([("db", ["api"].into())]);
    for event in events {
        carry_out(&mut world, event);
        told.extend(published(&world));
        if let Event::Start(name) = event {
            granted.insert(name, CALLERS.into());
        }
        for name in world.tasks.keys() {
            let (allowed, granted) = (world.allowed(name), granted.get_mut(name).unwrap());
            granted.extend(told.get(name).into_iter().flatten());
            assert!(
                allowed.iter().all(|it| granted.contains(it)),
                "{name} has opened without a declaration"
            );
            if told.get(name) == Some(&allowed) {
                *granted = allowed.iter().copied().collect();
            } else if matches!(event, Event::Wait) {
                let codes = [Code::RulesNotEnforced, Code::RulesUnknown, Code::RulesOutdated];
                assert!(
                    codes.iter().any(|it| world.reports(name, *it)),
                    "{name} allows {allowed:?} in silence"
                );
            }
            for caller in CALLERS {
                let verdict = world.explain(caller, name);
                assert!(
                    verdict.unknown || verdict.allowed == allowed.contains(&caller),
                    "{verdict:?}"
                );
            }
        }
    }
    for event in [
        Event::Manager(true),
        Event::Sync,
        Event::Kernel { reads: true, writes: true },
        Event::Wait,
    ] {
        carry_out(&mut world, event);
    }
    for (name, allowed) in published(&world).filter(|(name, _)| world.tasks.contains_key(name)) {
        assert_eq!(world.allowed(name), allowed, "{name} has not recovered");
        assert!(!world.explain("api", name).unknown);
    }
}

proptest! {
    #[test]
    fn rules_fail_closed_and_the_tools_tell_the_truth(events in vec(event(), 1..40)) {
        check(events);
    }
}
