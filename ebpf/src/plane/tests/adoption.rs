//! Tests that a plane which adopts the maps of an earlier agent decides packets as that agent would have.

use std::cell::RefCell;

use aya::maps::{Array, HashMap, MapData};
use portolan_model::{Balancing, ClientRate, PlaneChoice};
use portolan_plane::{BackendState, Clients, Hold, Sources};
use proptest::{
    collection::vec,
    prelude::*,
    sample::{select, subsequence},
    test_runner::{Config, TestRunner},
};

use super::*;
use crate::{layout::Pace, pins};

const PORTS: [(Protocol, u16); 3] =
    [(Protocol::Tcp, 8080), (Protocol::Tcp, 8081), (Protocol::Udp, 8080)];
const FRIEND: [u8; 4] = [192, 0, 2, 1];
const STRANGER: [u8; 4] = [198, 51, 100, 1];
/// The number of flows that each client begins at a port in one probe. It exceeds the rate limit of [`options`].
const FLOWS_PER_PROBE: u16 = 4;

/// A change of one port. Without a specification, the port is removed.
#[derive(Debug, Clone)]
struct Step {
    port: (Protocol, u16),
    spec: Option<FrontendSpec>,
    restarts_afterwards: bool,
}

/// The fate of a packet: its verdict, and the task that gets it.
#[derive(Debug, PartialEq, Eq)]
struct Decision {
    family: Family,
    client: End,
    port: (Protocol, u16),
    verdict: u32,
    task: Option<End>,
}

#[test]
fn a_closed_port_stays_closed_when_the_next_agent_adds_a_list() {
    on_rig(|rig| {
        rig.upsert(&listed(8080, Clients::none()));
        rig.restart();
        rig.upsert(&listed(8081, only_friend()));

        assert_eq!([8080, 8081].map(|port| admits_friend(rig, port)), [false, true]);
    });
}

/// The release 0.6 gave the number of an adopted empty list to the next new list.
#[test]
fn a_closed_port_that_shares_the_list_of_another_is_repaired() {
    on_rig(|rig| {
        let closed = listed(8080, Clients::none());
        let open = listed(8081, only_friend());
        let desired = [&closed, &open].map(|spec| (spec.frontend.clone(), spec.clone())).into();
        rig.upsert(&closed);
        rig.plane.lists = Lists::default();
        rig.upsert(&open);
        assert!(admits_friend(rig, 8080));

        rig.restart();
        reconcile(rig, &desired);

        assert_eq!([8080, 8081].map(|port| admits_friend(rig, port)), [false, true]);
    });
}

/// With one number for both lists, the release 0.6 also removed the other port's entries along with the closed port.
#[test]
fn a_port_that_lost_the_entries_of_its_list_is_repaired() {
    on_rig(|rig| {
        let closed = listed(8080, Clients::none());
        let open = listed(8081, only_friend());
        rig.upsert(&closed);
        rig.plane.lists = Lists::default();
        rig.upsert(&open);
        rig.plane.remove(&closed.frontend).unwrap();
        assert!(!admits_friend(rig, 8081));

        rig.restart();
        reconcile(rig, &[(open.frontend.clone(), open)].into());

        assert!(admits_friend(rig, 8081));
    });
}

/// Loading the programs takes seconds, so all cases share one plane.
#[test]
fn restarts_change_no_decision() {
    only(V4, |rig| {
        let rig = RefCell::new(rig);
        let config = Config { cases: 64, failure_persistence: None, ..Config::default() };
        let result = TestRunner::new(config).run(&vec(step(), 2..8), |steps| {
            let rig = &mut rig.borrow_mut();
            let expected = decisions(rig, &steps, |_| false);
            let found = decisions(rig, &steps, |step| step.restarts_afterwards);
            for (found, expected) in found.iter().zip(&expected) {
                prop_assert_eq!(found, expected);
            }
            Ok(())
        });
        result.unwrap();
    });
}

impl Rig {
    /// Does what a new agent does, without loading the programs again: forgets everything, and adopts the maps.
    fn restart(&mut self) {
        let plane = &mut self.plane;
        plane.served.clear();
        plane.specs.clear();
        plane.lists = Lists::default();
        plane.ports.clear();
        plane.places.clear();
        plane.ranges.clear();
        plane.free_frontends = Free::default();
        plane.free_backends = Free::default();
        plane.sweep = Sweep::default();
        plane.outdated.clear();
        plane.totals = Totals::default();
        plane.holds = Holds::default();

        plane.adopt().unwrap();
        plane.write_node_config().unwrap();
    }
}

fn step() -> impl Strategy<Value = Step> {
    let step = (select(&PORTS[..]), proptest::option::weighted(0.85, options()), any::<bool>());
    step.prop_map(|(port, mut spec, restarts_afterwards)| {
        if let Some(spec) = &mut spec {
            (spec.frontend.protocol, spec.frontend.port) = port;
        }
        Step { port, spec, restarts_afterwards }
    })
}

/// Generates the backends and the policy of a port.
fn options() -> impl Strategy<Value = FrontendSpec> {
    let lists = vec![
        Clients::all(),
        Clients::none(),
        only_friend(),
        Clients::all().less(&only_friend()),
        // A firewall's list of bogons has this range, which no client has.
        Clients::all().less(&"::ffff:0:0/96".parse().unwrap()),
    ];
    let holds = vec![Hold::Off, Hold::Armed, Hold::OVER, Hold::Until(u64::from(u32::MAX) << 8)];
    let rarely = || proptest::bool::weighted(0.2);
    let policy = (
        select(lists),
        select(holds),
        select(vec![Balancing::RoundRobin, Balancing::SourceHash]),
        [rarely(), rarely(), rarely()],
    );
    let traits = vec((0..3_u16, rarely(), rarely()), 3);

    (subsequence(vec![LOCAL, REMOTE, OTHER], 0..=3), traits, policy).prop_map(
        |(tasks, traits, (allow, hold, balancing, [local_first, is_limited, is_relayed]))| {
            let mut spec = spec(Protocol::Tcp, &tasks);
            for (backend, (weight, is_far, is_draining)) in spec.backends.iter_mut().zip(traits) {
                backend.ipv6 = Some(as_ipv6(as_ipv4(backend.ip)));
                backend.weight = weight;
                backend.far = is_far;
                if is_draining {
                    backend.state = BackendState::Draining;
                }
            }
            spec.sources = Some(Sources {
                within: "10.208.0.0/12".parse().unwrap(),
                addresses: [Ipv4Addr::new(10, 208, 1, 1)].into(),
            });

            spec.policy.allow = allow;
            spec.policy.hold = hold;
            spec.policy.balancing = balancing;
            spec.policy.local_first = local_first;
            spec.policy.limits.rate = is_limited.then_some(ClientRate { count: 3, period_s: 3600 });
            spec.policy.plane = if is_relayed { PlaneChoice::Relay } else { PlaneChoice::Auto };
            spec
        },
    )
}

/// Applies the steps to an empty plane. Probes it after each step, and again after the restart that may follow.
fn decisions(rig: &mut Rig, steps: &[Step], restarts: impl Fn(&Step) -> bool) -> Vec<Decision> {
    reset(rig);
    let mut desired = BTreeMap::new();
    let mut all = Vec::new();

    for (number, step) in (1..).zip(steps) {
        let (protocol, port) = step.port;
        let frontend = Frontend { address: FrontendAddress::Node, port, protocol };
        match &step.spec {
            Some(spec) => desired.insert(frontend, spec.clone()),
            None => desired.remove(&frontend),
        };
        reconcile(rig, &desired);
        all.extend(probe(rig, 1000 * number));

        if restarts(step) {
            rig.restart();
        }
        all.extend(probe(rig, 1000 * number + FLOWS_PER_PROBE));
    }
    all
}

/// Applies the differences between the plane and the desired frontends, as the reconciler does.
fn reconcile(rig: &mut Rig, desired: &BTreeMap<Frontend, FrontendSpec>) {
    let present = rig.plane.dump().unwrap();
    for (frontend, spec) in desired {
        if present.get(frontend).is_some_and(|present| **present == *spec) {
            continue;
        }
        match rig.plane.upsert(&Arc::new(spec.clone())) {
            Ok(()) | Err(OpError::Draining(_)) => {}
            Err(OpError::Unsupported(_)) => rig.plane.remove(frontend).unwrap(),
            Err(error) => panic!("{frontend}: {error}"),
        }
    }
    for frontend in present.keys().filter(|frontend| !desired.contains_key(frontend)) {
        rig.plane.remove(frontend).unwrap();
    }
}

/// Begins flows of each client at each port, with source ports from `first_port` on.
fn probe(rig: &mut Rig, first_port: u16) -> Vec<Decision> {
    let sources = first_port..first_port + FLOWS_PER_PROBE;
    let clients = sources.flat_map(|source| [(FRIEND, source), (STRANGER, source)]);
    let mut all = Vec::new();

    for client in clients {
        for family in [V6, V4] {
            FAMILY.set(family);
            all.extend(PORTS.map(|port| decide(rig, client, port)));
        }
    }
    all
}

fn decide(rig: &mut Rig, client: End, port: (Protocol, u16)) -> Decision {
    let to = (FRONTEND.0, port.1);
    let packet = match port.0 {
        Protocol::Tcp => tcp(client, to, SYN, &[], b""),
        Protocol::Udp => udp(client, to, b"x"),
    };
    let (verdict, out) = rig.run(FROM_OUTSIDE, &packet);
    let task = (verdict == REDIRECT).then(|| ends(&out).1);
    Decision { family: FAMILY.get(), client, port, verdict, task }
}

/// Removes all frontends, and whatever the packets of the last case left in the maps.
fn reset(rig: &mut Rig) {
    reconcile(rig, &BTreeMap::new());
    rig.restart();

    let maps = &mut rig.plane.maps;
    // With this flood threshold, no decision depends on the speed of the test.
    maps.pace.set(0, Pace { calm: u32::MAX / 2, ..Pace::default() }, 0).unwrap();
    clear(&mut maps.flows);
    clear(&mut maps.opening);
    clear(&mut maps.foreign);
    clear(&mut maps.clients);
    clear(&mut maps.held_syns);

    let mut tickets: Array<MapData, u32> = pins::map(&rig.plane.pins.join("tickets")).unwrap();
    for id in 0..=PORTS.len() as u32 {
        tickets.set(id, 0, 0).unwrap();
    }
}

fn clear<K: aya::Pod, V: aya::Pod>(map: &mut HashMap<MapData, K, V>) {
    for key in map.keys().collect::<Result<Vec<_>, _>>().unwrap() {
        map.remove(&key).unwrap();
    }
}

fn listed(port: u16, allow: Clients) -> FrontendSpec {
    let mut spec = spec(Protocol::Tcp, &[REMOTE]);
    spec.frontend.port = port;
    spec.policy.allow = allow;
    spec
}

fn only_friend() -> Clients {
    [IpAddr::from(FRIEND), as_ipv6(FRIEND).into()].into_iter().collect()
}

fn admits_friend(rig: &mut Rig, port: u16) -> bool {
    let client = (FRIEND, CLIENT.1);
    let is_admitted = decide(rig, client, (Protocol::Tcp, port)).task.is_some();
    // The next call has to begin a new flow.
    clear(&mut rig.plane.maps.opening);
    is_admitted
}
