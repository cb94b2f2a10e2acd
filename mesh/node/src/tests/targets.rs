//! Tests that a Swarm's task keeps its target port while the Swarm replaces it.

use portolan_docker::{DesiredService, DesiredTask};

use super::{
    docker::{hear_from, known, service, task},
    *,
};

fn web(version: u64, target: u16) -> DesiredService {
    let mut web = service("web", version, 8080);
    web.service.ports[0].target = target;
    web
}

fn run(node: &mut Node, web: DesiredService, ids: &[&str]) {
    let tasks: Vec<DesiredTask> = ids.iter().map(|id| task(id, "web")).collect();
    hear_from(node, Some("e1"), known(&[web], &tasks), NOW);
    for task in tasks {
        node.set_attached(&task.id, AttachState::Attached);
    }
    node.refresh(NOW);
}

fn targets(node: &Node) -> Vec<u16> {
    let view = node.snapshot().find_service("web").unwrap();
    let tasks = node.snapshot().tasks_of(&view.service.id);
    tasks.map(|it| view.service.port_in(it.task.labels.as_ref(), &view.ports[0]).target).collect()
}

#[test]
fn each_task_keeps_its_target_through_an_update_a_restart_and_a_rollback() {
    let mut nodes = [node("n1"), node("n2")];
    run(&mut nodes[0], web(1, 80), &["t1"]);
    run(&mut nodes[0], web(2, 81), &["t1", "t2"]);
    exchange(&mut nodes, NOW);
    assert_eq!(nodes.each_ref().map(targets), [[80, 81]; 2]);

    let saved = serde_json::to_value(nodes[0].state()).unwrap();
    nodes[0] = restarted("n1", serde_json::from_value(saved).unwrap());
    exchange(&mut nodes, NOW);
    run(&mut nodes[0], web(3, 80), &["t1", "t2", "t3"]);
    exchange(&mut nodes, NOW);
    assert_eq!(nodes.each_ref().map(targets), [[80, 81, 80]; 2]);
}

#[test]
fn a_task_that_came_before_its_declaration_gets_the_new_target() {
    let mut node = node("n1");
    run(&mut node, web(1, 80), &["t1"]);
    run(&mut node, web(2, 81), &["t1"]);
    node.set_closed([("t1".parse().unwrap(), ClosedPorts::join([(80, true, false)]))].into());
    node.refresh(NOW);
    assert_eq!(targets(&node), [81]);
}

#[test]
fn a_later_port_is_translated_only_if_the_task_refuses_it() {
    let mut node = node("n1");
    let translated = |node: &mut Node, web: DesiredService| -> Vec<u16> {
        let task = DesiredTask { mesh_address: Some([10, 0, 0, 5].into()), ..task("t1", "web") };
        hear_from(node, Some("e1"), known(&[web], std::slice::from_ref(&task)), NOW);
        node.set_attached(&task.id, AttachState::Attached);
        node.refresh(NOW);
        let (_, endpoints) = &node.wanted_attachments()[&task.id];
        endpoints[0].delivery.targets.iter().map(|ports| ports.first).collect()
    };
    assert_eq!(translated(&mut node, web(1, 80)), [80]);
    assert_eq!(translated(&mut node, web(2, 81)), [80]);

    node.set_closed([("t1".parse().unwrap(), ClosedPorts::join([(81, false, false)]))].into());
    assert_eq!(translated(&mut node, web(2, 81)), [80, 81]);
}

#[test]
fn a_task_that_was_never_healthy_gets_the_new_target() {
    let mut node = node("n1");
    let ill = [DesiredTask { state: TaskState::Unhealthy, ..task("t1", "web") }];
    for declared in [web(1, 80), web(2, 81)] {
        hear_from(&mut node, Some("e1"), known(&[declared], &ill), NOW);
        node.set_attached(&ill[0].id, AttachState::Attached);
        node.refresh(NOW);
    }
    assert_eq!(targets(&node), [81]);
}

#[test]
fn the_target_of_a_label_changes_in_running_tasks() {
    let mut node = node("n1");
    for (version, target) in [(1, 80), (2, 81)] {
        let mut web = web(version, target);
        web.service.has_label_ports = true;
        run(&mut node, web, &["t1"]);
        assert_eq!(targets(&node), [target]);
    }
}
