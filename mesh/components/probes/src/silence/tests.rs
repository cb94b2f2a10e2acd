use super::*;

/// The other nodes by number, of which some have a silent agent and some a silent data path.
struct World {
    watches: Watches,
    count: u8,
    no_path: BTreeSet<u8>,
    probes: usize,
}

fn id(number: u8) -> NodeId {
    NodeId::of_name(&format!("n{number}"))
}

impl World {
    fn new(count: u8) -> Self {
        let mut world = Self { watches: Watches::default(), count, no_path: [].into(), probes: 0 };
        world.set(&[], &[]);
        world.run(6.0);
        world
    }

    fn set(&mut self, no_agent: &[u8], no_path: &[u8]) {
        self.no_path = no_path.iter().copied().collect();
        let peer = |number| Peer {
            gateway: Some(Ipv4Addr::new(10, 208, number, 0)),
            underlay: Ipv4Addr::new(10, 77, 0, number).into(),
            agent_answers: !no_agent.contains(&number),
        };
        self.watches.set_peers((0..self.count).map(|number| (id(number), peer(number))).collect());
    }

    fn run(&mut self, seconds: f64) -> Silence {
        let mut left = Duration::from_secs_f64(seconds);
        while !left.is_zero() {
            for (node, gateway) in self.watches.probes() {
                self.probes += 1;
                if !self.no_path.contains(&gateway.unwrap().octets()[2]) {
                    self.watches.answered(node);
                }
            }
            let step = self.watches.rest().min(left);
            self.watches.pass(step);
            left = left.saturating_sub(step);
        }
        self.watches.silence()
    }
}

fn counted(silence: &Silence, number: u8) -> Option<u32> {
    match silence.reach[&id(number)] {
        Reach::Silent { counted_ms } => counted_ms,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_silent_agent_changes_nothing_for_ten_minutes() {
    let mut world = World::new(4);
    world.set(&[1], &[]);
    assert_eq!(world.run(599.0), Silence::default());
    assert_eq!(world.run(2.0).reach, [(id(1), Reach::Unattended)].into());
    world.set(&[], &[]);
    assert_eq!(world.run(0.1), Silence::default());
}

#[test]
fn a_dead_node_is_silent_soon_and_its_time_counts_from_the_first_probe() {
    let mut world = World::new(4);
    world.set(&[1], &[1]);
    assert_eq!(world.run(1.0), Silence::default());
    assert_eq!(counted(&world.run(0.5), 1), Some(1500));
    let silence = world.run(28.5);
    assert_eq!(counted(&silence, 1), Some(30_000));
    assert!(silence.cut_off.is_empty() && !silence.isolated);
}

#[test]
fn a_node_that_is_back_is_a_last_resort_until_its_agent_is_heard_or_for_five_seconds() {
    for (no_agent, seconds) in [(&[][..], 0.4), (&[1], 4.2)] {
        let mut world = World::new(4);
        world.set(&[1], &[1]);
        world.run(10.0);
        world.set(&[1], &[]);
        assert_eq!(world.run(1.1).reach, [(id(1), Reach::Unattended)].into());
        world.set(no_agent, &[]);
        assert_eq!(world.run(seconds), Silence::default());
    }
}

#[test]
fn a_node_whose_agent_answers_is_cut_off() {
    let mut world = World::new(4);
    world.set(&[], &[1]);
    world.watches.suspect(&[id(1)]);
    let silence = world.run(1.5);
    assert!(counted(&silence, 1).is_some() && silence.cut_off.is_empty());
    assert_eq!(world.run(3.0).cut_off, [id(1)].into());
}

#[test]
fn an_isolated_node_counts_no_time() {
    let mut world = World::new(4);
    world.set(&[0], &[0, 1, 2]);
    let silence = world.run(100.0);
    assert!(silence.isolated);
    assert_eq!([0, 1, 2].map(|number| counted(&silence, number)), [None; 3]);
    assert_eq!(silence.cut_off.len(), 3);
    world.set(&[0], &[0]);
    assert!(counted(&world.run(2.0), 0).unwrap() < 5000);
}

#[test]
fn nodes_that_die_one_after_the_other_and_a_single_peer_mean_no_isolation() {
    let mut world = World::new(3);
    for dead in [&[0][..], &[0, 1], &[0, 1, 2]] {
        world.set(dead, dead);
        assert!(!world.run(20.0).isolated, "{dead:?}");
    }
}

#[test]
fn a_pause_of_this_agent_does_not_count() {
    let mut world = World::new(4);
    world.set(&[1], &[1]);
    world.run(2.0);
    world.watches.pass(Duration::from_mins(1));
    assert!(counted(&world.run(0.1), 1).unwrap() < 3000);
}

#[test]
fn a_living_node_that_has_never_answered_is_not_given_up() {
    let mut world = World::new(4);
    world.count = 5;
    world.set(&[], &[4]);
    assert_eq!(counted(&world.run(100.0), 4), None);
}

#[test]
fn an_idle_cluster_gets_few_probes_and_each_node_has_its_turn() {
    let mut world = World::new(200);
    world.probes = 0;
    world.run(50.0);
    assert_eq!(world.probes, 10 * PER_ROUND);
    assert!(world.watches.all.values().all(|watch| watch.has_answered));
}

#[test]
fn a_failing_task_costs_one_probe_and_still_shows_an_isolation_in_time() {
    let mut world = World::new(49);
    world.probes = 0;
    world.watches.suspect(&[id(1)]);
    assert_eq!((world.run(1.0), world.probes), (Silence::default(), 1));
    world.set(&[], &(0..49).collect::<Vec<_>>());
    world.watches.suspect(&[id(1)]);
    assert!(world.run(1.7).isolated);
}
