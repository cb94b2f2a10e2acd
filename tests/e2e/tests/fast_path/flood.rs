//! A flood of connection requests from forged addresses does not disturb other clients.

use std::{
    io::{Read, Write},
    net::{SocketAddr, SocketAddrV4, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, Plane,
    flood::Forger,
    stream::{both_ends, listen},
};
use portolan_testbed::{Load, LoadOptions, Namespace};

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

fn flood(from: &Namespace, to: SocketAddrV4) -> Result<()> {
    from.enter(|| {
        let mut forger = Forger::open(to)?;
        (0..SYNS).try_for_each(|_| forger.send())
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
