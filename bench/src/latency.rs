//! Compares the time of single requests at a fixed rate. The paths take turns with each request.

#![expect(clippy::disallowed_methods, reason = "sleeping sets the rate")]

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use portolan_e2e::Cluster;
use portolan_testbed::Namespace;

use crate::{
    forwarding::{ENTRY, FAR, WITHOUT_MAP, publish, start_cluster},
    load::{Load, Measure, Target},
    machines::{beside, prepare},
    pairs::median,
    proxies,
    routing::{Routing, TASK, Tunnel},
    server::Server,
    table::{origin, print_block, table},
};

/// The time from one request to the next one on any path.
const INTERVAL: Duration = Duration::from_micros(500);
/// The number of requests on each path in a round.
const REQUESTS: u32 = 1000;
const ROUNDS: usize = 7;

pub(crate) fn measure() -> Result<()> {
    let (reference, proxied) = (Routing::build(Tunnel::Vxlan)?, Routing::build(Tunnel::Vxlan)?);
    let translated = Routing::build(Tunnel::Vxlan)?;
    let _haproxy = proxies::haproxy(&proxied.entry, 9000, TASK)?;
    proxies::nft(&translated.entry, 9000, TASK)?;
    let mut cluster = start_cluster(&[WITHOUT_MAP])?;
    let _far = publish(&mut cluster, "far", FAR, 9000, "ebpf")?;
    let _relayed = publish(&mut cluster, "relayed", FAR, 9020, "relay")?;
    let port = |port| Target { client: &cluster.client, address: cluster.node(ENTRY).at(port) };
    port(9000).wait_until_seen(cluster.client.ipv4(), true)?;
    port(9020).wait_until_seen(cluster.client.ipv4(), false)?;
    let paths = [
        ("fast path", port(9000)),
        ("relay", port(9020)),
        ("nftables", Target { client: &translated.client, address: translated.entry.at(9000) }),
        ("HAProxy", Target { client: &proxied.client, address: proxied.entry.at(9000) }),
    ];
    let rows = paths.into_iter().map(|(name, path)| row(name, path, reference.target()));
    let mut rows = rows.collect::<Result<Vec<_>>>()?;
    let changing = || row("fast path, while tasks change", port(9000), reference.target());
    rows.insert(1, while_tasks_change(&cluster, changing)?);
    let head = [
        "time, divided by that of plain routing",
        "request, median",
        "99th percentile",
        "connection with a request, median",
        "99th percentile",
    ];
    print_block("latency", &format!("{}\n{}\n", table(&head, rows), origin()?));
    Ok(())
}

fn row(name: &str, path: Target<'_>, reference: Target<'_>) -> Result<Vec<String>> {
    let mut cells = vec![name.to_owned()];
    for measure in [Measure::Requests, Measure::Connections] {
        let rounds = (0..ROUNDS).map(|_| round(measure, [path, reference]));
        let (mut medians, mut tails): (Vec<f64>, Vec<f64>) = rounds.collect::<Result<_>>()?;
        cells.extend([&mut medians, &mut tails].map(|all| format!("{:.2}", median(all))));
    }
    Ok(cells)
}

/// Returns the first path's median and 99th percentile, each divided by the second one's.
fn round(measure: Measure, [path, reference]: [Target<'_>; 2]) -> Result<(f64, f64)> {
    let begin = Instant::now() + 100 * INTERVAL;
    let times = |target: Target<'_>, turn: u32| {
        target.client.enter(|| {
            let mut load = Load::single(measure, target.address)?;
            let time = |number: u32| {
                let due = begin + (2 * number + turn) * INTERVAL;
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let sent = Instant::now();
                load.step().map(|()| sent.elapsed().as_secs_f64())
            };
            let mut all = (0..REQUESTS).map(time).collect::<Result<Vec<_>>>()?;
            // This also sorts them.
            let middle = median(&mut all);
            Ok((middle, all.get(all.len() * 99 / 100).copied().unwrap_or(f64::NAN)))
        })
    };
    let (own, other) = beside(|| times(path, 0), || times(reference, 1))?;
    Ok((own.0 / other.0, own.1 / other.1))
}

/// Does some work while a second task of the service `far` keeps arriving and draining.
fn while_tasks_change<T>(cluster: &Cluster, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let is_over = AtomicBool::new(false);
    let start = |number: usize| -> Result<(Server, Namespace)> {
        let netns = cluster.lab.task(&format!("t{number}"))?;
        prepare(&cluster.lab, &[&netns])?;
        Ok((Server::start(&netns)?, netns))
    };
    let change = || {
        // Drained tasks keep serving their open connections.
        let mut drained = Vec::new();
        for number in (0..100).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let (server, netns) = start(number)?;
            let task = cluster.add_task(netns, FAR, "far_far")?;
            cluster.wait_healthy(ENTRY, "far_far", 2)?;
            cluster.cli(FAR, &["task", "drain", &task.id])?;
            cluster.wait_healthy(ENTRY, "far_far", 1)?;
            drained.push((server, task));
        }
        Ok(drained)
    };
    let work = || {
        let done = work();
        is_over.store(true, Ordering::Relaxed);
        done
    };
    Ok(beside(work, change)?.0)
}
