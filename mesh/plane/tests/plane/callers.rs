//! A `from` holds at a virtual address, wherever it was declared.

use std::sync::Arc;

use portolan_model::{Container, Record, Rules, Service, Snapshot, TaskState};
use portolan_plane::{FakePlane, FrontendSpec, Planes};

use crate::world::{ME, World, attach, network, place, service, task};

const APP: [u8; 4] = [10, 1, 0, 2];
const SPY: [u8; 4] = [10, 1, 0, 3];

fn rules(from: &str, audit: bool) -> Rules {
    Rules { from: Some(vec![from.to_owned()]), to: None, audit }
}

/// Returns two callers and the service `db`, whose tasks `db0` and `db1` may have rules of their own.
fn snapshot(of_service: Option<Rules>, of_containers: [Option<Rules>; 2]) -> Arc<Snapshot> {
    let networks = vec![place("mesh", Some([10, 1, 255, 1]))];
    let db = Service { networks, rules: of_service, ..service("db", &[]) };
    let mut world = World::of(&[ME, "n2"])
        .with(ME, network("mesh", 4097, "10.1.0.0/16"))
        .with(ME, attach("mesh", "10.1.0.0/24"))
        .with("n2", attach("mesh", "10.1.1.0/24"))
        .with("n2", Record::Service(db));
    for (name, ip) in [("app", APP), ("spy", SPY)] {
        let caller = task(name, name, TaskState::Healthy, &[("mesh", ip)]);
        world = world.with(ME, Record::Service(service(name, &[]))).with(ME, Record::Task(caller));
    }
    for (number, rules) in (0..).zip(of_containers) {
        let at = [("mesh", [10, 1, 1, 2 + number])];
        let task = task(&format!("db{number}"), "db", TaskState::Healthy, &at);
        let container = Container { rules, ..Container::new(task.id.clone()) };
        world = world.with("n2", Record::Task(task)).with("n2", Record::Container(container));
    }
    Arc::new(world.snapshot(true))
}

/// Returns whether the relay may take a caller to each task.
fn reached(spec: &FrontendSpec, caller: [u8; 4]) -> [bool; 2] {
    let is_admitted = (spec.policy.callers.as_ref())
        .is_none_or(|all| all.iter().any(|(_, callers)| callers.contains(caller.into())));
    let refusing = spec.refusing_tasks(caller.into(), 80);
    ["db0", "db1"].map(|id| is_admitted && !refusing.contains(&id.parse().unwrap()))
}

#[test]
fn each_task_gets_only_the_callers_that_its_rules_name() {
    let choices =
        [None, Some(rules("app", false)), Some(rules("spy", false)), Some(rules("app", true))];
    let admits = |rules: &Option<Rules>, name: &str| {
        rules.as_ref().is_none_or(|rules| rules.audit || rules.from == Some(vec![name.to_owned()]))
    };
    // One instance gets all snapshots, so that a change of a container alone has to be noticed.
    let mut planes =
        Planes::<_, FakePlane>::new(FakePlane::default(), &snapshot(None, [None, None]));
    for of_service in &choices {
        for first in &choices {
            for second in &choices {
                let own = [first.clone(), second.clone()];
                planes.update(&snapshot(of_service.clone(), own.clone()));
                assert_eq!(planes.desired_state().len(), 2, "TCP and UDP");
                for spec in planes.desired_state().values() {
                    for (name, ip) in [("app", APP), ("spy", SPY)] {
                        let expected =
                            own.each_ref().map(|own| admits(of_service, name) && admits(own, name));
                        assert_eq!(reached(spec, ip), expected, "{name}: {of_service:?}, {own:?}");
                    }
                }
            }
        }
    }
}
