//! Describes trace events with the cluster's names of nodes and tasks, and with wall-clock times.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use base::Inputs;
use portolan_api::{TraceHop, TraceSide, TraceVerdict};
use portolan_ebpf::{Counter, Program, TaskLocation, TraceEvent, Verdict};
use portolan_model::{Snapshot, ipv6_of};
use rustix::time::{ClockId, clock_gettime};

/// The TCP flags and their bits.
const FLAGS: [(u8, &str); 6] =
    [(2, "SYN"), (16, "ACK"), (1, "FIN"), (4, "RST"), (8, "PSH"), (32, "URG")];

/// The data from which events get their names and times.
pub(super) struct Names {
    node: String,
    snapshot: Arc<Snapshot>,
    /// The names of tasks by address.
    tasks: BTreeMap<IpAddr, String>,
    /// The start of the monotonic clock, in wall-clock time.
    began: SystemTime,
}

impl Names {
    pub(super) fn new(inputs: &Inputs) -> Self {
        Self::of(inputs.config.name.clone(), inputs.snapshot(), began())
    }

    /// Updates the names and the clock.
    pub(super) fn renew(&mut self, inputs: &Inputs) {
        let snapshot = inputs.snapshot();
        if Arc::ptr_eq(&snapshot, &self.snapshot) {
            // The wall clock may have been set.
            self.began = began();
        } else {
            *self = Self::new(inputs);
        }
    }

    fn of(node: String, snapshot: Arc<Snapshot>, began: SystemTime) -> Self {
        let tasks = snapshot.tasks.values().flat_map(|view| {
            let name = snapshot.task_name(&view.task);
            let networks = &snapshot.networks;
            let ips = view.task.endpoints.iter().flat_map(move |endpoint| {
                let network = networks.get(&endpoint.network);
                let ipv6 = network.and_then(|view| match endpoint.ip {
                    IpAddr::V4(ip) => Some(ipv6_of(view.network.vni, ip).into()),
                    IpAddr::V6(_) => None,
                });
                [endpoint.ip].into_iter().chain(ipv6)
            });
            ips.map(move |ip| (ip, name.clone()))
        });
        Self { node, tasks: tasks.collect(), snapshot, began }
    }

    /// Converts an event for the user.
    pub(super) fn hop(&self, event: TraceEvent) -> TraceHop {
        let said = self.said(&event);
        let flags = FLAGS.iter().filter(|(bit, _)| event.tcp_flags & bit != 0);
        TraceHop {
            time: rfc3339(self.began + event.at),
            node: self.node.clone(),
            cpu: event.cpu,
            link: event.link,
            side: match event.program {
                Program::FromOutside => TraceSide::Outside,
                Program::FromMesh => TraceSide::Tunnel,
                Program::FromTask => TraceSide::Task,
            },
            protocol: event.protocol,
            from: end(event.before.from),
            to: end(event.before.to),
            from_after: end(event.after.from),
            to_after: end(event.after.to),
            length: event.length,
            flags: flags.map(|(_, name)| (*name).to_owned()).collect(),
            icmp_error: event.icmp_error,
            first: event.first,
            verdict: said.verdict,
            reason: said.reason.map(|counter| counter.name.to_owned()),
            meaning: said.reason.map(|counter| counter.meaning.to_owned()),
            task: said.task,
            peer: said.peer,
        }
    }

    fn said(&self, event: &TraceEvent) -> Said {
        let (to, from) = (event.after.to, event.before.from);
        let said = |verdict| Said { verdict, reason: None, task: None, peer: None };
        match &event.verdict {
            Verdict::Forwarded { target, location } => Said {
                task: self.task(&target.name, to),
                peer: self.peer(*location),
                ..said(TraceVerdict::Forwarded)
            },
            Verdict::GivenBack { target, location } => Said {
                task: self.task(&target.name, from),
                peer: self.peer(*location),
                ..said(TraceVerdict::GivenBack)
            },
            Verdict::Delivered { node } => Said {
                task: self.task("", to),
                peer: Some(self.node_at(*node)),
                ..said(TraceVerdict::Delivered)
            },
            Verdict::SentBack { node } => Said {
                task: self.task("", from),
                peer: Some(self.node_at(*node)),
                ..said(TraceVerdict::SentBack)
            },
            Verdict::Left(reason) => Said { reason: *reason, ..said(TraceVerdict::Left) },
            Verdict::Dropped(reason) => Said { reason: *reason, ..said(TraceVerdict::Dropped) },
            Verdict::Redirected => said(TraceVerdict::Redirected),
        }
    }

    /// Returns the name of a task from the fast path, or else looks it up by address.
    fn task(&self, name: &str, at: SocketAddr) -> Option<String> {
        if !name.is_empty() {
            return Some(name.to_owned());
        }
        self.tasks.get(&at.ip()).cloned()
    }

    /// Returns the name of the node at the other end of a tunnel, or `None` if the task is on this
    /// node.
    fn peer(&self, location: TaskLocation) -> Option<String> {
        match location {
            TaskLocation::Here => None,
            TaskLocation::Tunnel(node) => Some(self.node_at(node)),
        }
    }

    fn node_at(&self, label: Ipv4Addr) -> String {
        let nodes = self.snapshot.nodes.values().chain(self.snapshot.away.values());
        let mut found = nodes.filter(|node| node.label() == Some(label));
        found.next().map_or_else(|| label.to_string(), |node| node.name.clone())
    }
}

/// The meaning of a verdict.
struct Said {
    verdict: TraceVerdict,
    reason: Option<Counter>,
    task: Option<String>,
    peer: Option<String>,
}

fn end(end: SocketAddr) -> String {
    match end.port() {
        0 => end.ip().to_string(),
        _ => end.to_string(),
    }
}

fn began() -> SystemTime {
    let monotonic = clock_gettime(ClockId::Monotonic);
    let since = Duration::new(monotonic.tv_sec.cast_unsigned(), monotonic.tv_nsec as u32);
    SystemTime::now().checked_sub(since).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Formats a time according to RFC 3339, in UTC with nanoseconds.
fn rfc3339(time: SystemTime) -> String {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let (days, second) = (since.as_secs() / 86_400, since.as_secs() % 86_400);
    let (year, month, day) = date(days);
    format!(
        "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{:09}Z",
        second / 3600,
        second / 60 % 60,
        second % 60,
        since.subsec_nanos()
    )
}

/// Converts a number of days since 1970-01-01 to a date. The calculation uses years that begin in
/// March, after the leap day.
fn date(days: u64) -> (u64, u64, u64) {
    let days = days + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    (year, month, day)
}

#[cfg(test)]
mod tests;
