//! Holds and canaries in a sequence of snapshots.

use std::{cell::Cell, sync::Arc};

use portolan_model::{Canary, Protocol, PublishedPort, Record, Service, TaskState};
use portolan_plane::{FakePlane, Hold, HoldSettings, Planes};

use crate::world::{ME, World, network, service, task};

thread_local! {
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
}

struct Node(Planes<FakePlane, FakePlane>);

fn web() -> Service {
    service("web", &[PublishedPort::new(8080, 80, Protocol::Tcp)])
}

impl Node {
    fn new() -> Self {
        let planes = Planes::new(FakePlane::default(), &Arc::new(World::of(&[ME]).snapshot(true)));
        Self(planes.with_holds(HoldSettings { default_ms: 30_000, now_ms: || NOW_MS.get() }))
    }

    /// Lets a second pass, and returns the hold and the weights of the only frontend.
    fn follow(&mut self, services: &[Service], tasks: &[(&str, TaskState)]) -> (Hold, Vec<u16>) {
        NOW_MS.set(NOW_MS.get() + 1000);
        let tasks = tasks.iter().zip(2..).map(|((of, state), at)| {
            Record::Task(task(&format!("t{at}"), of, *state, &[("ingress", [10, 208, 1, at])]))
        });
        let records = services.iter().cloned().map(Record::Service).chain(tasks);
        let world = World::of(&[ME]).with(ME, network("ingress", 4096, "10.208.0.0/16"));
        self.0.update(&Arc::new(records.fold(world, |all, it| all.with(ME, it)).snapshot(true)));
        let spec = self.0.desired_state().values().next().unwrap();
        (spec.policy.hold, spec.backends.iter().map(|it| it.weight).collect())
    }
}

#[test]
fn the_time_counts_from_the_loss_of_the_last_task() {
    let (mut node, web) = (Node::new(), [web()]);
    let mut hold = |tasks| node.follow(&web, tasks).0;
    assert_eq!(hold(&[]), Hold::Off);
    assert_eq!(hold(&[("web", TaskState::Starting)]), Hold::Off);
    assert_eq!(hold(&[("web", TaskState::Healthy)]), Hold::Armed);
    assert_eq!(hold(&[("web", TaskState::Draining)]), Hold::Until(34_000));
    assert_eq!(hold(&[]), Hold::Until(34_000));
    assert_eq!(hold(&[("web", TaskState::Starting)]), Hold::Until(34_000));
    assert_eq!(hold(&[("web", TaskState::Healthy)]), Hold::Armed);
    assert_eq!(hold(&[]), Hold::Until(38_000));
}

#[test]
fn scaling_to_zero_and_the_option_end_a_hold() {
    for off in [Service { is_scaled_to_zero: true, ..web() }, Service { hold_ms: Some(0), ..web() }]
    {
        let mut node = Node::new();
        node.follow(&[web()], &[("web", TaskState::Healthy)]);
        assert!(matches!(node.follow(&[web()], &[]).0, Hold::Until(_)));
        assert_eq!(node.follow(&[off], &[]).0, Hold::Off);
        assert_eq!(node.follow(&[web()], &[]).0, Hold::Off);
    }
}

#[test]
fn a_standby_takes_over_before_any_client_is_held() {
    let canary = Some(Canary { of: "web".into(), share: 0 });
    let both = [web(), Service { canary, ..service("next", &[]) }];
    let mut node = Node::new();
    let (up, down) = (TaskState::Healthy, TaskState::Unhealthy);
    assert_eq!(node.follow(&both, &[("web", up), ("next", up)]), (Hold::Armed, vec![1, 0]));
    assert_eq!(node.follow(&both, &[("web", down), ("next", up)]), (Hold::Armed, vec![0, 1]));
    assert!(matches!(node.follow(&both, &[("web", down), ("next", down)]).0, Hold::Until(_)));
}

#[test]
fn a_canary_keeps_the_hold_of_a_service_that_is_scaled_to_zero() {
    let canary = Some(Canary { of: "web".into(), share: 100 });
    let both =
        [Service { is_scaled_to_zero: true, ..web() }, Service { canary, ..service("next", &[]) }];
    let mut node = Node::new();
    assert_eq!(node.follow(&both, &[("next", TaskState::Healthy)]).0, Hold::Armed);
    assert!(matches!(node.follow(&both, &[]).0, Hold::Until(_)));
}
