//! The planes' counters for a service's published ports and virtual addresses, and the clients that came between two readings.

use std::collections::{BTreeMap, BTreeSet};

use forwarding::planes::PlanesStats;
use portolan_api::AffectedClients;
use portolan_model::{Protocol, ServiceId, TaskId};
use portolan_plane::{Frontend, FrontendStats, Held};

/// The counters of one service, by port and then by plane.
#[derive(Debug, Default)]
pub(super) struct Counters(BTreeMap<Frontend, BTreeMap<String, PlaneCounters>>);

#[derive(Debug, Default)]
struct PlaneCounters {
    held: Held,
    /// The clients that were refused for lack of a task.
    refused: u64,
    tasks: BTreeMap<TaskId, TaskCounters>,
}

/// A plane takes a count back if the client succeeds after all, so these can fall.
#[derive(Debug, Clone, Copy, Default)]
struct TaskCounters {
    refused: i64,
    unanswered: i64,
}

impl Counters {
    pub(super) fn by_service(
        stats: &PlanesStats,
        is_selected: impl Fn(&ServiceId) -> bool,
    ) -> BTreeMap<&ServiceId, Self> {
        let mut readings: BTreeMap<&ServiceId, Self> = BTreeMap::new();
        for (plane, stats) in &stats.planes {
            for port in stats.frontends.iter().filter(|port| is_selected(&port.service)) {
                let reading = readings.entry(&port.service).or_default();
                let planes = reading.0.entry(port.frontend.clone()).or_default();
                planes.insert(plane.to_string(), PlaneCounters::of(port));
            }
        }
        readings
    }

    /// Returns the ports that have been read.
    pub(super) fn ports(&self) -> impl Iterator<Item = &Frontend> {
        self.0.keys()
    }

    /// Returns true if the fate of all held clients is known.
    pub(super) fn is_settled(&self) -> bool {
        let mut all = self.0.values().flat_map(BTreeMap::values);
        all.all(|counters| counters.held.waiting + counters.held.unconfirmed == 0)
    }

    /// Adds the clients since an earlier reading. A port's first reading only serves for comparison, because the fast path
    /// keeps counting across a restart. `open_ports` has those of the earlier ports that any service has now.
    pub(super) fn add_since(
        &self,
        earlier: &Self,
        open_ports: &BTreeSet<&Frontend>,
        clients: &mut AffectedClients,
    ) {
        let mut turned_away = 0;
        for (port, planes) in &earlier.0 {
            let Some(present) = self.0.get(port) else {
                // A port that closes takes its counters with it, and refuses the clients that still wait. A port that
                // passes to another service, as in a rename, keeps them.
                if !open_ports.contains(port) {
                    turned_away += planes.values().map(|before| before.held.waiting).sum::<u64>();
                }
                continue;
            };

            for (plane, before) in planes {
                // If only the fast path gives up a port, the relay takes over its clients.
                let Some(now) = present.get(plane) else { continue };
                let was_reopened = now.held.total < before.held.total;
                if was_reopened {
                    turned_away += before.held.waiting;
                    now.add_since(&PlaneCounters::default(), clients);
                } else {
                    now.add_since(before, clients);
                }
            }
        }

        // A client that the stopping task refused is held at its next attempt, so a sum would count it twice.
        clients.failed = clients.failed.max(turned_away);
    }
}

/// Returns the ports that any plane serves.
pub(super) fn open_ports(stats: &PlanesStats) -> BTreeSet<&Frontend> {
    let all = stats.planes.iter().flat_map(|(_, plane)| &plane.frontends);
    all.map(|port| &port.frontend).collect()
}

impl PlaneCounters {
    fn of(port: &FrontendStats) -> Self {
        let without_task = port.refused.iter().filter(|(reason, _)| *reason == "no_backend");
        let is_tcp = port.frontend.protocol == Protocol::Tcp;
        let tasks = port.backends.iter().map(|(task, _, backend)| {
            let unanswered = if is_tcp { backend.outcomes.unanswered } else { 0 };
            (task.clone(), TaskCounters { refused: backend.outcomes.refused, unanswered })
        });

        Self {
            held: port.held,
            refused: without_task.map(|(_, count)| count).sum(),
            tasks: tasks.collect(),
        }
    }

    fn add_since(&self, before: &Self, clients: &mut AffectedClients) {
        clients.held += self.held.total.saturating_sub(before.held.total);
        clients.abandoned += self.held.abandoned.saturating_sub(before.held.abandoned);
        clients.failed = (clients.failed + self.refused).saturating_sub(before.refused);

        for (task, now) in &self.tasks {
            let before = before.tasks.get(task).copied().unwrap_or_default();
            clients.failed = clients.failed.saturating_add_signed(now.refused - before.refused);
            clients.unanswered =
                clients.unanswered.saturating_add_signed(now.unanswered - before.unanswered);
        }
    }
}

#[cfg(test)]
mod tests {
    use portolan_plane::FrontendAddress;

    use super::*;

    const PORT: Frontend =
        Frontend { address: FrontendAddress::Node, port: 8080, protocol: Protocol::Tcp };

    /// Returns a reading of one port, with each plane's total and waiting clients.
    fn reading(planes: &[(&str, u64, u64)]) -> Counters {
        let planes = planes.iter().map(|&(plane, total, waiting)| {
            let held = Held { total, waiting, ..Held::default() };
            (plane.to_owned(), PlaneCounters { held, ..PlaneCounters::default() })
        });
        Counters([(PORT, planes.collect())].into())
    }

    #[test]
    fn waiting_clients_fail_when_their_port_closes() {
        let holding = reading(&[("ebpf", 20, 20), ("relay", 3, 3)]);
        for (case, next, failed) in [
            ("served", reading(&[("ebpf", 20, 0), ("relay", 3, 0)]), 0),
            ("left to the relay", reading(&[("relay", 3, 0)]), 0),
            ("closed", Counters::default(), 23),
            ("closed and reopened", reading(&[("ebpf", 0, 0), ("relay", 0, 0)]), 23),
        ] {
            let mut clients = AffectedClients::default();
            next.add_since(&holding, &next.0.keys().collect(), &mut clients);
            assert_eq!(clients, AffectedClients { failed, ..AffectedClients::default() }, "{case}");
        }

        let mut refused_before = AffectedClients { failed: 5, ..AffectedClients::default() };
        Counters::default().add_since(&holding, &BTreeSet::new(), &mut refused_before);
        assert_eq!(refused_before.failed, 23);

        let mut after_rename = AffectedClients::default();
        Counters::default().add_since(&holding, &[&PORT].into(), &mut after_rename);
        assert_eq!(after_rename, AffectedClients::default());
    }
}
