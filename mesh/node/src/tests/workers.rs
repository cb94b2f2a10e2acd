//! Tests of honest nodes in a cluster that restricts its workers.

use portolan_model::{AddressOptions, Setting, Stage};

use super::{
    docker::{by_labels, hear_from, known, task},
    *,
};

const NAMES: [&str; 4] = ["m1", "m2", "w1", "w2"];

fn set_roles(nodes: &mut [Node], signers: &[&str], is_restricted: bool, swarm_id: Option<&str>) {
    let workers =
        nodes.iter().map(|it| it.identity.name.as_str()).filter(|it| !signers.contains(it));
    let roles = Arc::new(Roles {
        restriction: is_restricted.then_some(1),
        signers: signers.iter().map(|it| (NodeId::of_name(it), (*it).to_owned())).collect(),
        workers: workers.map(|it| (NodeId::of_name(it), swarm_id.map(str::to_owned))).collect(),
        ..Roles::default()
    });
    for node in nodes.iter_mut() {
        node.set_roles(&roles);
    }
    exchange(nodes, NOW);
}

/// Returns a cluster in which `m1` has declared `web`, and `w1` runs its task.
fn cluster(is_restricted: bool) -> [Node; 4] {
    let mut nodes = NAMES.map(node);
    set_roles(&mut nodes, &["m1", "m2"], false, None);
    nodes[0].apply(&stack(&[("web", 8080)]), false, NOW).unwrap();
    set_roles(&mut nodes, &["m1", "m2"], is_restricted, None);
    add(&mut nodes[2], "t1", "web");
    exchange(&mut nodes, NOW);
    nodes
}

fn serves_web(nodes: &[Node]) -> bool {
    nodes.iter().all(|it| {
        it.snapshot()
            .find_service("web")
            .is_some_and(|it| it.tasks.len() == 1 && it.problems.is_empty())
    })
}

#[test]
fn a_worker_may_apply_only_what_changes_nothing() {
    let mut nodes = cluster(true);
    let worker = &mut nodes[2];
    let refusals = [
        worker.apply(&stack(&[("web", 8081)]), false, NOW).unwrap_err().remove(0),
        worker.apply(&stack(&[("web", 8080), ("db", 8082)]), false, NOW).unwrap_err().remove(0),
        worker.apply(&stack(&[]), true, NOW).unwrap_err().remove(0),
        worker.remove("web", NOW).unwrap_err(),
        worker.move_network("app", None, NOW).unwrap_err(),
    ];
    for refusal in refusals.map(|it| it.to_string()) {
        assert!(
            refusal.contains("needs a manager") && refusal.ends_with("do it on m1 or m2"),
            "{refusal}"
        );
    }
    worker.apply(&stack(&[("web", 8080)]), false, NOW).unwrap();
    exchange(&mut nodes, NOW);
    assert!(serves_web(&nodes) && nodes[2].refused().is_empty());
}

#[test]
fn the_switch_names_what_it_would_void_and_the_worker_what_it_has_lost() {
    let mut nodes = cluster(false);
    assert_eq!(nodes[0].voided_by_restriction(), [""; 0]);
    nodes[2].apply(&stack(&[("db", 8082)]), false, NOW).unwrap();
    hear_from(&mut nodes[3], None, known(&[by_labels("blog", 5)], &[task("c1", "blog")]), NOW);
    set_roles(&mut nodes, &["m1", "m2"], false, Some("id"));
    let voided = [
        "service blog: worker w2 declares it",
        "service db: worker w1 declares it",
        "task blog.1: it runs on worker w2, and the Swarm has not started it",
        "task web.1: it runs on worker w1, and the Swarm has not started it",
    ];
    assert_eq!(nodes[0].voided_by_restriction(), voided);

    set_roles(&mut nodes, &["m1", "m2"], true, Some("id"));
    assert!(
        nodes.iter().all(|it| it.snapshot().services.len() == 1 && it.snapshot().tasks.is_empty())
    );
    let subjects =
        |node: &Node| node.refused().into_iter().map(|it| it.subject).collect::<Vec<_>>();
    assert_eq!(subjects(&nodes[2]), ["task t1", "service db"]);
    assert_eq!(subjects(&nodes[3]), ["container blog.1.c1"]);
    nodes[2].remove("db", NOW).unwrap();
    assert_eq!(subjects(&nodes[2]), ["task t1"]);
}

#[test]
fn a_service_with_tasks_outlasts_the_demotion_of_its_signer() {
    let mut nodes = cluster(true);
    set_roles(&mut nodes, &["m2"], true, None);
    assert!(serves_web(&nodes));
}

#[test]
fn the_only_signer_gets_the_settings_back_after_it_has_lost_its_state() {
    let mut nodes = NAMES.map(node);
    let subnet = "10.99.0.0/16".parse().unwrap();
    set_roles(&mut nodes, &["m1"], false, None);
    nodes[0].move_network("ingress", Some(subnet), NOW).unwrap();
    set_roles(&mut nodes, &["m1"], true, None);
    let on = Setting::default().next_trial().at(Stage::On);
    nodes[0].advance_encryption(on);
    nodes[0].declare_address(
        Ipv4Addr::new(192, 0, 2, 1).into(),
        Some(AddressOptions::default()),
        NOW,
    );
    exchange(&mut nodes, NOW);

    // It meets one worker, restarts, and meets the others much later.
    let roles = Arc::clone(&nodes[1].roles);
    nodes[0] = node("m1");
    nodes[0].set_roles(&roles);
    exchange(&mut nodes[..2], NOW);
    exchange(&mut nodes[..2], NOW + 100_000);
    let mut state = nodes[0].state().clone();
    state.cluster = Some("id".to_owned());
    nodes[0] = Node::new(nodes[0].identity.clone(), Settings::default(), state);
    nodes[0].set_roles(&roles);
    nodes[0].set_synced(NOW);
    exchange(&mut nodes, NOW + 110_000);
    exchange(&mut nodes, NOW + 200_000);
    for snapshot in nodes.iter().map(Node::snapshot) {
        let ingress = snapshot.networks[&NetworkName::ingress()].network.subnet;
        assert_eq!((snapshot.encryption(), snapshot.floating().count(), ingress), (on, 1, subnet));
    }
}

#[test]
fn a_worker_reports_what_a_restored_signer_has_lost() {
    let mut nodes = [node("m1"), node("w1")];
    set_roles(&mut nodes, &["m1"], true, None);
    nodes[0].apply(&stack(&[("web", 8080)]), false, NOW).unwrap();
    exchange(&mut nodes, NOW);
    let (backup, latest) = (nodes[0].state().clone(), stack(&[("web", 8081), ("api", 9090)]));
    nodes[0].apply(&latest, false, NOW + 1).unwrap();
    exchange(&mut nodes, NOW);
    add(&mut nodes[1], "t1", "web");
    add(&mut nodes[1], "t2", "api");
    exchange(&mut nodes, NOW);
    let lost =
        |node: &Node| node.lost_declarations().iter().map(|it| it.0).collect::<Vec<_>>().join(" ");
    assert_eq!(lost(&nodes[1]), "");

    nodes[0] = restarted("m1", backup);
    set_roles(&mut nodes, &["m1"], true, None);
    assert_eq!(lost(&nodes[1]), "api web");
    nodes[0].apply(&latest, false, NOW + 9).unwrap();
    exchange(&mut nodes, NOW);
    assert_eq!(lost(&nodes[1]), "");
}
