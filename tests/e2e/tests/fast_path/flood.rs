//! A flood of connection requests from forged addresses does not disturb other clients.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, Plane,
    stream::{both_ends, listen},
};
use portolan_testbed::{Load, LoadOptions, Namespace};
use socket2::{Domain, Protocol, Socket, Type};

/// Several times as many as a flow table has entries.
const SYNS: u32 = 250_000;
/// The number of connections that carry data all the time, and of those that carry none during the
/// flood.
const CONNECTIONS: usize = 1000;
/// The most that an agent's memory may grow, in KiB.
const GROWTH: u64 = 16 * 1024;

/// Both ends of a connection: the client's, and the task's.
type Ends = (TcpStream, TcpStream);

/// Sends a byte in both directions.
fn exchange((client, task): &mut Ends) -> Result<()> {
    client.write_all(b"x").context("write")?;
    task.read_exact(&mut [0]).context("read")?;
    task.write_all(b"x").context("write")?;
    client.read_exact(&mut [0]).context("read")
}

/// Returns the Internet checksum of 16-bit words (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let (pairs, _) = bytes.as_chunks();
    let words = pairs.iter().map(|pair| u32::from(u16::from_be_bytes(*pair)));
    let sum = words.sum::<u32>();
    let sum = (sum & 0xffff) + (sum >> 16);
    !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap_or_default()
}

/// Returns the `number`th connection request, in an IPv4 packet from 198.18.0.0/15 (RFC 2544).
fn syn(number: u32, to: SocketAddrV4) -> [u8; 40] {
    let from = Ipv4Addr::from(u32::from(Ipv4Addr::new(198, 18, 0, 0)) + number % (1 << 17));
    let mut packet = [0; 40];
    // The kernel adds the length and the checksum of the IPv4 header.
    packet[..10].copy_from_slice(&[0x45, 0, 0, 0, 0, 0, 0, 0, 64, 6]);
    packet[12..16].copy_from_slice(&from.octets());
    packet[16..20].copy_from_slice(&to.ip().octets());
    let port = 1024 + u16::try_from(number >> 17).unwrap_or_default();
    packet[20..22].copy_from_slice(&port.to_be_bytes());
    packet[22..24].copy_from_slice(&to.port().to_be_bytes());
    packet[24..28].copy_from_slice(&number.to_be_bytes());
    // A header of 20 bytes, SYN, and a window.
    packet[32..36].copy_from_slice(&[0x50, 0x02, 0xff, 0xff]);
    // The checksum covers the addresses, the protocol and the length, too.
    let mut covered = packet[12..40].to_vec();
    covered.extend([0, 6, 0, 20]);
    packet[36..38].copy_from_slice(&checksum(&covered).to_be_bytes());
    packet
}

fn flood(from: &Namespace, to: SocketAddrV4) -> Result<()> {
    from.enter(|| {
        // With `IPPROTO_RAW` the sender writes the IPv4 header, too (raw(7)).
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255)))?;
        for number in 0..SYNS {
            socket.send_to(&syn(number, to), &SocketAddr::V4(to).into())?;
        }
        Ok(())
    })
}

/// Returns the memory that an agent uses, in KiB.
fn memory(cluster: &mut Cluster, node: usize) -> Result<u64> {
    let pid = cluster.agent(node)?.pid();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    Ok(kib.context("no VmRSS")?.parse()?)
}

#[test]
fn forged_connection_requests_disturb_no_client() -> Result<()> {
    let mut cluster = Cluster::with_stack(
        "flood",
        Options::nodes(2).plane(Plane::Ebpf),
        "services: {web: {ports: ['8080:80']}, held: {ports: ['9000:90']}}\n",
    )?;
    let _tasks = [cluster.whoami("a1", 0, "web")?, cluster.whoami("a2", 1, "web")?];
    let netns = cluster.lab.task("h1")?;
    let listener = listen(&netns, 90)?;
    let _held = cluster.add_task(netns, 1, "held")?;
    cluster.wait_served("web", 2)?;
    cluster.wait_served("held", 1)?;
    let (web, held) = (cluster.node(0).at(8080), cluster.node(0).at(9000));
    let connections = |count: usize| -> Result<Vec<Ends>> {
        let mut ends: Vec<Ends> = (0..count)
            .map(|_| both_ends(&cluster.client, held, &listener))
            .collect::<Result<_>>()?;
        ends.iter_mut().try_for_each(exchange)?;
        Ok(ends)
    };
    let (mut busy, mut quiet) = (connections(CONNECTIONS)?, connections(CONNECTIONS)?);
    let before = [memory(&mut cluster, 0)?, memory(&mut cluster, 1)?];

    let load = Load::start(&cluster.client, &web.to_string(), LoadOptions::per_second(100))?;
    let attacker = cluster.lab.client("c2")?;
    let over = AtomicBool::new(false);
    let rounds = thread::scope(|scope| -> Result<u32> {
        let exchanges = scope.spawn(|| {
            let mut rounds = 0;
            while !over.load(Ordering::Relaxed) {
                busy.iter_mut().try_for_each(exchange)?;
                rounds += 1;
            }
            anyhow::Ok(rounds)
        });
        let SocketAddr::V4(to) = web else {
            anyhow::bail!("{web} is not IPv4");
        };
        let flooded = flood(&attacker, to);
        over.store(true, Ordering::Relaxed);
        let rounds = exchanges.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        flooded.and(rounds.context("a busy connection"))
    })?;
    ensure!(rounds > 1, "the busy connections exchanged {rounds} times");
    quiet.iter_mut().try_for_each(exchange).context("a quiet connection")?;
    let report = load.stop()?;
    ensure!(
        report.requests > 100 && report.failures.len() * 100 <= report.requests,
        "{} of {} new connections failed: {:?}",
        report.failures.len(),
        report.requests,
        report.failures.first()
    );
    for (node, before) in before.into_iter().enumerate() {
        let after = memory(&mut cluster, node)?;
        ensure!(
            after < before + GROWTH,
            "the memory of n{} grew from {before} to {after} KiB",
            node + 1
        );
    }
    Ok(())
}
