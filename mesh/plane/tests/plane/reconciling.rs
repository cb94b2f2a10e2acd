//! The reconciler with a plane that fails.

use std::{collections::BTreeSet, time::Duration};

use portolan_model::{Protocol, PublishedPort, Record, Snapshot};
use portolan_plane::{
    DataPlane, Failure, FaultyPlane, FlowView, Frontend, FrontendAddress, Frontends, OpError, Plan,
    PlaneKind, PlaneStats, Reconciler, frontends,
};

use super::world::{ME, World, service};

/// A plane that the test can change while the reconciler owns it.
#[derive(Debug, Default, Clone)]
struct Shared(std::rc::Rc<std::cell::RefCell<FaultyPlane>>);

impl DataPlane for Shared {
    fn kind(&self) -> PlaneKind {
        self.0.borrow().kind()
    }
    fn dump(&self) -> Result<Frontends, OpError> {
        self.0.borrow().dump()
    }
    fn apply(&mut self, plan: &Plan) -> Vec<Failure> {
        self.0.borrow_mut().apply(plan)
    }
    fn stats_of(&self, is_wanted: &dyn Fn(&portolan_plane::FrontendSpec) -> bool) -> PlaneStats {
        self.0.borrow().stats_of(is_wanted)
    }
    fn flows(&self, limit: usize) -> Vec<FlowView> {
        self.0.borrow().flows(limit)
    }
}

fn ports(ports: &[u16]) -> Snapshot {
    let world = ports.iter().fold(World::of(&[ME]), |world, port| {
        let published = PublishedPort::new(*port, 80, Protocol::Tcp);
        let service = service(&format!("s{port}"), &[published]);
        world.with(ME, Record::Service(service))
    });
    world.snapshot(true)
}

fn at(port: u16) -> Frontend {
    Frontend { address: FrontendAddress::Node, port, protocol: Protocol::Tcp }
}

fn reconciler() -> (Shared, Reconciler<Shared>) {
    let plane = Shared::default();
    (plane.clone(), Reconciler::new(plane, &ports(&[])))
}

fn refuse(plane: &Shared, frontends: &[Frontend]) {
    plane.0.borrow_mut().refused = frontends.iter().cloned().collect();
}

const FIRST: Duration = Duration::from_millis(200);

#[test]
fn a_step_without_failures_needs_no_other() {
    let (plane, mut reconciler) = reconciler();
    assert_eq!(reconciler.update(&ports(&[80, 81])), None);
    let status = reconciler.status();
    assert_eq!((status.served, status.applied_total), (2, 2));
    assert_eq!(plane.dump().unwrap(), frontends(&ports(&[80, 81])));
    assert_eq!(reconciler.step(), None);
    assert_eq!(reconciler.status().applied_total, 2);
}

#[test]
fn the_pause_doubles_up_to_five_seconds_and_a_new_snapshot_begins_again() {
    let (plane, mut reconciler) = reconciler();
    refuse(&plane, &[at(80)]);
    let mut pauses = vec![reconciler.update(&ports(&[80]))];
    pauses.extend((0..6).map(|_| reconciler.step()));
    let expected = [200, 400, 800, 1600, 3200, 5000, 5000].map(Duration::from_millis);
    assert_eq!(pauses, expected.map(Some));
    assert_eq!(reconciler.status().failed_total, 7);
    assert_eq!(reconciler.update(&ports(&[80, 81])), Some(FIRST));
}

#[test]
fn a_failure_is_told_by_frontend_with_its_cause_and_keeps_nothing_else_back() {
    let (plane, mut reconciler) = reconciler();
    refuse(&plane, &[at(81)]);
    reconciler.update(&ports(&[80, 81, 82]));
    let status = reconciler.status();
    assert_eq!(status.served, 2);
    let (frontend, words) = status.failures.first_key_value().unwrap();
    assert_eq!((frontend, status.failures.len()), (&at(81), 1));
    assert!(words.starts_with("cannot program *:81/tcp: Cannot allocate memory"), "{words}");
}

#[test]
fn failed_operations_are_retried() {
    let (plane, mut reconciler) = reconciler();
    refuse(&plane, &[at(80)]);
    reconciler.update(&ports(&[80]));
    refuse(&plane, &[]);
    assert_eq!(reconciler.step(), None);
    assert!(reconciler.status().failures.is_empty());
    assert_eq!(reconciler.status().served, 1);
    // The wait after the next failure is the shortest one again.
    refuse(&plane, &[at(81)]);
    assert_eq!(reconciler.update(&ports(&[80, 81])), Some(FIRST));
}

#[test]
fn frontends_that_are_no_longer_desired_do_not_fail() {
    let (plane, mut reconciler) = reconciler();
    refuse(&plane, &[at(80)]);
    reconciler.update(&ports(&[80]));
    assert_eq!(reconciler.update(&ports(&[81])), None);
    assert!(reconciler.status().failures.is_empty());
}

#[test]
fn a_plane_that_cannot_be_read_is_left_alone_until_it_can() {
    let (plane, mut reconciler) = reconciler();
    plane.0.borrow().unreadable.set(2);
    assert_eq!(reconciler.update(&ports(&[80])), Some(FIRST));
    let unreadable = reconciler.status().unreadable.clone().unwrap();
    assert!(unreadable.starts_with("cannot program dump: "), "{unreadable}");
    assert_eq!(reconciler.step(), Some(FIRST * 2));
    assert!(plane.dump().unwrap().is_empty());
    assert_eq!(reconciler.step(), None);
    assert_eq!(reconciler.status().unreadable, None);
    assert_eq!(plane.dump().unwrap().len(), 1);
}

#[test]
fn a_plane_that_refuses_every_third_operation_gets_there() {
    let (plane, mut reconciler) = reconciler();
    plane.0.borrow_mut().nth = 3;
    let all: Vec<u16> = (80..120).collect();
    let mut wait = reconciler.update(&ports(&all));
    let mut steps = 0;
    while wait.is_some() {
        wait = reconciler.step();
        steps += 1;
        assert!(steps < 20, "{:?}", reconciler.status().failures);
    }
    let served: BTreeSet<u16> = plane.dump().unwrap().keys().map(|f| f.port).collect();
    assert_eq!(served, all.into_iter().collect());
}
