use super::*;
use crate::{Admission, NodeKey, Secret, SwarmNode};

fn key(number: u8) -> NodeKey {
    NodeKey::new(Secret::new([number; 32]))
}

/// Returns the roster of the nodes 1 to 3, of which the first `signers` are signers.
fn roster(signers: u8) -> Roster {
    let mut roster = Roster::found(&key(1), "n1", 1).unwrap();
    for number in 1..=3 {
        let role = if number <= signers { Role::Signer } else { Role::Member };
        let swarm = Some(SwarmNode { swarm: "s".into(), node: format!("id{number}") });
        let (name, at_ms) = (format!("n{number}"), 2);
        let admission = Admission { name, key: key(number).public(), role, swarm, at_ms };
        roster.admit(&key(1), admission).unwrap();
    }
    roster
}

fn node(number: u8, own_key: u8, roster: Option<&Roster>) -> Surveyed {
    let (name, key) = (format!("n{number}"), key(own_key).public());
    Surveyed {
        node: format!("id{number}"),
        host: name.clone(),
        address: ([10, 0, 0, number], 7948).into(),
        is_manager: number == 1,
        survey: Survey { name, key: Some(key), roster: roster.map(|it| Summary::of(it, &key)) },
    }
}

fn names(repair: &Repair) -> Vec<&str> {
    repair.nodes.iter().map(|it| it.name.as_str()).collect()
}

#[test]
fn a_whole_cluster_and_one_with_a_shared_key_need_nothing() {
    let roster = roster(1);
    assert_eq!(plan(&[1, 2, 3].map(|it| node(it, it, Some(&roster)))), Plan::default());
    assert_eq!(plan(&[1, 2, 3].map(|it| node(it, it, None))), Plan::default());
}

#[test]
fn a_manager_without_its_key_takes_over_and_readmits_no_removed_node() {
    let (before, mut roster) = (roster(1), roster(1));
    roster.remove(&key(1), "n3", false, |_| true).unwrap();
    let plan = plan(&[node(1, 11, None), node(2, 2, Some(&roster)), node(3, 3, Some(&before))]);
    let repair = plan.repair.unwrap();
    assert_eq!((plan.barred, names(&repair)), (["id3".into()].into(), vec!["n1", "n2"]));
    assert_eq!((&*repair.leader.name, &*repair.source.unwrap().name), ("n1", "n2"));

    let mut led = roster.clone();
    led.take_over(&key(11), "n1", 0).unwrap();
    assert_eq!(led.member("n1").unwrap().key, key(11).public());
    assert!(led.member("n2").is_some() && led.hidden_signers().next().is_none());
    assert_eq!(roster.clone().merge(led.log()).accepted, 0, "only the operator makes a root");
    assert_eq!(roster.follow(led.log()).unwrap().unwrap().signers(), ["n1"].into());
}

#[test]
fn a_node_from_another_cluster_starts_anew_before_any_repair() {
    let (roster, other) = (roster(1), Roster::found(&key(9), "n3", 1).unwrap());
    let found = plan(&[node(1, 1, Some(&roster)), node(2, 12, None), node(3, 9, Some(&other))]);
    assert_eq!(found, Plan { resets: ["id3".into()].into(), ..Plan::default() });
    let repair = plan(&[node(1, 1, Some(&roster)), node(2, 12, None)]).repair.unwrap();
    assert_eq!((names(&repair), &repair.source), (vec!["n2"], &None));
}

#[test]
fn of_two_managers_that_have_removed_each_other_the_one_with_more_members_leads() {
    let (mut first, mut second) = (roster(2), roster(2));
    first.remove(&key(1), "n2", false, |_| true).unwrap();
    second.remove(&key(2), "n1", false, |_| true).unwrap();
    let manager = Surveyed { is_manager: true, ..node(2, 2, Some(&second)) };
    let found = plan(&[node(1, 1, Some(&first)), manager, node(3, 3, Some(&second))]);
    assert_eq!(found, Plan { barred: ["id1".into()].into(), ..Plan::default() });
}
