use std::{collections::BTreeSet, time::Duration};

use portolan_model::{NodeId, Protocol};
use portolan_plane::{contract, port_test::Passage};
use tokio::time::Instant;

use super::{
    Obstacle::{Router, Rule},
    Step::*,
    Weight::*,
    *,
};
use crate::half_open::{
    Reply as Answer,
    Reply::{Accepted, Refused, Silent, Unsent},
};

fn target(port: u16, obstacle: Obstacle) -> Target {
    let task = |host: u8| TaskEnd {
        name: format!("web.{host}"),
        node: "n1".to_owned(),
        address: ([10, 208, 0, host], 80).into(),
    };
    Target {
        dialled: ([10, 0, 0, 1], port).into(),
        own: ([10, 0, 0, 1], port).into(),
        frontend: contract::spec(port, Protocol::Tcp, &[]).frontend,
        service: "web".to_owned(),
        client: Some(NodeId::of_name("n2")),
        tasks: vec![task(1), task(2)],
        obstacle,
        is_floating: false,
        is_carried: true,
        has_listener: true,
        problem: None,
    }
}

fn tested(target: Target, seen: (Answer, Option<Passage>, Answer), worked: &mut Worked) -> Tested {
    let mut answers = Answers::default();
    for task in &target.tasks {
        answers.to_client.insert((target.dialled, task.label()), seen.0);
        answers.passages.extend(seen.1.map(|passage| ((target.own, task.label()), passage)));
        answers.to_relay.insert(task.address, seen.2);
    }
    judge(target, "n2", &answers, worked)
}

fn first(tested: &Tested) -> Option<(Step, Weight)> {
    tested.faults.first().map(|fault| (fault.step, fault.weight))
}

#[test]
fn the_step_is_the_last_place_that_the_packet_has_reached() {
    let (arrived, forwarded, answered) =
        (Some(Passage::Arrived), Some(Passage::Forwarded), Some(Passage::Answered));
    for (seen, expected) in [
        ((Accepted, answered, Silent), None),
        ((Accepted, None, Accepted), None),
        ((Unsent, None, Unsent), None),
        ((Accepted, None, Silent), Some((Task, Proven))),
        ((Refused, answered, Refused), Some((Task, Known))),
        ((Silent, forwarded, Silent), Some((Task, Proven))),
        ((Silent, forwarded, Accepted), Some((FastPath, Proven))),
        ((Silent, answered, Accepted), Some((Reply, Doubtful))),
        ((Silent, arrived, Accepted), Some((Node, Proven))),
        ((Silent, None, Accepted), Some((Network, Doubtful))),
    ] {
        let tested = tested(target(8080, Obstacle::Network), seen, &mut Worked::new());
        assert_eq!(first(&tested), expected, "{seen:?}");
    }
}

#[test]
fn an_obstacle_explains_only_a_way_that_has_never_worked() {
    for obstacle in [Obstacle::Network, Router, Rule] {
        let mut worked = Worked::new();
        let mut test =
            |reply| first(&tested(target(8080, obstacle), (reply, None, Accepted), &mut worked));
        assert_ne!(test(Silent), Some((Network, Proven)), "{obstacle:?}");
        assert_eq!(test(Accepted), None);
        assert_eq!(test(Silent), Some((Network, Proven)), "{obstacle:?}");
    }
}

#[test]
fn a_dead_port_among_200_is_a_problem_within_45_seconds() {
    let mut all: Vec<Target> = (8000..8200).map(|port| target(port, Obstacle::Network)).collect();
    // Floating addresses do not delay it.
    for (host, port) in (1..=8).flat_map(|host| (9000..9200).map(move |port| (host, port))) {
        all.push(Target {
            dialled: ([192, 0, 2, host], port).into(),
            ..target(port, Obstacle::None)
        });
    }
    for dead in [8000, 8199] {
        let (mut rounds, mut worked, begin) = (Rounds::default(), Worked::new(), Instant::now());
        let (mut now, dies) = (begin, begin + Duration::from_secs(61));
        while rounds.broken().is_empty() {
            now = rounds.next(now);
            assert!(now < dies + Duration::from_secs(45));
            for target in rounds.select(all.clone(), &BTreeSet::new(), now) {
                let reply =
                    if now > dies && target.dialled.port() == dead { Silent } else { Accepted };
                rounds.take(tested(target, (reply, None, Accepted), &mut worked), now);
            }
        }
        let broken = rounds.broken();
        assert!(now > dies && broken.len() == 1 && broken[0].target.dialled.port() == dead);
    }
}

#[test]
fn a_node_that_a_rule_keeps_out_does_not_keep_dialling() {
    let (mut rounds, now) = (Rounds::default(), Instant::now());
    let mut select = |now| {
        let target = rounds.select(vec![target(8080, Rule)], &BTreeSet::new(), now).remove(0);
        rounds.take(tested(target.clone(), (Silent, None, Accepted), &mut Worked::new()), now);
        target.client.is_some()
    };
    assert!(select(now));
    assert!(!select(now + Duration::from_mins(29)));
    assert!(select(now + Duration::from_mins(31)));
}
