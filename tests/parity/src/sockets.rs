//! How connections end and fail through a published port. What works with Docker has to work with Portolan.

use std::{
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use anyhow::{Result, anyhow, bail, ensure};
use portolan_testbed::{Protocol, wait_until};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::SockRef;

use crate::{
    answers::{Answer, Answers, Selection, WORKS},
    carrier::Carrier,
    netns::in_parallel,
    workload::{Kind, PUBLIC_PORT, Port, Workload},
    world::{World, wait_for_peer},
};

const TIMEOUT: Duration = Duration::from_secs(3);
/// A UDP port that is published after the probe's own, and at which nothing listens.
const DEAF_PORT: u16 = 81;

/// A trial gets the address of the probe's published port.
type Trial = fn(SocketAddr) -> Result<()>;

const TRIALS: [(&str, Trial); 11] = [
    ("the answer follows a half-close", half_close),
    ("the server's reset arrives", server_reset),
    ("the client's reset arrives", client_reset),
    ("a write fails after the server's close", write_after_close),
    // These are the least size that exceeds the encrypted overlay's MTU, and the most that fits Docker's.
    ("1363 bytes in the first datagram, with DF", |server| echo_unfragmented(server, 1363)),
    ("1422 bytes in the first datagram, with DF", |server| echo_unfragmented(server, 1422)),
    ("1400 bytes in a datagram", |server| echo(server, 1400)),
    ("1472 bytes in a datagram", |server| echo(server, 1472)),
    ("9000 bytes in a datagram", |server| echo(server, 9000)),
    ("60000 bytes in a datagram", |server| echo(server, 60_000)),
    ("ICMP reports a closed UDP port", port_unreachable),
];

/// Clients connect to n1. The task runs on n2, so its packets cross the overlay.
pub(crate) fn workloads() -> Vec<Workload> {
    let server = |name, kind, published| {
        let mut workload = Workload::probe(name, kind).publish(published, PUBLIC_PORT);
        let deaf = Port { number: DEAF_PORT, protocol: Protocol::Udp };
        workload.ports.push((published + 1, deaf));
        workload
    };
    vec![
        server("sockets-task", Kind::Task(1), 8200),
        server("sockets-plain", Kind::Container(0), 8210),
        server("sockets-relayed", Kind::Container(0), 8220).label("portolan.plane=relay"),
    ]
}

pub(crate) fn observe(world: &World, is_selected: Selection) -> Result<Answers> {
    let workloads = workloads();
    let mut ways = Vec::new();
    for workload in workloads.iter().filter(|workload| world.serves(workload)) {
        ways.push((workload, "a client", world.client(), false));
        ways.push((workload, "a process on the node", world.host(0), true));
    }

    let answers = in_parallel(ways, |(workload, source, netns, is_host_process)| {
        let Some((port, _)) = workload.ports.first() else { bail!("no published port") };
        let server = world.cluster.node(0).at(*port);
        let carrier = if world.is_engine_port(workload) {
            Carrier::Engine
        } else {
            let peer = wait_for_peer(&netns, server)?;
            Carrier::from_peer(&world.networks, peer, is_host_process)
        };

        let trials =
            TRIALS.map(|(what, trial)| (format!("{source} -> {}: {what}", workload.name), trial));
        let selected = trials.into_iter().filter(|(question, _)| is_selected(question));
        in_parallel(selected, |(question, trial)| {
            let value = match netns.enter(|| Ok(trial(server)))? {
                Ok(()) => WORKS.to_owned(),
                Err(error) => format!("fails: {}", error.root_cause()),
            };
            Ok((question, Answer { value, carriers: [carrier].into() }))
        })
    })?;
    Ok(answers.into_iter().flatten().collect())
}

/// Returns the trial that a question is about.
pub(crate) fn trial_of(question: &str) -> &str {
    question.split_once(": ").map_or(question, |(_, trial)| trial)
}

fn request(server: SocketAddr, line: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("{line}\n").as_bytes())?;
    Ok(stream)
}

fn half_close(server: SocketAddr) -> Result<()> {
    const BYTES: usize = 200_000;
    let mut stream = request(server, "count")?;
    stream.write_all(&vec![0; BYTES])?;
    stream.shutdown(Shutdown::Write)?;

    let answer = io::read_to_string(stream)?;
    ensure!(answer.trim_end() == BYTES.to_string(), "the server counted {answer:?} bytes");
    Ok(())
}

fn server_reset(server: SocketAddr) -> Result<()> {
    expect_error(request(server, "reset")?.read(&mut [0]), ErrorKind::ConnectionReset)
}

fn client_reset(server: SocketAddr) -> Result<()> {
    static NEXT_TOKEN: AtomicU32 = AtomicU32::new(0);
    let token = NEXT_TOKEN.fetch_add(1, Ordering::Relaxed);
    let stream = request(server, &format!("watch {token}"))?;
    BufReader::new(&stream).read_line(&mut String::new())?;
    SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    drop(stream);

    let end = wait_until(TIMEOUT, "the server notices the end", || {
        let end = io::read_to_string(request(server, &format!("recall {token}"))?)?;
        Ok((!end.is_empty()).then_some(end))
    })?;
    ensure!(end == ErrorKind::ConnectionReset.to_string(), "the server saw {end}");
    Ok(())
}

/// A log shipper reconnects only once a write fails.
fn write_after_close(server: SocketAddr) -> Result<()> {
    let mut stream = request(server, "who")?;
    stream.read_to_end(&mut Vec::new())?;

    let failure = wait_until(TIMEOUT, "a write fails", || Ok(stream.write_all(b"line\n").err()));
    failure.map(drop).map_err(|_| anyhow!("the writes succeed"))
}

fn datagram_socket(server: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT / 3))?;
    Ok(socket)
}

fn echo(server: SocketAddr, bytes: usize) -> Result<()> {
    let socket = datagram_socket(server)?;
    let datagram: Vec<u8> = (0..bytes).map(|index| index as u8).collect();
    let mut buffer = vec![0; bytes + 1];

    // The first datagrams may only teach the two ends the path's MTU.
    for _ in 0..4 {
        let received = socket.send(&datagram).and_then(|_| socket.recv(&mut buffer));
        if let Ok(length) = received {
            ensure!(buffer.get(..length) == Some(&datagram), "the echo differs");
            return Ok(());
        }
    }
    bail!("no echo")
}

/// Sends as QUIC does: without fragments, and whatever ICMP has said about the path.
fn echo_unfragmented(server: SocketAddr, bytes: usize) -> Result<()> {
    let socket = datagram_socket(server)?;
    set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    socket.send(&vec![7; bytes])?;

    let length = socket.recv(&mut vec![0; bytes + 1]).map_err(|_| anyhow!("no echo"))?;
    ensure!(length == bytes, "the echo differs");
    Ok(())
}

fn port_unreachable(mut server: SocketAddr) -> Result<()> {
    server.set_port(server.port() + 1);
    let socket = datagram_socket(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(b"anyone?")?;
    expect_error(socket.recv(&mut [0]), ErrorKind::ConnectionRefused)
}

fn expect_error(result: io::Result<usize>, expected: ErrorKind) -> Result<()> {
    match result {
        Err(error) if error.kind() == expected => Ok(()),
        Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("nothing arrives"),
        Err(error) => Err(error.into()),
        Ok(_) => bail!("the read succeeds"),
    }
}
