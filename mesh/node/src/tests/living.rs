//! Tests that a service is what the labels of its living containers say.

use portolan_docker::{DesiredService, DesiredState, DesiredTask, Origin};
use portolan_model::Exposure;
use proptest::prelude::*;

use super::{
    docker::{by_labels, hear_from, known, task},
    *,
};

/// Returns a container with the label `portolan.publish`, and its declaration.
fn container(service: &str, started_ms: u64, ports: (u16, u16)) -> (DesiredService, DesiredTask) {
    let mut declared = by_labels(service, started_ms);
    declared.service.ports = vec![PublishedPort::new(ports.0, ports.1, Protocol::Tcp)];
    let labels = Labelled {
        started_ms,
        exposure: Some(Exposure::of(&declared.service)),
        ports: declared.service.ports.clone(),
        ..Labelled::default()
    };
    let task = task(&format!("t{started_ms}"), service);
    let labels = Some(labels);
    (declared, DesiredTask { origin: Origin::Engine, slot: None, number: Some(1), labels, ..task })
}

/// Gives a node these containers of one service, the oldest first.
fn run(node: &mut Node, containers: &[(DesiredService, DesiredTask)]) {
    let newest: Vec<_> =
        containers.last().map(|(service, _)| service.clone()).into_iter().collect();
    let tasks: Vec<_> = containers.iter().map(|(_, task)| task.clone()).collect();
    hear_from(node, None, known(&newest, &tasks), NOW);
}

/// Returns the published port of `web`, and its target in each task.
fn served(node: &Node) -> Option<(u16, Vec<u16>)> {
    let snapshot = node.snapshot();
    let view = snapshot.find_service("web")?;
    let tasks = snapshot.tasks_of(&view.service.id);
    let own = tasks.map(|it| view.service.port_in(it.task.labels.as_ref(), &view.ports[0]));
    Some((view.ports[0].published, own.map(|port| port.target).collect()))
}

fn findings(node: &Node) -> String {
    node.docker_findings().map(|finding| finding.to_string()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_newest_living_container_decides(
        steps in prop::collection::vec((0..3_usize, prop::option::of(8080..8083_u16), 0..3_usize), 1..12),
    ) {
        let mut nodes = [node("n1"), node("n2"), node("n3")];
        let mut running: [Vec<(DesiredService, DesiredTask)>; 3] = Default::default();
        for (step, (at, starts, ends)) in (1_u64..).zip(steps) {
            match starts {
                Some(port) => running[at].push(container("web", NOW + 100 * step, (port, 80))),
                None if ends < running[at].len() => drop(running[at].remove(ends)),
                None => {}
            }
            run(&mut nodes[at], &running[at]);
            exchange(&mut nodes, NOW);
            let all = running.iter().flatten().map(|(it, _)| &it.service);
            let newest = all.max_by_key(|it| it.spec_version).map(|it| it.ports[0].published);
            let before = nodes.each_ref().map(|node| node.state().clone());
            exchange(&mut nodes, NOW);
            for (node, before) in nodes.iter().zip(before) {
                prop_assert_eq!(served(node).map(|(port, _)| port), newest);
                prop_assert_eq!(node.state(), &before, "the nodes have not come to rest");
                let slots: BTreeSet<u32> = node.snapshot().tasks.values().map(|it| it.task.slot).collect();
                prop_assert_eq!(slots.len(), node.snapshot().tasks.len());
            }
        }
    }
}

#[test]
fn each_container_has_its_own_port() {
    let mut nodes = [node("n1"), node("n2")];
    run(&mut nodes[0], &[container("web", 10, (8080, 80))]);
    run(&mut nodes[1], &[container("web", 20, (8080, 81))]);
    exchange(&mut nodes, NOW);
    assert_eq!(
        (served(&nodes[0]), findings(&nodes[0])),
        (Some((8080, vec![80, 81])), String::new())
    );

    nodes[1].apply(&stack(&[("web", 8080)]), false, NOW).unwrap();
    nodes[1].refresh(NOW);
    assert_eq!(served(&nodes[1]), Some((8080, vec![80, 80])));
}

#[test]
fn contradicting_containers_are_reported() {
    let mut nodes = [node("n1"), node("n2")];
    for (node, (started_ms, port)) in nodes.iter_mut().zip([(10, 8080), (20, 8081)]) {
        let (service, task) = container("web", started_ms, (port, 80));
        run(node, &[(service, DesiredTask { slot: Some(7), ..task })]);
    }
    exchange(&mut nodes, NOW);
    for text in nodes.each_ref().map(findings) {
        assert!(text.contains("web.7 on n1 and web.7 on n2 disagree on the ports"), "{text}");
        assert!(text.contains("web.7 on n2 has the same name as a task on n1"), "{text}");
    }
}

/// Returns the state of an engine with a task of the job `web`.
fn job(namespace: &str, started_ms: u64, port: u16) -> DesiredState {
    let name = if namespace == "default" { "web".to_owned() } else { format!("{namespace}_web") };
    let (service, mut task) = container(&name, started_ms, (port, 80));
    task.labels.as_mut().unwrap().namespace = Some(namespace.to_owned());
    let short = (name != "web").then(|| (name.parse().unwrap(), "web".parse().unwrap()));
    DesiredState { short_names: short.into_iter().collect(), ..known(&[service], &[task]) }
}

#[test]
fn the_default_namespace_or_else_the_older_one_keeps_a_name() {
    let mut nodes = [node("n1"), node("n2"), node("n3")];
    let mut after = |node: usize, state: DesiredState| {
        hear_from(&mut nodes[node], None, state, NOW);
        exchange(&mut nodes, NOW);
        let services = nodes[0].snapshot().services.values();
        let services = services
            .map(|it| format!("{} {} {}", it.service.name, it.ports[0].published, it.tasks.len()));
        services.collect::<Vec<_>>()
    };
    assert_eq!(after(0, job("test", 10, 1)), ["web 1 1"]);
    assert_eq!(after(1, job("staging", 20, 2)), ["staging_web 2 1", "web 1 1"]);
    assert_eq!(after(2, job("default", 30, 3)), ["staging_web 2 1", "test_web 1 1", "web 3 1"]);
    // The callers of a job that restarts must not reach another namespace.
    assert_eq!(after(2, known(&[], &[])), ["staging_web 2 1", "test_web 1 1"]);
}
