//! Tests of how long a new container counts as opening its ports.

use portolan_docker::{DesiredState, DesiredTask};
use portolan_model::{OpenPorts, ServiceNetwork, TaskView};

use super::{
    docker::{hear_from, known, service, task},
    *,
};

const HOLD_MS: u32 = 30_000;

/// The containers of the service `app`, each with its start.
fn engine(hold_ms: Option<u32>, containers: &[(&str, u64)]) -> DesiredState {
    let mut app = service("app", 1, 8080);
    app.service.ports.clear();
    app.service.hold_ms = hold_ms;
    app.service.networks =
        vec![ServiceNetwork { name: "mesh".parse().unwrap(), aliases: Vec::new(), vip: None }];

    let container = |&(id, started_ms): &(&str, u64)| DesiredTask {
        started_ms,
        checked: false,
        ..task(id, "app")
    };
    let tasks: Vec<DesiredTask> = containers.iter().map(container).collect();
    DesiredState { labelled_networks: ["mesh".parse().unwrap()].into(), ..known(&[app], &tasks) }
}

fn start(node: &mut Node, id: &str, now_ms: u64) {
    hear_from(node, Some("e1"), engine(Some(HOLD_MS), &[(id, now_ms)]), now_ms);
    node.set_attached(&id.parse().unwrap(), AttachState::Attached);
    node.refresh(now_ms);
}

/// Gives the node a reading of its only container, and returns that task's record.
fn read(node: &mut Node, tcp: Option<&[u16]>, now_ms: u64) -> Option<OpenPorts> {
    let (id, (started_ms, _)) = node.tracked_runs().pop_first().unwrap();
    let reading = PortReading { started_ms, tcp: tcp.map(<[u16]>::to_vec) };
    node.observed.port_readings = [(id.clone(), reading)].into();
    node.refresh(now_ms);
    node.snapshot().tasks[&id].task.open_ports.clone()
}

fn is_opening(node: &mut Node, tcp: &[u16], now_ms: u64) -> bool {
    read(node, Some(tcp), now_ms).unwrap().is_opening
}

/// Returns a node whose first task has had these ports for long.
fn after_predecessor(ports: &[u16]) -> (Node, u64) {
    let mut node = node("n1");
    start(&mut node, "t1", NOW);
    let later = NOW + u64::from(HOLD_MS);
    assert!(!is_opening(&mut node, ports, later));
    (node, later)
}

#[test]
fn a_first_task_gets_five_seconds_for_each_further_port() {
    let mut node = node("n1");
    start(&mut node, "t1", NOW);

    let first = read(&mut node, Some(&[]), NOW + 9000).unwrap();
    assert!(first.is_opening && !first.is_awaited, "it may be no server");
    assert!(is_opening(&mut node, &[9090], NOW + 10_000));
    assert!(is_opening(&mut node, &[80, 9090], NOW + 14_000));
    assert_eq!(node.port_tracker.deadlines().min(), Some(NOW + 19_000));
    assert!(!is_opening(&mut node, &[80, 9090], NOW + 19_000));
}

#[test]
fn a_later_task_is_opening_until_it_has_its_predecessors_ports_in_any_order() {
    let usual = [80, 9090, 50_051];
    for first in 0..usual.len() {
        let (mut node, now_ms) = after_predecessor(&usual);
        start(&mut node, "t2", now_ms);
        assert!(read(&mut node, Some(&[]), now_ms).unwrap().is_awaited);

        let mut open = Vec::new();
        for (step, port) in (1..).zip(usual.iter().cycle().skip(first).take(usual.len())) {
            open.push(*port);
            open.sort_unstable();
            let is_last = open.len() == usual.len();
            assert_eq!(is_opening(&mut node, &open, now_ms + step * 9000), !is_last, "{open:?}");
        }
    }
}

#[test]
fn nothing_waits_for_ports_that_will_not_come() {
    let many: Vec<u16> = (100..200).collect();
    for (case, usual, open, after_ms) in [
        ("no server", &[][..], &[][..], 0),
        ("another random port", &[80, 40_001], &[80, 45_000], 0),
        ("too many for the record", &[80], &many, 0),
        ("a port that the new version lacks", &[80, 81], &[80], HOLD_MS.into()),
        ("never listens", &[80], &[], HOLD_MS.into()),
    ] {
        let (mut node, now_ms) = after_predecessor(usual);
        start(&mut node, "t2", now_ms);
        assert!(!is_opening(&mut node, open, now_ms + after_ms), "{case}");
    }

    let (mut node, now_ms) = after_predecessor(&[80]);
    start(&mut node, "t2", now_ms);
    assert_eq!(read(&mut node, None, now_ms), None, "its sockets cannot be listed");
}

#[test]
fn the_successor_of_a_task_that_never_listened_is_awaited() {
    let (mut node, now_ms) = after_predecessor(&[80]);
    start(&mut node, "t2", now_ms);
    let later = now_ms + u64::from(HOLD_MS);
    assert!(!is_opening(&mut node, &[], later));

    start(&mut node, "t3", later + 1000);
    assert!(is_opening(&mut node, &[], later + 2000));
}

#[test]
fn a_restart_of_the_container_ignores_the_last_runs_sockets() {
    let (mut node, now_ms) = after_predecessor(&[80]);
    assert!(!is_opening(&mut node, &[], now_ms), "it closes its port as it stops");
    read(&mut node, Some(&[80]), now_ms);

    start(&mut node, "t1", now_ms + 1);
    assert!(node.snapshot().tasks.values().all(TaskView::is_awaited));
}

#[test]
fn a_task_on_another_node_is_a_predecessor_too() {
    let (first, now_ms) = after_predecessor(&[80, 9090]);
    let mut nodes = [first, node("n2")];
    exchange(&mut nodes, now_ms);
    hear_from(&mut nodes[0], Some("e1"), engine(Some(HOLD_MS), &[]), now_ms);
    exchange(&mut nodes, now_ms);

    start(&mut nodes[1], "t2", now_ms);
    assert!(is_opening(&mut nodes[1], &[9090], now_ms));
    assert!(is_opening(&mut nodes[1], &[9090], now_ms + 20_000));
}

#[test]
fn only_containers_without_a_check_and_with_a_hold_are_tracked() {
    for (default_ms, own_ms, is_checked, is_tracked) in [
        (0, None, false, false),
        (HOLD_MS, Some(0), false, false),
        (HOLD_MS, None, true, false),
        (HOLD_MS, None, false, true),
        (0, Some(HOLD_MS), false, true),
    ] {
        let mut node = node("n1");
        node.settings.hold_ms = default_ms;
        let mut wanted = engine(own_ms, &[("t1", NOW)]);
        wanted.tasks[0].checked = is_checked;
        hear_from(&mut node, Some("e1"), wanted, NOW);
        assert_eq!(!node.tracked_runs().is_empty(), is_tracked, "{default_ms} {own_ms:?}");
    }
}
