//! Tests of backends that do not answer.

use std::{
    io::{ErrorKind, Read},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    time::{Duration, Instant},
};

use portolan_model::Protocol;
use portolan_plane::{DataPlane, FrontendSpec, Hold, Op, Plan};
use portolan_relay::RelayConfig;
use socket2::{Domain, Socket, Type};

use crate::support::{Rig, ask, at, closed, connect, is_reset, named, spec, until};

/// A listener with a full queue. It drops all packets, like a node without a network.
struct BlackHole {
    address: SocketAddr,
    _listener: TcpListener,
    _queued: Vec<Socket>,
}

impl BlackHole {
    /// Creates a black hole. Use a different address for each, because a timeout quarantines the whole address.
    fn new(ip: [u8; 4]) -> Self {
        let listener = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        listener.bind(&SocketAddr::from((ip, 0)).into()).unwrap();
        listener.listen(0).unwrap();
        let listener = TcpListener::from(listener);
        let address = listener.local_addr().unwrap();
        let queued = (0..4)
            .map(|_| {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                socket.set_nonblocking(true).unwrap();
                let _ = socket.connect(&address.into());
                socket
            })
            .collect();
        let hole = Self { address, _listener: listener, _queued: queued };
        let limit = Duration::from_millis(100);
        assert!(TcpStream::connect_timeout(&hole.address, limit).is_err());
        hole
    }
}

fn timed(to: SocketAddr) -> (std::io::Result<String>, Duration) {
    let begun = Instant::now();
    (ask(to), begun.elapsed())
}

#[test]
fn a_refusal_is_not_seen_by_the_client() {
    let mut rig = Rig::new();
    let spec = spec(Protocol::Tcp, &[closed(), named("b"), named("c")]);
    rig.serve(&spec);
    let asked: Vec<_> = (0..6).map(|_| ask(at(&spec)).unwrap()).collect();
    assert_eq!(asked, ["b", "c", "b", "c", "b", "c"], "and the others share its turns");
    let stats = rig.stats();
    assert_eq!(stats.retries, 1, "it was quarantined after the first failure");
    assert_eq!(stats.backends[0].2.connect_failures, 1);
    assert_eq!(stats.backends[0].2.flows, 0);
}

#[test]
fn silence_costs_one_client_a_short_delay() {
    let (first, second) = (BlackHole::new([127, 0, 2, 1]), BlackHole::new([127, 0, 2, 2]));
    let mut rig = Rig::new();
    let spec = spec(Protocol::Tcp, &[first.address, second.address, named("c")]);
    rig.serve(&spec);
    let (answer, took) = timed(at(&spec));
    assert_eq!(answer.unwrap(), "c");
    assert!(took < Duration::from_millis(1500), "{took:?}");
    for _ in 0..5 {
        let (answer, took) = timed(at(&spec));
        assert_eq!(answer.unwrap(), "c");
        assert!(took < Duration::from_millis(200), "quarantined, but {took:?}");
    }
}

#[test]
fn a_quarantined_backend_that_is_back_gets_flows_again() {
    let mut rig = Rig::new();
    let gone = closed();
    let spec = spec(Protocol::Tcp, &[gone, named("b")]);
    rig.serve(&spec);
    assert_eq!(ask(at(&spec)).unwrap(), "b");
    let _back = TcpListener::bind(gone).unwrap();
    let deadline = Instant::now() + Duration::from_secs(5);
    while rig.stats().backends[0].2.flows == 0 {
        assert!(Instant::now() < deadline, "it gets no flows");
        let stream = connect(at(&spec));
        stream.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        // This backend accepts connections but sends nothing.
        let _ = std::io::read_to_string(stream);
    }
}

#[test]
fn clients_are_reset_if_no_backend_answers() {
    let hole = BlackHole::new([127, 0, 2, 3]);
    let mut rig = Rig::new();
    let spec = spec(Protocol::Tcp, &[hole.address]);
    rig.serve(&spec);
    let (answer, took) = timed(at(&spec));
    assert!(is_reset(&answer), "{answer:?}");
    assert!(took < Duration::from_millis(1500), "{took:?}");
    assert_eq!(rig.refused("all_backends_failed"), 1);
    assert_eq!(rig.active(), 0);
}

#[test]
fn quarantined_backends_are_tried_if_there_are_no_others() {
    let mut rig = Rig::new();
    let gone = closed();
    let spec = spec(Protocol::Tcp, &[gone]);
    rig.serve(&spec);
    assert!(is_reset(&ask(at(&spec))));
    let back = TcpListener::bind(gone).unwrap();
    let server = std::thread::spawn(move || drop(back.accept().unwrap()));
    assert_eq!(ask(at(&spec)).unwrap(), "");
    server.join().unwrap();
}

#[test]
fn no_backend_is_a_reset() {
    let mut rig = Rig::new();
    let spec = spec(Protocol::Tcp, &[]);
    rig.serve(&spec);
    assert!(is_reset(&ask(at(&spec))));
    assert_eq!(rig.refused("no_backend"), 1);
}

#[test]
fn if_not_all_ports_fit_small_services_are_served_first() {
    let mut rig = Rig::with(RelayConfig { ports: 3, ..Default::default() });
    let of = |service: &str| {
        let mut spec = spec(Protocol::Udp, &[]);
        spec.service = service.parse().unwrap();
        Op::Upsert(Arc::new(spec))
    };
    let mut ops: Vec<Op> = (0..4).map(|_| of("large")).collect();
    ops.push(of("small"));
    let small = ops[4].frontend().clone();
    let failures = rig.relay.apply(&Plan { ops: ops.clone() });
    assert_eq!(failures.len(), 2, "{failures:?}");
    let error = failures[0].error.to_string();
    assert!(error.contains("this node serves 3 ports"), "{error}");
    let served = rig.relay.dump().unwrap();
    assert!(served.contains_key(&small), "{served:?}");

    // A free port can be used again.
    let plan = |op: Op| Plan { ops: vec![op] };
    assert!(rig.relay.apply(&plan(Op::Remove(small))).is_empty());
    let left = Op::Upsert(Arc::new(spec(Protocol::Tcp, &[])));
    assert!(rig.relay.apply(&plan(left.clone())).is_empty());
    assert!(rig.relay.apply(&plan(left)).is_empty(), "it is served already");
}

/// Holds a client for longer than any client is tried again, and ends the hold with a task that fails.
fn release_to(task: SocketAddr) -> (Rig, FrontendSpec, TcpStream) {
    let mut rig = Rig::new();
    let mut spec = spec(Protocol::Tcp, &[task]);
    spec.policy.hold = Hold::Until(u64::MAX);
    rig.serve(&spec);
    let mut client = connect(at(&spec));
    client.set_read_timeout(Some(Duration::from_secs(6))).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();

    spec.policy.hold = Hold::Armed;
    rig.serve(&spec);
    until("an attempt has failed", || rig.stats().backends[0].2.connect_failures > 0);
    (rig, spec, client)
}

#[test]
fn a_held_client_outlasts_a_failed_attempt_at_its_release() {
    let hole = BlackHole::new([127, 0, 0, 77]);
    for task in [closed(), hole.address] {
        let (mut rig, mut served, mut client) = release_to(task);
        served.backends = spec(Protocol::Tcp, &[named("a")]).backends;
        rig.serve(&served);

        let mut answer = String::new();
        client.read_to_string(&mut answer).unwrap();
        assert_eq!(answer, "a");
    }
}

#[test]
fn a_held_client_is_reset_if_the_new_tasks_keep_failing() {
    for is_crash_loop in [false, true] {
        let (mut rig, mut spec, mut client) = release_to(closed());
        client.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let holds = [if is_crash_loop { Hold::Until(u64::MAX) } else { Hold::Armed }, Hold::Armed];
        let end = holds.into_iter().cycle().take(100).find_map(|hold| {
            spec.policy.hold = hold;
            rig.serve(&spec);
            let read = client.read(&mut [0]);
            (!matches!(&read, Err(error) if error.kind() == ErrorKind::WouldBlock)).then_some(read)
        });
        let stats = rig.stats();
        assert!(
            end.as_ref().is_some_and(is_reset),
            "crash loop: {is_crash_loop}, {end:?}, {stats:?}"
        );
    }
}
