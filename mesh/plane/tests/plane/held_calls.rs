//! Holds at a virtual address, while containers open their ports or await their health checks.

use std::{cell::Cell, sync::Arc};

use portolan_model::{
    Canary, Labelled, OpenPorts, Protocol, Record, Service, ServiceOrigin, StandIn, Task, TaskState,
};
use portolan_plane::{FakePlane, FrontendSpec, Hold, HoldSettings, Planes};

use crate::world::{ME, World, attach, network, place, service, task};

thread_local! {
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
}

struct Node(Planes<FakePlane, FakePlane>);

impl Node {
    fn new(default_ms: u32) -> Self {
        let planes = Planes::new(FakePlane::default(), &Arc::new(World::of(&[ME]).snapshot(true)));
        Self(planes.with_holds(HoldSettings { default_ms, now_ms: || NOW_MS.get() }))
    }

    /// Applies the records at a time in seconds, and returns the TCP frontend of `app`. A starting task awaits its first check.
    fn at(&mut self, second: u64, services: &[Service], tasks: &[Task]) -> &FrontendSpec {
        NOW_MS.set(second * 1000);
        let world = World::of(&[ME])
            .with(ME, network("mesh", 4097, "10.1.0.0/16"))
            .with(ME, attach("mesh", "10.1.1.0/24"));
        let services = services.iter().cloned().map(Record::Service);
        let first_check = Some(portolan_model::FirstCheck { delay_s: 30, is_pending: true });
        let starting = tasks.iter().filter(|task| task.state == TaskState::Starting);
        let containers = starting.map(|task| {
            let container = portolan_model::Container::new(task.id.clone());
            Record::Container(portolan_model::Container { first_check, ..container })
        });
        let records = services.chain(tasks.iter().cloned().map(Record::Task)).chain(containers);
        let world = records.fold(world, |world, record| world.with(ME, record));

        self.0.update(&Arc::new(world.snapshot(true)));
        let mut specs = self.0.desired_state().values();
        specs
            .find(|spec| spec.frontend.protocol == Protocol::Tcp && spec.service_name == "app")
            .unwrap()
    }
}

/// Returns a Swarm's service.
fn app(hold_ms: Option<u32>) -> Service {
    let networks = vec![place("mesh", Some([10, 1, 255, 1]))];
    Service { networks, hold_ms, spec_version: Service::FIRST_OF_SWARM, ..service("app", &[]) }
}

fn settled(number: u8, ports: &[u16]) -> Task {
    let open_ports = Some(OpenPorts { tcp: ports.to_vec(), ..OpenPorts::default() });
    let at = [("mesh", [10, 1, 1, number])];
    Task { open_ports, ..task(&format!("t{number}"), "app", TaskState::Healthy, &at) }
}

fn opening(number: u8, ports: &[u16]) -> Task {
    let open_ports = Some(OpenPorts { tcp: ports.to_vec(), is_opening: true, is_awaited: false });
    Task { open_ports, ..settled(number, ports) }
}

fn active(spec: &FrontendSpec) -> Vec<&str> {
    spec.active_backends().map(|backend| backend.task.as_str()).collect()
}

const fn until(second: u64) -> Hold {
    Hold::Until(second * 1000)
}

#[test]
fn each_port_is_held_until_the_new_task_has_opened_it() {
    let (mut node, app) = (Node::new(30_000), [app(None)]);
    let mut holds = |second, tasks: &[Task]| {
        let policy = &node.at(second, &app, tasks).policy;
        [80, 9090].map(|port| policy.hold_at(port))
    };

    assert_eq!(holds(0, &[settled(2, &[80, 9090])]), [Hold::Armed; 2]);
    assert_eq!(holds(1, &[]), [until(31); 2]);
    assert_eq!(holds(2, &[opening(3, &[])]), [until(31); 2]);
    assert_eq!(holds(3, &[opening(3, &[9090])]), [until(31), Hold::Armed]);
    assert_eq!(holds(20, &[]), [until(50); 2], "a task that served has been lost");
    assert_eq!(holds(50, &[opening(4, &[9090])]), [Hold::OVER, Hold::Armed]);
    assert_eq!(holds(51, &[settled(4, &[80, 9090])]), [Hold::Armed; 2]);
}

#[test]
fn a_server_that_always_crashes_before_its_main_port_holds_nobody_forever() {
    let (mut node, app) = (Node::new(30_000), [app(None)]);
    let mut hold = |second, tasks: &[Task]| node.at(second, &app, tasks).policy.hold_at(80);
    hold(0, &[settled(2, &[80, 9090])]);

    for run in 0..20 {
        hold(run * 5 + 1, &[]);
        hold(run * 5 + 3, &[opening(3, &[9090])]);
    }
    assert_eq!(hold(101, &[]), Hold::OVER);

    hold(102, &[settled(4, &[80, 9090])]);
    assert_eq!(hold(103, &[]), until(133));
}

#[test]
fn the_tasks_with_the_most_ports_take_the_callers() {
    let (mut node, app) = (Node::new(30_000), [app(None)]);
    let stopping = Task { state: TaskState::Draining, ..settled(2, &[80]) };
    for (tasks, expected, open) in [
        (vec![settled(2, &[80]), opening(3, &[80, 81])], vec!["t2"], vec![]),
        (vec![stopping, opening(3, &[])], vec!["t3"], vec![]),
        (vec![opening(3, &[]), opening(4, &[80])], vec!["t4"], vec![80]),
        (vec![opening(3, &[80, 81]), opening(4, &[80, 82])], vec!["t3", "t4"], vec![80]),
    ] {
        let spec = node.at(0, &app, &tasks);
        assert_eq!((active(spec), &spec.policy.open_ports), (expected, &open));
        assert_eq!(spec.backends.len(), 2, "the others keep their connections");
    }
}

#[test]
fn a_standby_takes_the_callers_of_a_task_that_is_opening_its_ports() {
    let canary = Some(Canary { of: "app".into(), share: 0 });
    let networks = vec![place("mesh", Some([10, 1, 255, 2]))];
    let next =
        Service { canary, networks, spec_version: Service::FIRST_OF_SWARM, ..service("next", &[]) };
    let standby = Task { service: Some(next.id.clone()), ..settled(2, &[80]) };

    let mut node = Node::new(30_000);
    let spec = node.at(0, &[app(None), next], &[standby, opening(3, &[])]);
    assert_eq!((active(spec), spec.policy.hold), (vec!["t2"], Hold::Armed));
}

#[test]
fn callers_that_start_first_wait_only_if_a_task_is_expected() {
    let own = Some(20_000);
    let at_zero = Service { is_scaled_to_zero: true, ..app(own) };
    let of_stack_file =
        Service { spec_version: 1, turn: ServiceOrigin::Operator.next_turn(0), ..app(own) };
    for (case, default_ms, service, tasks, expected) in [
        ("its own hold", 0, app(own), vec![], until(20)),
        ("the default", 30_000, app(None), vec![], Hold::Off),
        ("the default, with a task", 30_000, app(None), vec![opening(2, &[])], until(30)),
        ("no hold", 0, app(None), vec![opening(2, &[])], Hold::Off),
        ("scaled to 0", 30_000, at_zero, vec![], Hold::Off),
        ("no engine", 30_000, of_stack_file, vec![], Hold::Off),
    ] {
        assert_eq!(Node::new(default_ms).at(0, &[service], &tasks).policy.hold, expected, "{case}");
    }
}

#[test]
fn a_node_that_joins_the_network_during_a_gap_holds_its_callers_for_the_rest() {
    for (joined, expected) in [(20, until(40)), (41, Hold::Off)] {
        let mut node = Node::new(30_000);
        let apart = World::of(&[ME, "n2"])
            .with("n2", network("mesh", 4097, "10.1.0.0/16"))
            .with("n2", attach("mesh", "10.1.1.0/24"))
            .with("n2", Record::Service(app(None)));
        let without_task = apart.snapshot(true);
        let with_task = apart.with("n2", Record::Task(settled(2, &[80]))).snapshot(true);
        for (second, snapshot) in [(0, with_task), (10, without_task)] {
            NOW_MS.set(second * 1000);
            node.0.update(&Arc::new(snapshot));
            assert!(node.0.desired_state().is_empty());
        }

        assert_eq!(node.at(joined, &[app(None)], &[]).policy.hold, expected);
    }
}

#[test]
fn a_services_own_hold_prefers_waiting_to_a_container_that_starts_or_stops() {
    for state in [TaskState::Starting, TaskState::Draining] {
        let end = if state == TaskState::Starting { 81 } else { 21 };
        for (hold_ms, expected) in [(Some(20_000), until(end)), (None, Hold::Armed)] {
            let labels = Some(Labelled { stand_in: Some(StandIn::All), ..Labelled::default() });
            let open_ports = settled(2, &[80]).open_ports.filter(|_| state == TaskState::Draining);
            let stand_in = Task { state, labels, open_ports, ..settled(2, &[]) };

            let (mut node, app) = (Node::new(30_000), [app(hold_ms)]);
            node.at(0, &app, &[settled(2, &[80])]);
            let spec = node.at(1, &app, &[stand_in]);
            assert_eq!(spec.policy.hold_at(80), expected, "{state:?}");
            assert_eq!(active(spec), ["t2"], "it takes the callers when the hold ends");
        }
    }
}
