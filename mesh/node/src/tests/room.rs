//! Tests of the limit of records, and of declarations whose node is away.

use super::*;

/// Returns a stack with this many services, and neither networks nor ports.
fn many(name: &str, count: usize) -> Stack {
    let services = (0..count).map(|number| Service {
        stack: Some(name.to_owned()),
        ..Service::new(format!("{name}{number}").parse().unwrap())
    });
    Stack {
        name: Some(name.to_owned()),
        networks: Vec::new(),
        services: services.collect(),
        ..stack(&[])
    }
}

/// Gives a node a member with a lower limit.
fn add_small_member(to: &mut Node) {
    let mut records = node("old").records(NOW);
    let Record::Node(record) = &mut records[0] else { panic!("{records:?}") };
    record.max_records = Some(4094);
    to.catalog().set_owner(NodeId::of_name("old"), true, records);
    to.refresh(NOW);
}

#[test]
fn more_records_than_a_member_holds_are_refused() {
    let mut node = node("n1");
    let before = node.needed_records();
    node.apply(&many("a", 4100), false, NOW).unwrap();
    assert!(node.check_room(before).is_ok());
    add_small_member(&mut node);
    let refusal = node.check_room(before).unwrap_err().to_string();
    assert!(
        refusal.contains("node old can store only 4094") && refusal.contains("upgrade"),
        "{refusal}"
    );
    assert!(node.check_room(node.needed_records()).is_ok(), "a change that adds nothing");
    assert!(node.lacks_room().is_some());
}

#[test]
fn notes_of_removals_give_way_to_what_lives() {
    let mut node = node("n1");
    node.settings.max_records = Some(20);
    node.apply(&many("a", 15), false, NOW).unwrap();
    node.remove("a", NOW + 1).unwrap();
    node.refresh(NOW + 1);
    node.apply(&many("b", 10), false, NOW + 2).unwrap();
    add(&mut node, "t1", "b0");
    let records = node.records(NOW);
    assert_eq!(records.len(), 20);
    assert_eq!(
        records
            .iter()
            .filter(|record| matches!(record, Record::Service(it) if !it.removed))
            .count(),
        10
    );
    assert!(records.iter().any(|record| matches!(record, Record::Task(_))));
}

#[test]
fn a_service_keeps_its_port_while_its_declarer_is_away() {
    let mut nodes = [node("n1"), node("n2")];
    nodes[0].apply(&stack(&[("web", 8080)]), false, NOW).unwrap();
    exchange(&mut nodes, NOW);
    let [_, node] = &mut nodes;
    add(node, "t1", "web");
    node.catalog().change_owner(NodeId::of_name("n1"), false, []);
    node.refresh(NOW);
    let refusal = node.apply(&stack(&[("api", 8080)]), false, NOW + 1).unwrap_err();
    assert!(refusal[0].to_string().contains("already published by service web"), "{refusal:?}");
}
