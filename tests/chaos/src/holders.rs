//! Watches which kernels have the floating address, and holds that against the promises in `docs/addresses.md`.

use std::{
    fs::File,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    os::fd::AsFd,
    sync::mpsc::{RecvTimeoutError, Sender, channel},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use portolan_e2e::Cluster;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::schedule::{Event, Fault};

pub(crate) const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 200));
/// The promises are 4 s without a holder, and 5 s with two after a split. The rest is for a machine that runs five agents
/// and all clients.
const WITHOUT: Duration = Duration::from_secs(6);
const HEALED: Duration = Duration::from_secs(7);
/// The time for which two nodes may have the address at a move.
const OVERLAP: Duration = Duration::from_secs(3);

/// The holders from a time on.
type Span = (Duration, Vec<usize>);

pub(crate) struct Holders {
    stop: Sender<()>,
    thread: JoinHandle<Result<Vec<Span>>>,
}

impl Holders {
    /// Adds the address. Call [`Self::watch`] afterwards.
    pub(crate) fn add(cluster: &Cluster) -> Result<()> {
        cluster.cli(0, &["address", "add", &ADDRESS.to_string()])?;
        cluster.wait_holder(ADDRESS).map(drop)
    }

    /// Starts to watch. `now` is the present time on the clock of the faults.
    pub(crate) fn watch(cluster: &Cluster, now: Duration) -> Result<Self> {
        let nodes = (0..cluster.len()).map(|node| File::open(cluster.node(node).path()));
        let (nodes, begin) = (nodes.collect::<Result<Vec<_>, _>>()?, Instant::now());
        let (stop, stopped) = channel();
        let thread = thread::spawn(move || {
            let mut spans: Vec<Span> = Vec::new();
            while stopped.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout)
            {
                let mut holders = Vec::new();
                for (node, netns) in nodes.iter().enumerate() {
                    move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?;
                    holders.extend(UdpSocket::bind((ADDRESS, 0)).is_ok().then_some(node));
                }
                if spans.last().is_none_or(|(_, before)| *before != holders) {
                    spans.push((now + begin.elapsed(), holders));
                }
            }
            spans.push((now + begin.elapsed(), Vec::new()));
            Ok(spans)
        });
        Ok(Self { stop, thread })
    }

    /// Returns the number of changes of the holders, and one line for each broken promise.
    pub(crate) fn check(self, events: &[Event]) -> Result<(usize, Vec<String>)> {
        drop(self.stop);
        let spans = self.thread.join().map_err(|_| anyhow!("the watcher has crashed"))??;
        let near = |at: Duration| {
            events.iter().filter(move |event| event.from <= at && at <= event.until + HEALED)
        };
        let splits = |event: &Event| {
            matches!(event.fault, Fault::Cut | Fault::Cable | Fault::Split | Fault::Death)
        };
        let mut broken = Vec::new();
        for (index, [(from, holders), (until, next)]) in spans.array_windows().enumerate() {
            let lasted = until.saturating_sub(*from);
            let is_wrong = match holders.len() {
                0 => lasted > WITHOUT,
                1 => false,
                _ => lasted > OVERLAP && !near(*until).any(splits),
            };
            let is_last = index + 2 == spans.len();
            let lost = holders.first().filter(|_| holders.len() == 1 && !is_last);
            let has_cause = |node: usize| {
                near(*until).any(|event| {
                    splits(event) || event.fault == Fault::NoTunnel || event.stops_agent(node)
                })
            };
            if is_wrong || lost.is_some_and(|node| !has_cause(*node)) {
                let faults: Vec<String> = near(*until).map(ToString::to_string).collect();
                broken.push(format!("the address is on the nodes {holders:?} from {from:.1?} to {until:.1?}, then on {next:?} [{}]", faults.join("; ")));
            }
        }
        Ok((spans.len().saturating_sub(2), broken))
    }
}
