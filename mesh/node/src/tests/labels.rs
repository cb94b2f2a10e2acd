//! Tests that stack files and the Swarm take precedence over labels.

use portolan_docker::{DesiredState, DesiredTask, Origin};

use super::{
    docker::{by_labels, hear_from, known, on_worker, service, state, task},
    *,
};
use crate::repeat::KEEP_UNUSED_MS;

/// Returns a container that was started by hand, with a label that names its service.
fn by_hand(id: &str, service: &str) -> DesiredTask {
    DesiredTask { origin: Origin::Engine, ..task(id, service) }
}

fn published(node: &Node, service: &str) -> Option<u16> {
    let view = node.snapshot().find_service(service)?;
    Some(view.ports.first()?.published)
}

#[test]
fn a_stack_file_goes_before_labels_whichever_came_first() {
    let mut nodes = [node("n1"), node("n2")];
    let labelled = |started| known(&[by_labels("web", started)], &[by_hand("t1", "web")]);
    hear_from(&mut nodes[1], None, labelled(NOW), NOW);
    exchange(&mut nodes, NOW);
    assert_eq!(published(&nodes[0], "web"), Some(8080));

    let applied = nodes[0].apply(&stack(&[("web", 9090)]), false, NOW).unwrap();
    assert_eq!(applied.over_labels, ["service web"]);
    exchange(&mut nodes, NOW);
    // A container that starts later changes nothing, and its node reports that.
    hear_from(&mut nodes[1], None, labelled(NOW + 9), NOW);
    exchange(&mut nodes, NOW);
    for node in &nodes {
        assert_eq!(published(node, "web"), Some(9090));
        assert_eq!(node.snapshot().find_service("web").unwrap().tasks.len(), 1);
    }
    let findings: Vec<_> = nodes[1].docker_findings().collect();
    assert!(findings[0].text.contains("of container web.1.t1 apply"), "{findings:?}");
    let again = nodes[0].apply(&stack(&[("web", 9090)]), false, NOW).unwrap();
    assert_eq!((again.over_labels.len(), again.unchanged.len()), (0, 2));

    // The file stays when the containers end. Without the file the labels count.
    hear_from(&mut nodes[1], None, known(&[], &[]), NOW);
    exchange(&mut nodes, NOW);
    assert_eq!(published(&nodes[1], "web"), Some(9090));
    nodes[0].remove("web", NOW).unwrap();
    exchange(&mut nodes, NOW);
    hear_from(&mut nodes[1], None, labelled(NOW), NOW);
    exchange(&mut nodes, NOW);
    assert_eq!(published(&nodes[0], "web"), Some(8080));
}

#[test]
fn a_stack_file_goes_before_labels_that_did_not_know_it() {
    let mut nodes = [node("n1"), node("n2")];
    nodes[0].apply(&stack(&[("web", 9090)]), false, NOW).unwrap();
    nodes[0].refresh(NOW);
    let labelled = known(&[by_labels("web", NOW)], &[by_hand("t1", "web")]);
    hear_from(&mut nodes[1], None, labelled, NOW);
    assert_eq!(published(&nodes[1], "web"), Some(8080));
    exchange(&mut nodes, NOW);
    assert_eq!([0, 1].map(|n| published(&nodes[n], "web")), [Some(9090); 2]);
}

#[test]
fn a_label_makes_no_task_of_the_swarms_services_and_removes_none() {
    let mut nodes = [node("n1"), node("n2")];
    let of_swarm = known(&[service("web", 7, 8080)], &[]);
    hear_from(&mut nodes[0], Some("e1"), of_swarm, NOW);
    exchange(&mut nodes, NOW);
    let intruder = DesiredState {
        services: vec![by_labels("web", NOW)],
        ..on_worker(&[by_hand("t1", "web")])
    };
    hear_from(&mut nodes[1], Some("e2"), intruder, NOW);
    exchange(&mut nodes, NOW);
    assert_eq!(state(&nodes[1], "t1"), None);
    let findings: Vec<_> = nodes[1].docker_findings().collect();
    assert!(findings[0].text.contains("names Swarm service web"), "{findings:?}");
    hear_from(&mut nodes[1], Some("e2"), on_worker(&[]), NOW);
    exchange(&mut nodes, NOW);
    assert_eq!(published(&nodes[0], "web"), Some(8080));
}

/// Returns the state of an engine whose container joins the network `app` by a label.
fn joined(started_ms: u64) -> DesiredState {
    let mut service = by_labels("web", started_ms);
    let app: NetworkName = "app".parse().unwrap();
    service.service.networks =
        vec![ServiceNetwork { name: app.clone(), aliases: Vec::new(), vip: None }];
    let task = task(&format!("t{started_ms}"), "web");
    DesiredState { labelled_networks: BTreeSet::from([app]), ..known(&[service], &[task]) }
}

#[test]
fn a_network_that_only_labels_name_exists_while_it_is_used() {
    let mut nodes = [node("n1"), node("n2")];
    let subnet = |node: &Node| {
        let view = node.snapshot().networks.get(&"app".parse::<NetworkName>().unwrap())?;
        Some(view.network.subnet)
    };
    // Both nodes declare it before they hear of each other.
    hear_from(&mut nodes[0], None, joined(1), NOW);
    hear_from(&mut nodes[1], None, joined(2), NOW + 1);
    exchange(&mut nodes, NOW + 1);
    let first = subnet(&nodes[0]);
    assert!(first.is_some());
    assert_eq!(subnet(&nodes[1]), first);
    let web = nodes[1].snapshot().find_service("web").unwrap();
    assert!(web.problems.is_empty(), "{:?}", web.problems);
    assert!(web.service.networks[0].vip.is_some());
    // The first node's container ends, and the network stays as it is.
    hear_from(&mut nodes[0], None, known(&[], &[]), NOW + 2);
    exchange(&mut nodes, NOW + 2);
    assert_eq!(subnet(&nodes[0]), first);
    hear_from(&mut nodes[1], None, known(&[], &[]), NOW + 3);
    exchange(&mut nodes, NOW + 3);
    exchange(&mut nodes, NOW + 3 + KEEP_UNUSED_MS);
    assert_eq!(subnet(&nodes[0]), None);
}

#[test]
fn a_network_of_a_stack_file_outlives_the_labels() {
    let mut node = node("n1");
    hear_from(&mut node, None, joined(1), NOW);
    node.apply(&stack(&[]), false, NOW + 1).unwrap();
    hear_from(&mut node, None, known(&[], &[]), NOW + 2);
    node.refresh(NOW + 2 + KEEP_UNUSED_MS);
    assert!(node.snapshot().networks.contains_key(&"app".parse::<NetworkName>().unwrap()));
}

#[test]
fn labels_do_not_replace_a_network_whose_node_is_away() {
    let mut nodes = [node("n1"), node("n2")];
    nodes[0].apply(&stack(&[]), false, NOW).unwrap();
    nodes[0].refresh(NOW);
    let app: NetworkName = "app".parse().unwrap();
    let declared = nodes[0].snapshot().networks[&app].network.clone();
    // This node does not know the other one yet.
    hear_from(&mut nodes[1], None, joined(1), NOW + 9);
    exchange(&mut nodes, NOW + 9);
    hear_from(&mut nodes[1], None, known(&[], &[]), NOW + 10);
    exchange(&mut nodes, NOW + 10);
    exchange(&mut nodes, NOW + 10 + KEEP_UNUSED_MS);
    for node in &nodes {
        assert_eq!(node.snapshot().networks[&app].network, declared);
    }
}

#[test]
fn colliding_networks_of_labels_part_again() {
    let mut nodes = [node("n1"), node("n2")];
    let app: NetworkName = "app".parse().unwrap();
    hear_from(&mut nodes[1], None, joined(1), NOW + 1);
    let subnet = nodes[1].snapshot().networks[&app].network.subnet;
    let mut older = stack(&[]);
    older.networks[0].name = "older".parse().unwrap();
    older.networks[0].subnet = Some(subnet);
    nodes[0].apply(&older, false, NOW).unwrap();
    exchange(&mut nodes, NOW + 2);
    let view = &nodes[0].snapshot().networks[&app];
    assert!(view.problems.is_empty(), "{:?}", view.problems);
    assert_ne!(view.network.subnet, subnet);
}

#[test]
fn a_container_whose_image_was_never_read_keeps_what_it_had_and_gains_nothing() {
    let mut node = node("n1");
    hear_from(&mut node, None, known(&[by_labels("web", NOW)], &[by_hand("t1", "web")]), NOW);
    let claims = |id| DesiredTask { weight: Some(65535), ..by_hand(id, "web") };
    let unproven = DesiredState { unproven: vec![claims("t1"), claims("t2")], ..known(&[], &[]) };
    hear_from(&mut node, None, unproven, NOW);
    node.refresh(NOW);
    assert_eq!(published(&node, "web"), Some(8080));
    let tasks = node.state().tasks.values().map(|task| (task.id.as_str(), task.weight));
    assert_eq!(tasks.collect::<Vec<_>>(), [("t1", 1)]);

    hear_from(&mut node, None, known(&[], &[]), NOW);
    node.refresh(NOW);
    assert_eq!(published(&node, "web"), None);
}

/// Returns the state of an engine whose containers all publish port 8080 with a long hold. Each has an id and a service.
fn with_long_holds(containers: &[(&str, &str)]) -> DesiredState {
    let declare = |(_, name): &(&str, &str)| {
        let mut service = by_labels(name, NOW + u64::from(*name != "web"));
        service.service.hold_ms = Some(30_000);
        service
    };
    let services: Vec<_> = containers.iter().map(declare).collect();
    let tasks: Vec<_> = containers.iter().map(|(id, name)| by_hand(id, name)).collect();
    known(&services, &tasks)
}

#[test]
fn a_hold_does_not_keep_a_port_from_a_container_with_a_new_name() {
    let renamed: &[&[(&str, &str)]] = &[&[("t1", "web")], &[("t1", "www")]];
    let recreated: &[&[(&str, &str)]] = &[&[("t1", "web")], &[], &[("t2", "www")]];
    for states in [renamed, recreated] {
        let mut node = node("n1");
        node.settings.hold_ms = 30_000;
        for containers in states {
            hear_from(&mut node, None, with_long_holds(containers), NOW);
            node.refresh(NOW);
        }
        assert_eq!([published(&node, "web"), published(&node, "www")], [None, Some(8080)]);
    }
}

#[test]
fn a_hold_keeps_a_port_from_a_container_that_wanted_it_before() {
    let states: [&[(&str, &str)]; 3] =
        [&[("t1", "web")], &[("t1", "web"), ("t2", "www")], &[("t2", "www")]];
    let mut node = node("n1");
    node.settings.hold_ms = 30_000;
    for containers in states {
        hear_from(&mut node, None, with_long_holds(containers), NOW);
        node.refresh(NOW);
    }
    assert_eq!([published(&node, "web"), published(&node, "www")], [Some(8080), None]);
}
