use std::sync::Arc;

use portolan_model::Node;

use super::*;

const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 77, 0, 200));
const STRANGER: MacAddress = MacAddress([2, 0, 0, 0, 0, 99]);

fn id(node: u8) -> NodeId {
    NodeId::of_name(&format!("n{node}"))
}

fn station(node: u8) -> (IpAddr, MacAddress) {
    ([10, 77, 0, node].into(), MacAddress([2, 0, 0, 0, 0, node]))
}

/// The election on n1, in a cluster of three candidates.
struct World {
    election: Election,
    mode: AddressMode,
    view: AddressView,
    dead: Vec<u8>,
    rank: usize,
    /// The machines that n1 hears, by their addresses.
    link: Vec<(IpAddr, MacAddress)>,
    asked: Asked,
    now: Instant,
}

#[derive(Default)]
struct Asked(Vec<IpAddr>);

impl Asker for Asked {
    fn ask(&mut self, group: &[IpAddr]) -> bool {
        self.0.extend(group);
        true
    }

    fn echo(&mut self, _: IpAddr) {}
}

impl World {
    fn new(mode: AddressMode, holder: Option<u8>) -> Self {
        let part = |node| {
            let (ip, mac) = Some(station(node)).unzip();
            let claim =
                Claim { term: 4, since_ms: 0, reason: "new".into(), from: None, is_pending: false };
            AddressPart {
                candidate: Some(Candidate {
                    fitness: Fitness::Ready,
                    is_doubtful: false,
                    ip,
                    mac,
                    lacks_route: false,
                    link: None,
                }),
                claim: (holder == Some(node)).then_some(claim),
                ..AddressPart::default()
            }
        };
        let view = AddressView {
            parts: (1..=3).map(|node| (id(node), part(node))).collect(),
            ..AddressView::default()
        };
        let link = [station(2), station(3)]
            .into_iter()
            .chain(holder.map(|node| (IP, station(node).1)))
            .collect();
        Self {
            election: Election::default(),
            mode,
            view,
            dead: Vec::new(),
            rank: 0,
            link,
            asked: Asked::default(),
            now: Instant::now(),
        }
    }

    fn step(&mut self) -> Decision {
        let mut snapshot = Snapshot::empty(id(1));
        for node in 1..=3 {
            let record = serde_json::json!({"name": format!("n{node}"), "underlay": station(node).0, "state": "up",
                "version": "", "fast_path": true, "ipv6": true});
            let nodes =
                if self.dead.contains(&node) { &mut snapshot.away } else { &mut snapshot.nodes };
            nodes.insert(id(node), Arc::new(serde_json::from_value::<Node>(record).unwrap()));
        }
        let asked = std::mem::take(&mut self.asked).0;
        let answers = self.link.iter().filter(|(ip, _)| asked.contains(ip));
        let heard: Vec<_> =
            answers.map(|&(ip, mac)| Heard { ip, mac, is_announcement: false }).collect();
        let asker = (self.mode == AddressMode::Arp).then_some(&mut self.asked as &mut dyn Asker);
        let decision = self.election.step(
            &Situation {
                snapshot: &snapshot,
                ip: IP,
                mode: self.mode,
                view: &self.view,
                alive: &snapshot.nodes.keys().copied().collect(),
                successors: &[id(3), id(1)][1 - self.rank..],
                fitness: Some(Fitness::Ready),
                station: Some(Station { ip: station(1).0, mac: station(1).1, link: 2 }),
                gateway: None,
                lacks_route: false,
                shortfall: &|_| Shortfall::default(),
                group: &[IP],
                holds_leader: None,
                is_leader_drawn: false,
                offered_to: None,
                heard: &heard,
                echoes: &[],
                command: CommandState::Pending,
                now: self.now,
                now_ms: 1,
            },
            asker,
        );
        self.now += FAST_PROBE_INTERVAL;
        self.view.parts.insert(id(1), decision.part.clone());
        decision
    }

    /// Returns the number of steps until the node holds the address, if that happens within a minute.
    fn steps_until_taken(&mut self) -> Option<usize> {
        (0..600).find(|_| self.step().part.claim.is_some())
    }

    fn own(&self) -> &AddressPart {
        &self.view.parts[&id(1)]
    }
}

#[test]
fn an_address_that_answers_is_not_taken() {
    let mut world = World::new(AddressMode::Arp, Some(2));
    world.dead = vec![2];
    assert_eq!(world.steps_until_taken(), None);
    assert_eq!(world.own().problem, None);

    let mut world = World::new(AddressMode::Arp, None);
    world.link.push((IP, STRANGER));
    assert_eq!(world.steps_until_taken(), None);
    assert_eq!(world.own().problem, Some(answered_by(STRANGER)));
    world.link.pop();
    assert!(world.steps_until_taken().is_some() && world.own().problem.is_none());
}

#[test]
fn successors_take_an_unanswered_address_one_after_the_other() {
    let steps = |dead: &[u8], rank| {
        let mut world = World::new(AddressMode::Arp, Some(2));
        (world.dead, world.rank, world.link) = (dead.to_vec(), rank, vec![station(3)]);
        let steps = world.steps_until_taken();
        assert!(
            world.own().claim.as_ref().is_none_or(|claim| claim.term == 5)
                && !world.own().is_doubtful()
        );
        steps
    };
    assert_eq!([steps(&[2], 0), steps(&[2], 1)], [Some(3), Some(8)]);
    assert_eq!([steps(&[], 0), steps(&[], 1)], [Some(15), None]);
}

#[test]
fn a_node_that_hears_nobody_leaves_the_address_to_a_living_holder() {
    let mut world = World::new(AddressMode::Arp, Some(2));
    let link = std::mem::take(&mut world.link);
    assert_eq!(world.steps_until_taken(), None);
    assert!(world.own().is_doubtful());

    world.dead = vec![2, 3];
    assert!(world.steps_until_taken().is_some());
    (world.dead, world.link) = (Vec::new(), link);
    let announced = (0..12).filter(|_| world.step().announces).count();
    assert_eq!((announced, &world.own().claim), (0, &None));
}

#[test]
fn a_command_moves_an_address_only_with_half_of_the_nodes() {
    let steps = |dead: &[u8]| {
        let mut world = World::new(AddressMode::Command, Some(2));
        world.dead = dead.to_vec();
        world.steps_until_taken()
    };
    assert_eq!([steps(&[]), steps(&[2]), steps(&[2, 3])], [None, Some(0), None]);
}

#[test]
fn the_last_answer_of_a_holder_that_gives_up_is_not_that_of_a_stranger() {
    let mut world = World::new(AddressMode::Arp, Some(2));
    world.step();
    assert!(world.asked.0.contains(&IP));
    world.view.parts.remove(&id(2));
    assert_eq!(world.step().part.problem, None);
    world.link.pop();
    assert!((0..30).all(|_| world.step().part.problem.is_none()) && world.election.holds());
}

#[test]
fn a_stranger_with_the_address_of_a_dead_holder_is_named() {
    let mut world = World::new(AddressMode::Arp, Some(2));
    (world.dead, world.link) = (vec![2], vec![station(3), (IP, STRANGER)]);
    assert_eq!(world.steps_until_taken(), None);
    assert_eq!(world.own().problem, Some(answered_by(STRANGER)));
}

#[test]
fn only_the_node_that_the_holder_names_takes_an_offered_address() {
    for mode in [AddressMode::Arp, AddressMode::Command] {
        for (offered_to, expected) in [(1, Some(0)), (3, None)] {
            let mut world = World::new(mode, Some(2));
            world.rank = 1;
            world.view.parts.get_mut(&id(2)).unwrap().offered_to = Some(id(offered_to));

            assert_eq!(world.steps_until_taken(), expected);
            let claim = world.own().claim.as_ref().map(|it| (it.term, it.reason.as_str()));
            assert_eq!(claim, expected.map(|_| (5, follow::REASON)));
        }
    }
}

#[test]
fn a_holder_serves_until_the_command_of_the_tasks_node_has_succeeded() {
    let mut world = World::new(AddressMode::Command, Some(1));
    let own = world.own().claim.clone().unwrap();
    world.election = Election::resume(own.clone());
    let mut holds_beside = |is_pending| {
        let claim = Claim { term: 5, reason: follow::REASON.into(), is_pending, ..own.clone() };
        world.view.parts.get_mut(&id(2)).unwrap().claim = Some(claim);
        (0..600).all(|_| world.step().part.claim.is_some())
    };

    assert!(holds_beside(true));
    assert!(!holds_beside(false));
}

#[test]
fn the_holder_announces_again_when_a_candidate_dies() {
    let mut world = World::new(AddressMode::Arp, Some(1));
    world.election = Election::resume(world.own().claim.clone().unwrap());
    let announcements = |world: &mut World| (0..100).filter(|_| world.step().announces).count();
    assert_eq!(announcements(&mut world), 4);
    assert_eq!(announcements(&mut world), 0);

    world.dead = vec![2];
    assert!(!world.step().announces);
    assert_eq!(announcements(&mut world), 4);
}
