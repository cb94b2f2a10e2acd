//! Outlier ejection: backends that fail are quarantined, and new flows avoid them for a while.

use std::{
    collections::HashSet,
    io::{self, ErrorKind},
    net::IpAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use dashmap::{DashMap, Entry};
use portolan_model::Protocol;
use portolan_plane::Backend;

/// The duration of the first quarantine.
const FIRST_WAIT: Duration = Duration::from_secs(1);
/// The maximum duration of a quarantine. The duration doubles with each failed probe.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// The time that one flow has to probe a backend after its quarantine. Then another flow may try.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The part of a task that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Target {
    /// The task does not answer at all.
    Address(IpAddr),
    /// The task refuses connections on this port.
    Port(IpAddr, Protocol, u16),
}

/// The kind of failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The task is reachable, but the port is closed.
    Refused,
    /// The task does not answer, or there is no route to it.
    Unreachable,
}

impl Fault {
    /// Returns the failure that an error indicates. Returns `None` if the backend is not at fault, for example if this
    /// node has no free file descriptors.
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        match error.kind() {
            ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Some(Self::Refused),
            ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => {
                Some(Self::Unreachable)
            }
            _ => None,
        }
    }
}

#[derive(Debug)]
struct Quarantined {
    until: Instant,
    wait: Duration,
    probing: bool,
}

/// The quarantined backends. All frontends share them.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    targets: DashMap<Target, Quarantined>,
    /// The number of entries. It is usually 0, and then no lock is needed.
    count: AtomicUsize,
    /// The nodes with recent failures of the kind [`Fault::Unreachable`].
    pub(crate) suspects: dashmap::DashSet<portolan_model::NodeId>,
}

impl Quarantine {
    /// Returns true if new flows should avoid this backend.
    pub(crate) fn contains(&self, backend: &Backend, protocol: Protocol, now: Instant) -> bool {
        self.count.load(Ordering::Relaxed) > 0
            && targets(backend, protocol).any(|target| {
                let entry = self.targets.get(&target);
                entry.is_some_and(|entry| now < entry.until)
            })
    }

    /// Claims the right to probe a backend whose quarantine has ended. Returns true for one flow only. If the backend
    /// was not quarantined, returns true for every flow.
    pub(crate) fn claim_probe(&self, backend: &Backend, protocol: Protocol, now: Instant) -> bool {
        self.count.load(Ordering::Relaxed) == 0
            || targets(backend, protocol).all(|target| {
                let Some(mut entry) = self.targets.get_mut(&target) else {
                    return true;
                };
                let free = now >= entry.until;
                // A service such as syslog never answers. So it is enough that it did not refuse the datagrams of the
                // last probe.
                if free && entry.probing && matches!(target, Target::Port(_, Protocol::Udp, _)) {
                    drop(entry);
                    self.forget(target);
                    return true;
                }
                if free {
                    entry.until = now + PROBE_TIMEOUT;
                    entry.probing = true;
                }
                free
            })
    }

    /// Records a failure. If the frontend accepts every port, a refusal does not count: perhaps no task serves this
    /// one.
    pub(crate) fn failed(&self, backend: &Backend, protocol: Protocol, fault: Fault, now: Instant) {
        if fault == Fault::Unreachable {
            self.suspects.insert(backend.node);
        }
        let target = match fault {
            Fault::Unreachable => Target::Address(backend.ip),
            Fault::Refused if backend.port == 0 => return,
            Fault::Refused => Target::Port(backend.ip, protocol, backend.port),
        };
        match self.targets.entry(target) {
            Entry::Vacant(entry) => {
                tracing::debug!(task = backend.name, %protocol, ?fault, wait = ?FIRST_WAIT, "relay avoids a task");
                self.count.fetch_add(1, Ordering::Relaxed);
                entry.insert(Quarantined {
                    until: now + FIRST_WAIT,
                    wait: FIRST_WAIT,
                    probing: false,
                });
            }
            Entry::Occupied(mut entry) => {
                let entry = entry.get_mut();
                // Ignore failures of flows that were already connecting when the quarantine began.
                if entry.probing || now >= entry.until {
                    entry.wait = (entry.wait * 2).min(LONGEST_WAIT);
                    entry.until = now + entry.wait;
                    entry.probing = false;
                    tracing::debug!(task = backend.name, %protocol, ?fault, wait = ?entry.wait, "relay keeps avoiding a task");
                }
            }
        }
    }

    /// Ends the quarantine of a backend that has answered.
    pub(crate) fn answered(&self, backend: &Backend, protocol: Protocol) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        for target in targets(backend, protocol) {
            self.forget(target);
        }
    }

    /// Removes backends that no frontend uses.
    pub(crate) fn retain(&self, known: impl Iterator<Item = IpAddr>) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let known: HashSet<IpAddr> = known.collect();
        let gone: Vec<Target> = self
            .targets
            .iter()
            .map(|entry| *entry.key())
            .filter(|target| match target {
                Target::Address(ip) | Target::Port(ip, ..) => !known.contains(ip),
            })
            .collect();
        for target in gone {
            self.forget(target);
        }
    }

    fn forget(&self, target: Target) {
        if self.targets.remove(&target).is_some() {
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

fn targets(backend: &Backend, protocol: Protocol) -> impl Iterator<Item = Target> {
    [Target::Address(backend.ip), Target::Port(backend.ip, protocol, backend.port)].into_iter()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use portolan_plane::contract;

    use super::*;

    fn backend(port: u16) -> Backend {
        let spec = contract::spec(1, Protocol::Tcp, &[Ipv4Addr::new(10, 0, 0, 1)]);
        Backend { port, ..spec.backends[0].clone() }
    }

    #[test]
    fn one_flow_probes_and_the_wait_doubles_up_to_its_limit() {
        let (quarantine, backend, tcp) = (Quarantine::default(), backend(80), Protocol::Tcp);
        let mut now = Instant::now();
        assert!(quarantine.claim_probe(&backend, tcp, now));
        for wait in [1, 2, 4, 8, 10, 10].map(Duration::from_secs) {
            quarantine.failed(&backend, tcp, Fault::Unreachable, now);
            quarantine.failed(&backend, tcp, Fault::Unreachable, now);
            assert!(quarantine.contains(&backend, tcp, now + wait.mul_f32(0.999)));
            now += wait;
            assert!(!quarantine.contains(&backend, tcp, now));
            assert!(quarantine.claim_probe(&backend, tcp, now), "one flow asks it again");
            assert!(!quarantine.claim_probe(&backend, tcp, now), "and only one");
        }
        quarantine.answered(&backend, tcp);
        assert!(!quarantine.contains(&backend, tcp, now));
    }

    /// A service that only receives datagrams, such as syslog, started a moment too late.
    #[test]
    fn a_port_that_never_answers_leaves_the_quarantine_if_it_does_not_refuse() {
        let (quarantine, backend, udp) = (Quarantine::default(), backend(514), Protocol::Udp);
        let mut now = Instant::now();
        quarantine.failed(&backend, udp, Fault::Refused, now);
        now += FIRST_WAIT;
        assert!(quarantine.claim_probe(&backend, udp, now));
        assert!(!quarantine.claim_probe(&backend, udp, now));
        now += PROBE_TIMEOUT;
        assert!((0..3).all(|_| quarantine.claim_probe(&backend, udp, now)));
    }

    #[test]
    fn a_refusal_concerns_one_port_and_a_timeout_the_whole_task() {
        let (quarantine, now) = (Quarantine::default(), Instant::now());
        quarantine.failed(&backend(80), Protocol::Tcp, Fault::Refused, now);
        assert!(quarantine.contains(&backend(80), Protocol::Tcp, now));
        assert!(!quarantine.contains(&backend(80), Protocol::Udp, now));
        assert!(!quarantine.contains(&backend(81), Protocol::Tcp, now));
        quarantine.failed(&backend(81), Protocol::Udp, Fault::Unreachable, now);
        assert!(quarantine.contains(&backend(82), Protocol::Tcp, now));
    }

    #[test]
    fn a_refusal_on_a_port_that_the_client_chose_does_not_count() {
        let (quarantine, now) = (Quarantine::default(), Instant::now());
        quarantine.failed(&backend(0), Protocol::Tcp, Fault::Refused, now);
        assert!(!quarantine.contains(&backend(0), Protocol::Tcp, now));
    }

    #[test]
    fn removed_backends_leave_the_quarantine() {
        let (quarantine, now) = (Quarantine::default(), Instant::now());
        quarantine.failed(&backend(80), Protocol::Tcp, Fault::Unreachable, now);
        quarantine.retain(std::iter::empty());
        assert!(!quarantine.contains(&backend(80), Protocol::Tcp, now));
    }
}
