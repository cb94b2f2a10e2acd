use std::sync::Arc;

use portolan_api::{Arrived, Code, Problem};
use portolan_config::{Config, Seed};
use portolan_firewall::{Clients, Family, Firewall, Link, Rules};
use portolan_fixtures::config;
use portolan_gossip::{Blocked, Failure, FailureKind, MemberState};
use portolan_model::{NodeId, Reach};
use probes::reach::Lost;

use super::*;
use crate::views::testing::facts;

fn line(facts: &Facts, code: Code) -> String {
    let problems = facts.problems();
    let found = problems.iter().find(|problem| problem.code == code.name());
    found.map_or_else(|| panic!("{problems:?}"), Problem::to_string)
}

fn fail(facts: &mut Facts, node: u8, kind: FailureKind) {
    facts.failures.insert(([10, 77, 0, node], 7946).into(), Failure { kind, at: facts.cx.now });
}

fn close_gossip(facts: &mut Facts) {
    let mut rules = Rules::default();
    rules.add_legacy(
        Family::V4,
        "*filter\n:INPUT ACCEPT [0:0]\n-A INPUT -p udp -m udp --dport 7946 -j DROP\nCOMMIT\n",
    );
    let links = vec![Link { name: "eth0".to_owned(), clients: Clients::all() }];
    let node = portolan_firewall::Node { links, ..Default::default() };
    facts.components.forwarding.planes.as_mut().unwrap().firewall =
        Arc::new(Firewall::new(rules, node));
}

fn block(facts: &mut Facts, datagrams: bool, streams: bool) {
    let members = &mut Arc::make_mut(&mut facts.cx.view).members;
    members.get_mut(&NodeId::of_name("n2")).unwrap().blocked = Blocked { datagrams, streams };
}

#[test]
fn a_member_that_is_down_is_behind_a_firewall_only_by_this_nodes_rules() {
    let mut facts = facts();
    Arc::make_mut(&mut facts.cx.view).members.remove(&NodeId::of_name("n2"));
    assert!(!line(&facts, Code::MemberDown).contains("firewall"));
    close_gossip(&mut facts);
    let command = "iptables -I INPUT -s 10.77.0.3 -p udp --dport 7946 -j ACCEPT";
    assert!(line(&facts, Code::MemberDown).ends_with(command));
    for (kind, words) in [
        (FailureKind::NoListener, "has stopped or is still starting"),
        (FailureKind::Slow, "check the load"),
        (FailureKind::OtherCluster, "another cluster"),
        (FailureKind::Refused, "does not accept this node"),
    ] {
        fail(&mut facts, 3, kind);
        let line = line(&facts, Code::MemberDown);
        assert!(line.contains(words) && !line.contains("firewall"), "{line}");
    }
}

#[test]
fn a_living_member_that_loses_one_protocol_is_behind_a_firewall() {
    let mut facts = facts();
    block(&mut facts, false, true);
    assert!(line(&facts, Code::GossipTcpLost).contains("iptables -I INPUT -s 10.77.0.1 -p tcp"));
    block(&mut facts, true, false);
    assert!(line(&facts, Code::GossipUdpLost).ends_with("such as a cloud's firewall"));
    block(&mut facts, true, true);
    assert!(!facts.status().problems.concat().contains("firewall"));
    close_gossip(&mut facts);
    assert!(line(&facts, Code::GossipUdpLost).contains("iptables -I INPUT -s 10.77.0.2 -p udp"));
    block(&mut facts, false, true);
    fail(&mut facts, 2, FailureKind::Slow);
    assert!(line(&facts, Code::GossipTcpLost).ends_with("memory of that machine"));
}

#[test]
fn a_living_member_that_refuses_this_node_is_behind_no_firewall() {
    let mut facts = facts();
    block(&mut facts, true, false);
    facts.components.probes.lost_peers.insert(NodeId::of_name("n2"), Lost::All);
    facts
        .components
        .probes
        .silence
        .reach
        .insert(NodeId::of_name("n2"), Reach::Silent { counted_ms: None });
    assert!(line(&facts, Code::OverlayPacketsLost).contains("firewall"));
    fail(&mut facts, 2, FailureKind::Refused);
    assert!(!facts.status().problems.concat().contains("firewall"));
}

#[test]
fn a_seed_is_described_by_its_answer() {
    let mut facts = facts();
    facts.cx.config =
        Arc::new(Config { join: vec![Seed::Name("n9".to_owned(), 7946)], ..config() });
    let me = facts.cx.view.me;
    Arc::make_mut(&mut facts.cx.view).members.retain(|node, _| *node == me);
    fail(&mut facts, 8, FailureKind::Unreachable);
    assert!(!line(&facts, Code::JoinFailed).contains("firewall"));
    fail(&mut facts, 7, FailureKind::OtherKey);
    fail(&mut facts, 9, FailureKind::NoListener);
    assert!(
        line(&facts, Code::JoinFailed).contains("10.77.0.7: its agent does not have this node's")
    );
}

#[test]
fn a_member_without_an_overlay_is_starting() {
    let arrived = Arrived { gossip: true, ..Arrived::default() };
    let said = |name| facts().packet_problems(NodeId::of_name(name), arrived).concat();
    assert!(said("n2").contains("firewall"), "{}", said("n2"));
    assert!(said("n3").contains("still starting") && !said("n3").contains("firewall"));
}

#[test]
fn a_node_is_refused_only_by_more_members_than_it_still_has() {
    let is_refused = |facts: &Facts| facts.problems().iter().any(|it| it.code == "node_refused");
    let mut facts = facts();
    let set_state = |facts: &mut Facts, state| {
        Arc::make_mut(&mut facts.cx.view).members.get_mut(&NodeId::of_name("n2")).unwrap().state =
            state;
    };
    for stranger_or_member in [3, 8, 9] {
        fail(&mut facts, stranger_or_member, FailureKind::Refused);
    }
    assert!(!is_refused(&facts), "n3 was reinstalled");
    set_state(&mut facts, MemberState::Down);
    fail(&mut facts, 2, FailureKind::NoListener);
    assert!(!is_refused(&facts), "one against one");
    fail(&mut facts, 2, FailureKind::OtherKey);
    assert!(is_refused(&facts));
    set_state(&mut facts, MemberState::Left);
    assert!(!is_refused(&facts), "n2 has left, and founded another cluster");
}
