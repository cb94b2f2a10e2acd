//! A fast path in front of a slow one: the frontends that the fast path gets, and the independence of both.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc, sync::Arc};

use portolan_model::{PlaneChoice, Protocol, PublishedPort, Record, Snapshot};
use portolan_plane::{
    DataPlane, Failure, FaultyPlane, FlowView, Frontend, FrontendAddress, Frontends, Op, OpError,
    Plan, PlaneKind, PlaneStats, Planes, Server,
};

use super::world::{ME, World, service};

/// A plane that the test can change while the reconciler owns it. It can also reject frontends as unsupported.
#[derive(Debug, Clone)]
struct Plane {
    kind: PlaneKind,
    inner: Rc<RefCell<FaultyPlane>>,
    unsupported: Rc<RefCell<BTreeSet<Frontend>>>,
    /// True while those frontends have open flows.
    has_flows: Rc<RefCell<bool>>,
}

impl DataPlane for Plane {
    fn kind(&self) -> PlaneKind {
        self.kind
    }
    fn dump(&self) -> Result<Frontends, OpError> {
        self.inner.borrow().dump()
    }
    fn apply(&mut self, plan: &Plan) -> Vec<Failure> {
        let unsupported = self.unsupported.borrow();
        let refused = |op: &&Op| matches!(op, Op::Upsert(_)) && unsupported.contains(op.frontend());
        let (no, yes): (Vec<_>, Vec<_>) = plan.ops.iter().partition(refused);
        let ops = yes.into_iter().cloned().collect();
        let mut failures = self.inner.borrow_mut().apply(&Plan { ops });
        let error = if *self.has_flows.borrow() { OpError::Draining } else { OpError::Unsupported };
        failures.extend(no.into_iter().map(|op| Failure {
            frontend: op.frontend().clone(),
            error: error("PROXY protocol".to_owned()),
        }));
        failures
    }
    fn stats_of(&self, is_wanted: &dyn Fn(&portolan_plane::FrontendSpec) -> bool) -> PlaneStats {
        self.inner.borrow().stats_of(is_wanted)
    }
    fn flows(&self, limit: usize) -> Vec<FlowView> {
        self.inner.borrow().flows(limit)
    }
}

impl Plane {
    fn new(kind: PlaneKind) -> Self {
        Self { kind, inner: Rc::default(), unsupported: Rc::default(), has_flows: Rc::default() }
    }

    fn refuse(&self, ports: &[u16]) {
        self.inner.borrow_mut().refused = ports.iter().map(|port| at(*port)).collect();
    }

    fn served(&self) -> Vec<u16> {
        let served = self.inner.borrow().dump().unwrap();
        served.keys().map(|frontend| frontend.port).collect()
    }
}

const RELAY: Server = Server::Plane(PlaneKind::Relay);
const FAST: Server = Server::Plane(PlaneKind::Ebpf);

fn at(port: u16) -> Frontend {
    Frontend { address: FrontendAddress::Node, port, protocol: Protocol::Tcp }
}

/// Returns a snapshot with a service for each port. Those in `for_relay` ask for the relay.
fn world(ports: &[u16], for_relay: &[u16], synced: bool) -> Arc<Snapshot> {
    let world = ports.iter().fold(World::of(&[ME]), |world, port| {
        let published = PublishedPort::new(*port, 80, Protocol::Tcp);
        let mut service = service(&format!("s{port}"), &[published]);
        if for_relay.contains(port) {
            service.plane = PlaneChoice::Relay;
        }
        world.with(ME, Record::Service(service))
    });
    Arc::new(world.snapshot(synced))
}

fn ports(ports: &[u16]) -> Arc<Snapshot> {
    world(ports, &[], true)
}

/// Returns both planes, and the [`Planes`] that drives them.
fn both() -> (Plane, Plane, Planes<Plane, Plane>) {
    let (slow, fast) = (Plane::new(PlaneKind::Relay), Plane::new(PlaneKind::Ebpf));
    let mut planes = Planes::new(slow.clone(), &ports(&[]));
    planes.set_fast_path(fast.clone());
    (slow, fast, planes)
}

#[test]
fn the_fast_plane_gets_all_but_services_that_ask_for_the_relay() {
    let (slow, fast, mut planes) = both();
    assert_eq!(planes.update(&world(&[80, 81], &[81], true)), None);
    assert_eq!((slow.served(), fast.served()), (vec![80, 81], vec![80]));
    let status = planes.frontends();
    assert_eq!(status[&at(80)].server, FAST);
    assert_eq!((status[&at(81)].server, status[&at(81)].problem.as_ref()), (RELAY, None));
    assert_eq!(status[&at(81)].reason().unwrap(), "the service is set to use the relay");
    // If the declaration changes, the fast path loses the frontend once its flows have ended.
    fast.unsupported.borrow_mut().insert(at(80));
    fast.has_flows.replace(true);
    assert!(planes.update(&world(&[80, 81], &[80, 81], true)).is_some());
    assert_eq!((fast.served(), planes.frontends()[&at(80)].server), (vec![80], RELAY));
    fast.has_flows.replace(false);
    planes.step();
    assert_eq!(planes.step(), None);
    assert_eq!((slow.served(), fast.served()), (vec![80, 81], vec![]));
}

#[test]
fn a_port_that_another_process_holds_is_not_taken_from_it() {
    let (slow, fast, mut planes) = both();
    slow.refuse(&[80]);
    assert!(planes.update(&ports(&[80, 81])).is_some());
    assert_eq!((slow.served(), fast.served()), (vec![81], vec![81]));
    let status = planes.frontends();
    assert!(status[&at(80)].problem.as_ref().unwrap().contains("program *:80/tcp"));
    assert_eq!(status[&at(81)].problem, None);
    // Once the process has ended, both planes serve the port.
    slow.refuse(&[]);
    assert_eq!(planes.step(), None);
    assert_eq!((slow.served(), fast.served()), (vec![80, 81], vec![80, 81]));
}

#[test]
fn the_fast_plane_keeps_frontends_that_the_slow_one_cannot_update() {
    let (slow, fast, mut planes) = both();
    planes.update(&ports(&[80]));
    slow.refuse(&[80]);
    planes.update(&world(&[80, 81], &[], true));
    assert_eq!((slow.served(), fast.served()), (vec![80, 81], vec![80, 81]));
}

#[test]
fn a_failure_of_the_fast_one_keeps_the_slow_one_from_nothing() {
    let (slow, fast, mut planes) = both();
    fast.refuse(&[80]);
    assert!(planes.update(&ports(&[80, 81])).is_some());
    assert_eq!((slow.served(), fast.served()), (vec![80, 81], vec![81]));
    assert!(planes.relay_status().failures.is_empty());
    assert!(planes.fast_path_status().unwrap().failures.contains_key(&at(80)));
    let status = &planes.frontends()[&at(80)];
    assert_eq!((status.server, status.problem.as_ref()), (RELAY, None));
    assert!(status.reason().unwrap().contains("program *:80/tcp"));
    fast.inner.borrow().unreadable.set(1);
    planes.update(&ports(&[82]));
    assert_eq!(slow.served(), [82]);
    fast.refuse(&[]);
    planes.step();
    assert_eq!(fast.served(), [82]);
}

#[test]
fn an_unsupported_frontend_is_removed_from_the_fast_plane() {
    let (slow, fast, mut planes) = both();
    planes.update(&ports(&[80, 81]));
    fast.unsupported.borrow_mut().insert(at(80));
    let mut changed = World::of(&[ME]);
    for port in [80, 81] {
        let mut service =
            service(&format!("s{port}"), &[PublishedPort::new(port, 90, Protocol::Tcp)]);
        service.local_first = true;
        changed = changed.with(ME, Record::Service(service));
    }
    planes.update(&Arc::new(changed.snapshot(true)));
    assert_eq!((slow.served(), fast.served()), (vec![80, 81], vec![81]));
    let status = planes.fast_path_status().unwrap();
    assert!(status.failures.is_empty());
    assert_eq!(status.unsupported[&at(80)], "PROXY protocol");
    assert_eq!(planes.frontends()[&at(80)].left_to_relay.as_deref(), Some("PROXY protocol"));
    assert_eq!(status.failed_total, 0);
}

#[test]
fn a_new_fast_plane_keeps_its_frontends_until_the_snapshot_is_synced() {
    let (slow, mut fast) = (Plane::new(PlaneKind::Relay), Plane::new(PlaneKind::Ebpf));
    let left = portolan_plane::contract::spec(80, Protocol::Tcp, &[]);
    fast.apply(&Plan { ops: vec![Op::Upsert(left.into())] });
    let mut planes = Planes::<Plane, Plane>::new(slow, &ports(&[]));
    planes.update(&world(&[81], &[], false));
    planes.set_fast_path(fast.clone());
    planes.step();
    assert_eq!(fast.served(), [80, 81]);
    planes.update(&ports(&[81]));
    assert_eq!(fast.served(), [81]);
    assert!(planes.take_fast_path().is_some());
    planes.update(&ports(&[82]));
    assert_eq!((fast.served(), planes.fast_path_status()), (vec![81], None));
}

#[test]
fn the_fast_plane_gets_shared_ports() {
    let (slow, fast) = (Plane::new(PlaneKind::Relay), Plane::new(PlaneKind::Ebpf));
    slow.refuse(&[8080, 8081]);
    let snapshot = world(&[8080, 8081], &[], true);
    let mut planes = Planes::new(slow, &snapshot);
    planes.set_fast_path(fast.clone());
    planes.update(&snapshot);
    assert_eq!(fast.served(), [0_u16; 0]);
    assert!(planes.set_shared(BTreeSet::from([at(8080)])));
    assert!(!planes.set_shared(BTreeSet::from([at(8080)])));
    planes.step();
    assert_eq!(fast.served(), [8080]);
    let status = &planes.frontends()[&at(8080)];
    assert_eq!(status.server, FAST);
    assert!(status.reason().unwrap().starts_with("Swarm's own mesh serves the port to clients"));
    drop(planes.take_fast_path());
    let status = &planes.frontends()[&at(8080)];
    assert_eq!((status.server, status.problem.as_ref()), (Server::Docker, None));
    assert_eq!(status.reason().unwrap(), "Swarm's own mesh serves the port");
    planes.set_fast_path(fast.clone());
    planes.set_shared(BTreeSet::new());
    planes.step();
    assert_eq!(fast.served(), [0_u16; 0]);
}

#[test]
fn a_frontend_that_only_the_fast_path_supports_has_no_problem() {
    let (slow, _fast, mut planes) = both();
    slow.unsupported.borrow_mut().insert(at(80));
    planes.update(&ports(&[80]));
    let status = &planes.frontends()[&at(80)];
    assert_eq!((status.server, status.problem.as_ref()), (FAST, None));
    drop(planes.take_fast_path());
    assert_eq!(planes.frontends()[&at(80)].problem.as_deref(), Some("PROXY protocol"));
}
