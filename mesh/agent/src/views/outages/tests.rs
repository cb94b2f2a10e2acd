use forwarding::planes::PlanesStats;
use portolan_model::{
    Canary, Catalog, ClosedPorts, Container, NodeState, Protocol, PublishedPort, Record, Task,
};

use super::*;
use crate::views::testing;

fn task(service: &str, state: TaskState) -> Task {
    let ip = if service == "web" { "10.208.1.2" } else { "10.208.1.3" };
    portolan_fixtures::task(service, Some(service), 1, ip, state)
}

fn closed(port: u16, were_open: bool, lacks_udp: bool) -> ClosedPorts {
    ClosedPorts { first: port, last: port, were_open, has_stopped: were_open, lacks_udp }
}

/// Returns a worker without a manager. `web` has three ports, and `next` is its canary.
fn swarm(scaled_to_zero: &[&str], tasks: Vec<Task>) -> Facts {
    let service = |name: &str| Service {
        spec_version: Service::FIRST_OF_SWARM,
        is_scaled_to_zero: scaled_to_zero.contains(&name),
        ..Service::new(name.parse().unwrap())
    };
    let ports = [(80, Protocol::Tcp), (81, Protocol::Tcp), (80, Protocol::Udp)];
    let ports = ports.map(|(port, protocol)| PublishedPort::new(port, port, protocol)).to_vec();
    let canary = Some(Canary { of: "web".to_owned(), share: 100 });
    let records = [
        portolan_fixtures::node("n1", NodeState::Up),
        Record::Service(Service { ports, ..service("web") }),
        Record::Service(Service { canary, ..service("next") }),
    ];
    let facts = testing::facts();
    let mut catalog = Catalog::new(facts.cx.snapshot.me);
    catalog.set_owner(
        facts.cx.snapshot.me,
        true,
        records.into_iter().chain(tasks.into_iter().map(Record::Task)),
    );
    facts.with_catalog(&mut catalog)
}

#[test]
fn all_reports_agree_on_whether_a_port_is_dead() {
    let healthy = || task("web", TaskState::Healthy);
    let with_closed = |closed: &[ClosedPorts]| vec![Task { closed: closed.to_vec(), ..healthy() }];
    let canary = || task("next", TaskState::Healthy);
    let cases: [(&str, &[&str], Vec<Task>, bool); 12] = [
        ("healthy", &[], vec![healthy()], false),
        ("no task", &["next"], vec![], true),
        ("blue at zero", &["web"], vec![], true),
        ("both at zero", &["web", "next"], vec![], false),
        ("green serves", &["web"], vec![canary()], false),
        ("blue drains", &[], vec![task("web", TaskState::Draining), canary()], false),
        ("no weight", &[], vec![Task { weight: 0, ..healthy() }], true),
        ("one port closed", &[], with_closed(&[closed(81, true, false)]), true),
        (
            "green still listens",
            &[],
            [with_closed(&[closed(81, true, false)]), vec![canary()]].concat(),
            false,
        ),
        ("one port unused", &[], with_closed(&[closed(81, false, true)]), false),
        ("only UDP", &[], with_closed(&[80, 81].map(|port| closed(port, false, false))), false),
        ("no socket", &[], with_closed(&[80, 81].map(|port| closed(port, false, true))), true),
    ];
    for (case, scaled_to_zero, tasks, is_dead) in cases {
        let facts = swarm(scaled_to_zero, tasks).with_long_downtime("web");
        let view = facts.cx.snapshot.find_service("web").unwrap();
        assert_eq!(facts.is_down(view), is_dead, "{case}: the metric");
        let problems = facts.service_problems(view);
        assert_eq!(problems.iter().any(Problem::is_error), is_dead, "{case}: {problems:?}");
        let explained =
            facts.node_service(&view.service.id, None, &PlanesStats::default()).problems;
        assert_eq!(explained.len(), problems.len(), "{case}: {explained:?}");
        // The ports of healthy tasks get a real test.
        let is_tested = facts.cx.snapshot.tasks_behind(view).any(TaskView::is_in_rotation);
        assert_eq!(
            facts.untested_ports().iter().any(|port| port.fails),
            is_dead && !is_tested,
            "{case}"
        );
    }
}

#[test]
fn docker_has_some_seconds_to_replace_a_task() {
    let facts = swarm(&[], Vec::new());
    let view = facts.cx.snapshot.find_service("web").unwrap();
    assert!(facts.is_down(view));
    assert_eq!(facts.outage(view), None);
    assert_eq!(
        facts.clone().with_long_downtime("web").outage(view).unwrap().observed,
        "no available tasks for 80/tcp, 81/tcp, 80/udp: its last task was on n1"
    );
}

#[test]
fn a_drain_is_no_outage_of_a_port_that_docker_serves() {
    for has_port in [false, true] {
        let ports = Vec::from_iter(has_port.then(|| PublishedPort::new(80, 80, Protocol::Tcp)));
        let service = Service { ports, turn: 1, ..Service::new("web".parse().unwrap()) };
        let container = Container {
            service: Some(service.id.clone()),
            ..Container::new("t1".parse().unwrap())
        };
        let node = portolan_fixtures::node("n1", NodeState::Draining);
        let me = testing::facts().cx.snapshot.me;
        let mut catalog = Catalog::new(me);
        catalog.set_owner(me, true, [node, Record::Service(service), Record::Container(container)]);
        let facts = testing::facts().with_catalog(&mut catalog);
        assert_eq!(facts.is_down(facts.cx.snapshot.find_service("web").unwrap()), has_port);
    }
}
