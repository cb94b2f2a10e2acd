use portolan_fixtures::{node, task};
use portolan_model::{
    AddressPart, Attraction, Candidate, Catalog, Floating, Node, NodeState, Protocol,
    PublishedPort, Record, ServiceAddresses,
};
use std::net::{IpAddr, Ipv4Addr};

use super::*;
use TaskState::{Healthy, Starting, Unhealthy};

const IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 200));

/// A task's id, which begins with its service's name, its node and its state.
type Placed = (&'static str, u8, TaskState);

/// Three nodes, of which n1 holds the address of the services `a` and `b`.
struct World {
    following: Following,
    services: Vec<Service>,
    nodes: [(Node, Candidate); 3],
    claim: Claim,
    now: Instant,
    delay: Option<MoveDelay>,
}

fn id(node: u8) -> NodeId {
    NodeId::of_name(&format!("n{node}"))
}

fn proxy(name: &str, port: u16) -> Service {
    Service {
        local_first: true,
        ports: vec![PublishedPort::new(port, 80, Protocol::Tcp)],
        floating: Some(ServiceAddresses { ips: vec![IP], ..ServiceAddresses::default() }),
        ..Service::new(name.parse().unwrap())
    }
}

impl World {
    fn new() -> Self {
        let nodes = [1, 2, 3].map(|number| {
            let Record::Node(node) = node(&format!("n{number}"), NodeState::Up) else { panic!() };
            let candidate = Candidate {
                fitness: Fitness::Ready,
                is_doubtful: false,
                ip: None,
                mac: None,
                lacks_route: false,
                link: None,
            };
            (Node { fast_path: true, ..node }, candidate)
        });
        Self {
            following: Following::default(),
            services: vec![proxy("a", 443), proxy("b", 25)],
            nodes,
            claim: Claim {
                term: 1,
                since_ms: 0,
                reason: "new".into(),
                from: None,
                is_pending: false,
            },
            now: Instant::now(),
            delay: None,
        }
    }

    fn snapshot(&self, tasks: &[Placed]) -> Snapshot {
        let mut catalog = Catalog::new(id(1));
        for (number, (node, candidate)) in (1..).zip(&self.nodes) {
            let claim = (number == 1).then(|| self.claim.clone());
            let part = AddressPart { candidate: Some(*candidate), claim, ..AddressPart::default() };
            let own = (1..).zip(tasks).filter(|(_, task)| task.1 == number);
            let own = own.map(|(slot, (name, _, state))| {
                task(name, Some(&name[..1]), slot, &format!("10.208.{number}.{slot}"), *state)
            });

            let records = [
                Record::Node(node.clone()),
                Record::Floating(Floating { ip: IP, declaration: None, part }),
            ];
            let services = self.services.iter().cloned().map(Record::Service);
            let records = records.into_iter().chain(services).chain(own.map(Record::Task));
            catalog.set_owner(id(number), true, records);
        }
        catalog.snapshot(true)
    }

    /// Keeps these tasks for some seconds. Returns the second and the node of the first offer.
    fn run(&mut self, seconds: u64, tasks: &[Placed]) -> Option<(u64, NodeId)> {
        let snapshot = self.snapshot(tasks);
        let (view, attraction) = (&snapshot.addresses[&IP], Attraction::of(&snapshot));
        let successors = &snapshot.successors(|_| true)[&IP];
        (0..seconds).find_map(|second| {
            self.now += Duration::from_secs(1);
            let outlook = Outlook {
                snapshot: &snapshot,
                view,
                claim: &self.claim,
                services: &attraction.at(IP, view),
                successors,
                shortfall: &|node| Shortfall {
                    lacks_route: view.parts[&node].candidate.unwrap().lacks_route,
                    ..Shortfall::default()
                },
                default_hold_ms: 0,
                now: self.now,
                now_ms: second * 1000,
            };
            let offer = self.following.offer(&outlook);
            self.delay = self.following.delay(&outlook);
            Some((second, offer?))
        })
    }

    fn reason(&self) -> Option<&str> {
        self.delay.as_ref().map(|delay| delay.reason.as_str())
    }
}

#[test]
fn the_address_is_offered_to_the_tasks_node_after_thirty_calm_seconds() {
    for node in [2, 3] {
        let mut world = World::new();
        assert_eq!(world.run(100, &[("a1", 1, Healthy)]), None);
        assert_eq!(world.run(100, &[("a2", node, Starting)]), None);
        assert_eq!(world.run(100, &[("a2", node, Healthy)]), Some((30, id(node))));
    }
}

#[test]
fn a_crash_loop_moves_nothing() {
    let loops: [&[&[Placed]]; 4] = [
        &[&[("a1", 2, Healthy)], &[("a1", 2, Unhealthy)]],
        &[&[("a1", 2, Healthy)], &[("a2", 2, Healthy)]],
        &[&[("a1", 2, Healthy)], &[("a2", 3, Healthy)]],
        // Only the holder's task of a global service keeps failing.
        &[&[("a1", 1, Unhealthy), ("a2", 2, Healthy)], &[("a2", 2, Healthy)]],
    ];
    for phases in loops {
        let mut world = World::new();
        for tasks in phases.iter().cycle().take(10) {
            assert_eq!(world.run(29, tasks), None, "{phases:?}");
        }
    }
}

#[test]
fn a_slow_update_of_a_global_service_moves_nothing() {
    let mut world = World::new();
    assert_eq!(world.run(200, &[("a1", 1, Starting), ("a2", 2, Healthy)]), None);

    world.services[0].is_updating = true;
    assert_eq!(world.run(200, &[("a2", 2, Healthy)]), None, "the holder pulls the image");
    world.services[0].is_updating = false;
    assert_eq!(world.run(200, &[("a2", 2, Healthy)]), Some((30, id(2))));
}

#[test]
fn a_move_never_leaves_one_of_two_services_behind() {
    for a in 1..=3 {
        for b in 1..=3 {
            let offer = World::new().run(100, &[("a1", a, Healthy), ("b1", b, Healthy)]);
            let is_right = offer.map_or(a == 1 || b == 1, |(_, node)| {
                a != 1 && b != 1 && [id(a), id(b)].contains(&node)
            });
            assert!(is_right, "a on n{a}, b on n{b}: {offer:?}");
        }
    }
}

#[test]
fn everything_else_outranks_a_task() {
    let obstacles: [fn(&mut World); 7] = [
        |world| world.nodes[1].1.fitness = Fitness::Impaired,
        |world| world.nodes[1].1.is_doubtful = true,
        |world| world.nodes[1].1.lacks_route = true,
        |world| world.nodes[1].0.fast_path = false,
        |world| world.services[0].local_first = false,
        |world| world.services[0].floating = None,
        |world| world.services[0].ports.clear(),
    ];
    for (number, obstacle) in obstacles.into_iter().enumerate() {
        let mut world = World::new();
        obstacle(&mut world);
        assert_eq!(world.run(1000, &[("a1", 2, Healthy)]), None, "obstacle {number}");
    }
}

#[test]
fn a_port_that_names_the_address_draws_it() {
    let mut world = World::new();
    world.services[0].floating = None;
    world.services[0].ports[0].address = Some(IP);
    assert_eq!(world.run(100, &[("a1", 2, Healthy)]), Some((30, id(2))));
}

#[test]
fn a_running_hold_or_a_recent_fault_delays_the_move() {
    let mut world = World::new();
    world.services[1].hold_ms = Some(120_000);
    assert_eq!(world.run(1000, &[("a1", 2, Healthy)]), Some((180, id(2))));

    for (reason, from, expected) in [
        ("unanswered", "n2", 600),
        ("link", "n2", 600),
        ("unanswered", "n3", 30),
        ("drain", "n2", 30),
    ] {
        let mut world = World::new();
        (world.claim.reason, world.claim.from) = (reason.into(), Some(from.into()));
        assert_eq!(world.run(1000, &[("a1", 2, Healthy)]), Some((expected, id(2))));
    }
}

#[test]
fn a_node_that_failed_to_take_the_address_gets_no_second_offer_for_the_same_task() {
    let (mut world, tasks) = (World::new(), [("a1", 2, Healthy)]);
    assert!(world.run(100, &tasks).is_some());
    for is_doubtful in [true, false] {
        world.nodes[1].1.is_doubtful = is_doubtful;
        assert_eq!(world.run(1000, &tasks), None);
        assert_eq!(world.reason(), Some("failed"));
    }
    assert_eq!(world.run(100, &[("a2", 2, Healthy)]), Some((30, id(2))));
}

#[test]
fn the_tasks_node_is_the_first_successor() {
    for node in [2, 3] {
        let snapshot = World::new().snapshot(&[("a1", node, Healthy)]);
        assert_eq!(snapshot.successors(|_| true)[&IP][0], id(node));
    }
}

#[test]
fn the_holder_says_why_the_address_has_not_followed() {
    type Change = fn(&mut World);
    let cases: [(Change, &str); 7] = [
        (|_| {}, "settling"),
        (|world| world.services[0].is_updating = true, "update"),
        (
            |world| (world.claim.reason, world.claim.from) = ("link".into(), Some("n2".into())),
            "fault",
        ),
        (|world| world.nodes[1].1.is_doubtful = true, "failed"),
        (|world| world.nodes[1].1.fitness = Fitness::Draining, "not_ready"),
        (|world| world.nodes[1].1.lacks_route = true, "serves_less"),
        (|world| world.nodes[1].0.fast_path = false, "no_fast_path"),
    ];
    for (change, reason) in cases {
        let mut world = World::new();
        change(&mut world);
        world.run(5, &[("a1", 2, Healthy)]);
        assert_eq!(world.delay, Some(MoveDelay { node: id(2), reason: reason.into() }));

        world.run(5, &[("a1", 1, Healthy)]);
        assert_eq!(world.reason(), None);
    }

    let mut world = World::new();
    world.run(5, &[("a1", 2, Healthy), ("b1", 1, Healthy)]);
    assert_eq!(world.reason(), Some("other_service"));
    world.run(5, &[("a1", 2, Starting)]);
    assert_eq!(world.reason(), Some("no_healthy_task"));

    world.services[1].is_scaled_to_zero = true;
    world.run(5, &[("a1", 2, Starting)]);
    assert_eq!(world.reason(), Some("no_healthy_task"));
    world.services[0].is_scaled_to_zero = true;
    world.run(5, &[]);
    assert_eq!(world.reason(), None);
}
