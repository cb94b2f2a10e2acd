//! Counts the real clients that are served while forged ones open connections.

#![expect(
    clippy::disallowed_methods,
    reason = "sleeping sets the flood's share of the CPU, and its length"
)]

use std::{
    net::SocketAddrV4,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use portolan_e2e::{Cluster, flood::Forger};
use portolan_testbed::{Load, LoadOptions, Namespace};

use super::ENTRY;
use crate::machines::{beside, shell};

/// The flood sends for this long, and then pauses for as long. Its thread also does the work of the nodes.
const BURST: Duration = Duration::from_millis(5);
/// The time for which the flood runs before the clients begin, and then with them.
const LEAD: Duration = Duration::from_secs(4);
const LENGTH: Duration = Duration::from_secs(3);
/// A client that has to repeat its SYN counts as not served.
const PROMPT: Duration = Duration::from_millis(900);

/// Returns the row of a published port. `forger` is a machine beside the nodes.
pub(super) fn row(
    name: &str,
    cluster: &Cluster,
    forger: &Namespace,
    port: u16,
) -> Result<Vec<String>> {
    let entry = cluster.node(ENTRY);
    // The nodes check sources, and answer the forged ones. Those answers end at the client's machine.
    shell(entry, &format!("ip route replace 198.18.0.0/15 via {}", cluster.client.ipv4()))?;
    let (begin, is_over) = (Instant::now(), AtomicBool::new(false));
    let flood = || {
        forger.enter(|| {
            let mut forger = Forger::open(SocketAddrV4::new(entry.ipv4(), port))?;
            while !is_over.load(Ordering::Relaxed) {
                let burst = Instant::now();
                while burst.elapsed() < BURST {
                    forger.send()?;
                }
                thread::sleep(BURST);
            }
            Ok(f64::from(forger.sent()) / begin.elapsed().as_secs_f64())
        })
    };
    let clients = || {
        thread::sleep(LEAD);
        let options = LoadOptions::per_second(60).total_timeout(PROMPT).connect_timeout(PROMPT);
        let load = Load::start(&cluster.client, &entry.at(port).to_string(), options)?;
        thread::sleep(LENGTH);
        load.stop()
    };
    let clients = || {
        let report = clients();
        is_over.store(true, Ordering::Relaxed);
        report
    };
    let (report, rate) = beside(clients, flood)?;
    let (all, failed) = (report.requests, report.failures.len());
    let row = vec![name.to_owned(), format!("{rate:.0}"), format!("{} of {all}", all - failed)];
    eprintln!("{row:?}");
    Ok(row)
}
