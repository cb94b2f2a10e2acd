//! Tests a canary's tasks while a restarted agent has yet to hear of the primary.

use portolan_docker::DesiredTask;
use portolan_model::{Canary, Listeners};

use super::{
    docker::{hear_from, known, on_worker, service, task},
    *,
};

#[test]
fn a_task_keeps_its_sockets() {
    let start = |name, state| {
        let mut node = restarted(name, state);
        node.settings.auto_ipv6 = true;
        node.observed.ipv6 = true;
        node.refresh(NOW);
        node
    };
    let mut nodes = ["n1", "n2"].map(|name| start(name, LocalState::default()));
    let mut stack = stack(&[("web", 8080), ("next", 0)]);
    stack.services[1].ports.clear();
    stack.services[1].canary = Some(Canary { of: "web".to_owned(), share: 50 });
    nodes[0].apply(&stack, false, NOW).unwrap();
    exchange(&mut nodes, NOW);
    add(&mut nodes[1], "t1", "next");

    let id: TaskId = "t1".parse().unwrap();
    let sockets = Listeners { ipv6: vec![(Protocol::Tcp, 80)], ipv4_only: Vec::new() };
    nodes[1].set_listeners(&[(id.clone(), sockets.clone())].into());
    exchange(&mut nodes, NOW);
    let published = |node: &Node| node.snapshot().tasks[&id].task.listeners.clone();
    assert_eq!(published(&nodes[1]).as_ref(), Some(&sockets));

    let without_address = start("n2", nodes[1].state().clone());
    assert_eq!(published(&without_address), None);

    nodes[1].set_has_ipv6(&id, true);
    let mut again = start("n2", nodes[1].state().clone());
    assert!(again.snapshot().find_service("web").is_none());
    assert_eq!(published(&again), Some(sockets));

    again.refresh(NOW + MISSED_MS);
    assert_eq!(published(&again), None, "the primary is gone");
}

#[test]
fn a_task_that_has_not_listened_yet_stays_out_of_rotation() {
    let mut nodes = [node("n1"), node("n2")];
    let mut next = service("next", 1, 0);
    next.service.ports.clear();
    next.service.canary = Some(Canary { of: "web".to_owned(), share: 50 });
    hear_from(&mut nodes[0], Some("e1"), known(&[service("web", 1, 8080), next], &[]), NOW);
    exchange(&mut nodes, NOW);
    let tasks = ["ready", "slow"].map(|id| DesiredTask { checked: false, ..task(id, "next") });
    hear_from(&mut nodes[1], Some("e2"), on_worker(&tasks), NOW);
    for task in &tasks {
        nodes[1].set_attached(&task.id, AttachState::Attached);
    }
    nodes[1].set_health(&tasks[0].id, true);
    exchange(&mut nodes, NOW);
    let states = |node: &Node| tasks.each_ref().map(|task| node.snapshot().tasks[&task.id].state);
    let expected = [TaskState::Healthy, TaskState::Starting];
    assert_eq!(states(&nodes[1]), expected);

    nodes[1] = restarted("n2", nodes[1].state().clone());
    assert!(nodes[1].snapshot().find_service("web").is_none());
    assert_eq!(states(&nodes[1]), expected);
    exchange(&mut nodes, NOW);
    assert_eq!(states(&nodes[1]), expected);
}
