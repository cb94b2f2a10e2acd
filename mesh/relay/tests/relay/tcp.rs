//! Tests of TCP connections.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use portolan_model::{Protocol, ProxyProtocol};
use portolan_plane::{
    BackendState, BanList, Clients, DataPlane, FrontendAddress, FrontendSpec, Hold, OpError,
    Sources,
};
use portolan_relay::RelayConfig;
use sha2::{Digest, Sha256};
use socket2::{Domain, SockRef, Socket, Type};

use crate::support::{Rig, ask, at, connect, echo, is_reset, named, server, spec, until};

/// A relay with one backend. The test gets the accepted connections.
pub(crate) struct Pair {
    pub(crate) rig: Rig,
    pub(crate) spec: FrontendSpec,
    pub(crate) accepted: mpsc::Receiver<TcpStream>,
}

impl Pair {
    fn new(change: impl FnOnce(&mut FrontendSpec)) -> Self {
        let (sender, accepted) = mpsc::channel();
        let backend = server(move |stream| {
            stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            sender.send(stream).unwrap();
        });
        let mut spec = spec(Protocol::Tcp, &[backend]);
        change(&mut spec);
        let mut rig = Rig::new();
        rig.serve(&spec);
        Self { rig, spec, accepted }
    }

    /// Connects a client, and returns its connection and the backend's.
    pub(crate) fn open(&self) -> (TcpStream, TcpStream) {
        let client = connect(at(&self.spec));
        let backend = self.accepted.recv_timeout(Duration::from_secs(5)).unwrap();
        (client, backend)
    }
}

pub(crate) fn pair() -> Pair {
    Pair::new(|_| {})
}

#[test]
fn the_time_to_connect_is_counted_for_each_connection() {
    let pair = pair();
    let _streams = [pair.open(), pair.open()];
    let times = || pair.rig.relay.stats().connect_times;
    until("both are counted", || times().count == 2);
    assert!(!times().sum.is_zero() && times().sum < Duration::from_secs(5), "{:?}", times());
}

fn read_all(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

/// Closes the connection with a RST.
pub(crate) fn reset(stream: TcpStream) {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
}

#[test]
fn a_client_that_has_closed_its_side_still_receives() {
    let pair = pair();
    let (mut client, mut backend) = pair.open();
    client.write_all(b"question").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_all(&mut backend), "question");
    backend.write_all(b"answer").unwrap();
    drop(backend);
    assert_eq!(read_all(&mut client), "answer");
    until("the flow is over", || pair.rig.active() == 0);
}

#[test]
fn a_backend_that_has_closed_its_side_still_receives() {
    let pair = pair();
    let (mut client, mut backend) = pair.open();
    backend.write_all(b"banner").unwrap();
    backend.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_all(&mut client), "banner");
    client.write_all(b"late").unwrap();
    drop(client);
    assert_eq!(read_all(&mut backend), "late");
    until("the flow is over", || pair.rig.active() == 0);
}

#[test]
fn a_reset_is_passed_on_both_ways() {
    let pair = pair();
    let (client, mut backend) = pair.open();
    reset(client);
    assert!(is_reset(&backend.read(&mut [0])));
    let (mut client, backend) = pair.open();
    reset(backend);
    assert!(is_reset(&client.read(&mut [0])));
    until("the flows are over", || pair.rig.active() == 0);
}

#[test]
fn a_reset_after_a_half_close_is_passed_on() {
    let pair = pair();
    let (client, mut backend) = pair.open();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_all(&mut backend), "");
    reset(client);
    until("the flow is over", || pair.rig.active() == 0);
    until("the backend has heard", || SockRef::from(&backend).take_error().unwrap().is_some());
}

#[test]
fn bytes_before_a_reset_are_delivered() {
    let pair = pair();
    let (mut client, mut backend) = pair.open();
    backend.write_all(b"last words").unwrap();
    let mut bytes = [0; 10];
    client.read_exact(&mut bytes).unwrap();
    reset(backend);
    assert_eq!(&bytes, b"last words");
    assert!(is_reset(&client.read(&mut [0])));
}

/// In a rolling update, a container ends as soon as it has sent its last answers.
#[test]
fn a_slow_client_gets_the_whole_answer_of_a_backend_that_is_gone() {
    for loss in ["removed", "reset"] {
        let mut pair = pair();
        let (mut client, mut backend) = pair.open();
        // The client still sends. Some of the answer stays in the relay's buffers.
        client.write_all(&[b'?'; 1000]).unwrap();
        let answer = vec![b'x'; 1 << 20];
        backend.write_all(&answer).unwrap();
        backend.shutdown(Shutdown::Write).unwrap();
        until("the relay has all of it", || {
            pair.rig.relay.flows(1).first().is_some_and(|flow| flow.bytes_out == 1 << 20)
        });
        if loss == "removed" {
            pair.spec.backends.clear();
            pair.rig.serve(&pair.spec);
            // It must not take this part of the client's data for all of it.
            assert!(is_reset(&backend.read_to_end(&mut Vec::new())));
        } else {
            reset(backend);
        }
        client.write_all(&[b'?'; 1000]).unwrap();
        assert_eq!(read_all(&mut client).len(), answer.len(), "{loss}");
    }
}

/// A log shipper reconnects only once a write fails.
#[test]
fn a_write_fails_once_the_backend_has_closed() {
    let pair = pair();
    let (mut client, mut backend) = pair.open();
    backend.write_all(b"bye").unwrap();
    drop(backend);
    assert_eq!(read_all(&mut client), "bye");
    until("a write fails", || (&client).write_all(b"line").is_err());
}

#[test]
fn a_draining_backend_keeps_its_flows_and_gets_no_new_one() {
    let mut rig = Rig::new();
    let mut spec = spec(Protocol::Tcp, &[echo(), named("b")]);
    rig.serve(&spec);
    let mut old = connect(at(&spec));
    let still_answers = |old: &mut TcpStream| {
        old.write_all(b"x").unwrap();
        old.read_exact(&mut [0]).unwrap();
    };
    still_answers(&mut old);
    spec.backends[0].state = BackendState::Draining;
    rig.serve(&spec);
    for _ in 0..3 {
        assert_eq!(ask(at(&spec)).unwrap(), "b");
    }
    still_answers(&mut old);
    spec.backends.remove(0);
    rig.serve(&spec);
    assert!(is_reset(&old.read(&mut [0])), "its flows end when it is gone");
    let rows: Vec<_> = rig.stats().backends.iter().map(|b| (b.1.clone(), b.2.flows)).collect();
    assert_eq!(rows, [("web.0".to_owned(), 1), ("web.1".to_owned(), 3)], "its counters stay");
}

#[test]
fn a_removed_frontend_ends_its_flows_and_frees_its_port() {
    let mut pair = pair();
    let (mut client, mut backend) = pair.open();
    // From now on, the relay too has noticed that the backend accepted the connection.
    client.write_all(b"x").unwrap();
    backend.read_exact(&mut [0]).unwrap();
    pair.rig.remove(&pair.spec);
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, pair.spec.frontend.port)).unwrap();
    assert!(is_reset(&client.read(&mut [0])));
    assert!(is_reset(&backend.read(&mut [0])));
    until("the flow is over", || pair.rig.relay.flows(10).is_empty());
}

#[test]
fn an_idle_connection_ends_by_reset_on_both_sides() {
    let pair = Pair::new(|spec| spec.policy.tcp_idle_ms = Some(150));
    let (mut client, mut backend) = pair.open();
    let begun = Instant::now();
    for _ in 0..4 {
        std::thread::park_timeout(Duration::from_millis(60));
        client.write_all(b"x").unwrap();
        backend.read_exact(&mut [0]).unwrap();
    }
    assert!(begun.elapsed() > Duration::from_millis(150), "bytes keep it alive");
    assert!(is_reset(&client.read(&mut [0])));
    assert!(is_reset(&backend.read(&mut [0])));
    assert_eq!(pair.rig.stats().idle_timeouts, 1);
}

#[test]
fn a_slow_download_is_idle_only_when_its_client_stops_reading() {
    let pair = Pair::new(|spec| spec.policy.tcp_idle_ms = Some(2000));
    let (mut client, mut backend) = pair.open();
    SockRef::from(&client).set_recv_buffer_size(65_536).unwrap();
    std::thread::spawn(move || backend.write_all(&vec![0; 50 << 20]));
    for _ in 0..180 {
        client.read_exact(&mut [0; 5000]).unwrap();
        std::thread::park_timeout(Duration::from_millis(20));
    }
    assert_eq!(pair.rig.stats().idle_timeouts, 0);
    until("the stalled download ends", || pair.rig.stats().idle_timeouts == 1);
}

#[test]
fn the_proxy_header_comes_before_the_first_byte() {
    for (version, expected) in [
        (ProxyProtocol::V1, "PROXY TCP4 127.0.0.1 127.0.0.1"),
        (ProxyProtocol::V2, "\r\n\r\n\0\r\nQUIT\n!\u{11}\0\u{c}\u{7f}"),
    ] {
        let pair = Pair::new(|spec| spec.policy.proxy_protocol = Some(version));
        let (mut client, mut backend) = pair.open();
        client.write_all(b"GET").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let port = client.local_addr().unwrap().port();
        let mut got = Vec::new();
        backend.read_to_end(&mut got).unwrap();
        assert!(got.starts_with(expected.as_bytes()), "{got:?}");
        match version {
            ProxyProtocol::V1 => {
                let end = format!(" {port} {}\r\nGET", pair.spec.frontend.port);
                assert!(got.ends_with(end.as_bytes()), "{got:?}");
            }
            ProxyProtocol::V2 => assert_eq!(got[24..26], port.to_be_bytes()),
        }
        until("the client's bytes to be counted, without the header", || {
            pair.rig.stats().backends[0].2.bytes_in == 3
        });
    }
}

#[test]
fn clients_outside_the_list_are_reset_and_counted() {
    let mut rig = Rig::new();
    let mut spec = spec(Protocol::Tcp, &[named("a")]);
    spec.policy.allow =
        ["10.0.0.0/8", "::1/128"].iter().map(|prefix| prefix.parse::<Clients>().unwrap()).collect();
    rig.serve(&spec);
    assert!(is_reset(&ask(at(&spec))));
    assert_eq!(rig.refused("not_allowed"), 1);
    let v6: SocketAddr = format!("[::1]:{}", spec.frontend.port).parse().unwrap();
    assert_eq!(ask(v6).unwrap(), "a", "IPv6 clients reach IPv4 tasks");
}

#[test]
fn the_request_of_a_client_that_is_banned_during_a_hold_reaches_no_task() {
    const CLIENTS: u64 = 40;
    let (sender, received) = mpsc::channel();
    let task = server(move |mut stream| sender.send(stream.read(&mut [0]).unwrap_or(0)).unwrap());
    let mut rig = Rig::new();
    let mut spec = spec(Protocol::Tcp, &[task]);
    spec.policy.hold = Hold::Until(u64::MAX);
    rig.serve(&spec);
    let clients: Vec<TcpStream> = (0..CLIENTS).map(|_| connect(at(&spec))).collect();
    for mut client in &clients {
        client.write_all(b"request").unwrap();
    }
    until("all clients are held", || rig.stats().held.waiting == CLIENTS);
    rig.relay.set_bans(&Arc::new(BanList::new(
        [("127.0.0.1".parse().unwrap(), u64::MAX)],
        &Clients::none(),
    )));
    spec.policy.hold = Hold::Off;
    rig.serve(&spec);
    for _ in &clients {
        assert_eq!(received.recv_timeout(Duration::from_secs(10)), Ok(0));
    }
}

#[test]
fn a_held_client_that_the_firewall_cuts_off_is_reset() {
    let mut rig = Rig::new();
    let mut spec = spec(Protocol::Tcp, &[named("a")]);
    spec.policy.hold = Hold::Until(u64::MAX);
    rig.serve(&spec);
    let mut client = connect(at(&spec));
    until("the client is held", || rig.stats().held.waiting == 1);
    rig.relay.end_flows(|_, _| true);
    spec.policy.hold = Hold::Off;
    rig.serve(&spec);
    assert!(is_reset(&client.read(&mut [0])));
}

#[test]
fn bulk_goes_both_ways_unchanged() {
    const SIZE: usize = 64 << 20;
    // Pseudo-random data, so that the test detects a wrong order.
    let mut state = 1_u64;
    let bytes: Vec<u8> = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state.to_be_bytes()
    })
    .take(SIZE / 8)
    .flatten()
    .collect();
    let digest = Sha256::digest(&bytes);
    let pair = pair();
    let (client, backend) = pair.open();
    let send = |mut stream: &TcpStream| {
        stream.write_all(&bytes).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
    };
    let receive = |mut stream: &TcpStream| {
        let mut got = Vec::with_capacity(SIZE);
        stream.read_to_end(&mut got).unwrap();
        Sha256::digest(&got)
    };
    std::thread::scope(|scope| {
        scope.spawn(|| send(&client));
        scope.spawn(|| send(&backend));
        let (there, back) = (scope.spawn(|| receive(&backend)), scope.spawn(|| receive(&client)));
        assert_eq!(there.join().unwrap(), digest);
        assert_eq!(back.join().unwrap(), digest);
    });
    until("all bytes to be counted", || {
        let stats = pair.rig.stats().backends[0].2.clone();
        (stats.bytes_in, stats.bytes_out) == (SIZE as u64, SIZE as u64)
    });
}

#[test]
fn without_pipes_bulk_is_copied() {
    const SIZE: usize = 16 << 20;
    let mut rig = Rig::with(RelayConfig { pipes: 0, ..Default::default() });
    let spec = spec(
        Protocol::Tcp,
        &[server(|mut stream| {
            stream.write_all(&vec![7; SIZE]).unwrap();
        })],
    );
    rig.serve(&spec);
    let mut got = Vec::new();
    connect(at(&spec)).read_to_end(&mut got).unwrap();
    assert!(got.len() == SIZE && got.iter().all(|byte| *byte == 7));
}

#[test]
fn a_port_that_another_process_holds_is_named_and_the_others_are_served() {
    let mut rig = Rig::new();
    let (taken, free) = (spec(Protocol::Tcp, &[named("a")]), spec(Protocol::Tcp, &[named("b")]));
    let port = taken.frontend.port;
    let holder = TcpListener::bind(format!("[::1]:{port}")).unwrap();
    let ops = [&taken, &free].map(|spec| portolan_plane::Op::Upsert(Arc::new(spec.clone())));
    let failures = rig.relay.apply(&portolan_plane::Plan { ops: ops.into() });
    assert_eq!(failures.len(), 1);
    assert!(
        matches!(&failures[0].error, OpError::PortInUse { port: p } if *p == format!("{port}/tcp"))
    );
    assert_eq!(ask(at(&free)).unwrap(), "b");
    assert!(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok(), "not half of it is held");
    drop(holder);
    rig.serve(&taken);
    assert_eq!(ask(at(&taken)).unwrap(), "a");
}

#[test]
fn a_port_that_a_local_resolver_holds_at_an_address_of_its_own_is_served_at_all_others() {
    let mut rig = Rig::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let spec = spec(protocol, &[named("a")]);
        let port = spec.frontend.port;
        // systemd-resolved occupies port 53 in the same way.
        let stub = SocketAddr::from(([127, 0, 0, 53], port));
        let _holders = (TcpListener::bind(stub), std::net::UdpSocket::bind(stub));
        rig.serve(&spec);
        let served = match protocol {
            Protocol::Tcp => ask(at(&spec)).unwrap() == "a",
            Protocol::Udp => std::net::UdpSocket::bind(at(&spec)).is_err(),
        };
        assert!(served, "{protocol}");
    }
}

#[test]
fn a_port_that_loses_its_address_answers_at_all_addresses() {
    let mut rig = Rig::new();
    let new = spec(Protocol::Tcp, &[named("a")]);
    let mut old = new.clone();
    // No link has this address, as with a floating address that another node holds.
    let address = SocketAddr::from(([127, 0, 0, 200], new.frontend.port));
    old.frontend.address = FrontendAddress::Ip(address.ip());
    rig.serve(&old);
    let ops =
        vec![portolan_plane::Op::Upsert(Arc::new(new)), portolan_plane::Op::Remove(old.frontend)];
    assert!(rig.relay.apply(&portolan_plane::Plan { ops }).is_empty());
    assert_eq!(ask(address).unwrap(), "a");
}

#[test]
fn a_udp_port_that_is_held_is_named_too() {
    let mut rig = Rig::new();
    let spec = spec(Protocol::Udp, &[]);
    let _holder = std::net::UdpSocket::bind(at(&spec)).unwrap();
    let failures = rig.try_serve(&spec);
    assert!(matches!(&failures[0].error, OpError::PortInUse { port } if port.ends_with("/udp")));
}

#[test]
fn a_single_address_is_served_even_before_the_node_has_it() {
    let mut rig = Rig::new();
    let mut spec = spec(Protocol::Tcp, &[named("a")]);
    spec.frontend.address = FrontendAddress::Ip("127.0.0.3".parse().unwrap());
    rig.serve(&spec);
    let port = spec.frontend.port;
    assert_eq!(ask(([127, 0, 0, 3], port).into()).unwrap(), "a");
    assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
    for later in ["192.0.2.1", "2001:db8::1"] {
        spec.frontend.address = FrontendAddress::Ip(later.parse().unwrap());
        rig.serve(&spec);
    }
}

#[test]
fn connections_leave_from_the_source_addresses_in_turn() {
    let backend = server(|mut stream| {
        let peer = stream.peer_addr().unwrap().ip();
        let _ = stream.write_all(peer.to_string().as_bytes());
    });
    let mut spec = spec(Protocol::Tcp, &[backend]);
    // The first address is not configured here, so the relay skips it.
    let addresses = ["192.0.2.9", "127.0.0.5", "127.0.0.6"];
    spec.sources = Some(Sources {
        within: "127.0.0.0/8".parse().unwrap(),
        addresses: addresses.map(|a| a.parse().unwrap()).into(),
    });
    let mut rig = Rig::new();
    rig.serve(&spec);
    let mut from: Vec<_> = (0..6).map(|_| ask(at(&spec)).unwrap()).collect();
    from.sort();
    from.dedup();
    assert_eq!(from, ["127.0.0.5", "127.0.0.6"]);
    assert_eq!(rig.stats().backends[0].2.connect_failures, 0);
}

#[test]
fn connections_beyond_the_limit_are_reset() {
    let mut rig = Rig::with(RelayConfig { tcp_connections: 1, ..Default::default() });
    let spec = spec(Protocol::Tcp, &[echo()]);
    rig.serve(&spec);
    let mut first = connect(at(&spec));
    first.write_all(b"x").unwrap();
    first.read_exact(&mut [0]).unwrap();
    assert!(is_reset(&ask(at(&spec))));
    assert_eq!(rig.refused("limit"), 1);
    drop(first);
    until("there is room again", || {
        // The reset can arrive before `connect` returns.
        TcpStream::connect(at(&spec))
            .is_ok_and(|mut next| next.write_all(b"x").is_ok() && next.read_exact(&mut [0]).is_ok())
    });
}

#[test]
fn neither_a_client_nor_a_service_uses_up_all_connections() {
    let mut rig = Rig::with(RelayConfig { tcp_connections: 9, ..Default::default() });
    // The two frontends belong to different services.
    let [busy, other] = [echo(), echo()].map(|server| spec(Protocol::Tcp, &[server]));
    rig.serve(&busy);
    rig.serve(&other);
    let open = |client: u8, to: &FrontendSpec| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let from = SocketAddr::from(([127, 0, 0, client], 0));
        socket.bind(&from.into()).unwrap();
        socket.connect(&at(to).into()).ok()?;
        let mut stream = TcpStream::from(socket);
        stream.write_all(b"x").ok()?;
        stream.read_exact(&mut [0]).ok().map(|()| stream)
    };
    let greedy: Vec<_> = (0..9).map_while(|_| open(1, &busy)).collect();
    assert_eq!(greedy.len(), 7, "of one client");
    let second = open(2, &busy);
    assert!(second.is_some(), "another client of the service");
    assert!(open(3, &busy).is_none(), "the service has its share");
    assert!(open(3, &other).is_some(), "another service");
}

#[test]
fn a_flow_is_listed_with_its_bytes() {
    let pair = pair();
    let (mut client, mut backend) = pair.open();
    client.write_all(b"four").unwrap();
    backend.read_exact(&mut [0; 4]).unwrap();
    until("its bytes are counted", || pair.rig.relay.flows(1)[0].bytes_in == 4);
    let flows = pair.rig.relay.flows(10);
    assert_eq!(flows.len(), 1);
    assert_eq!(flows[0].client, client.local_addr().unwrap());
    assert_eq!(flows[0].backend, backend.local_addr().unwrap());
    assert_eq!(flows[0].frontend, pair.spec.frontend);
    assert!(pair.rig.relay.flows(0).is_empty());
}

#[test]
fn both_sides_of_a_lasting_connection_are_checked_by_keepalives() {
    let pair = pair();
    for end in <[TcpStream; 2]>::from(pair.open()) {
        let relays = format!("src {} dst {}", end.peer_addr().unwrap(), end.local_addr().unwrap());
        until("the relay's socket has the timer", || {
            let shown = std::process::Command::new("ss").args(["-Htno", &relays]).output().unwrap();
            String::from_utf8_lossy(&shown.stdout).contains("keepalive,1min")
        });
    }
}
