//! The times in which the published ports of a service have no healthy task, and the clients that come meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use forwarding::planes::PlanesStats;
use portolan_api::{AffectedClients, Event};
use portolan_model::{
    Availability, NodeId, Protocol, ServiceId, ServiceState, ServiceView, Snapshot, TaskId,
};
use serde::{Deserialize, Serialize};

use crate::{
    downtime::touched,
    event::{self, Kind},
};

/// The longest time after an outage in which held clients may still turn out to have given up.
const AFTERMATH_MS: u64 = 60_000;
/// The most nodes that an event names.
const MAX_NODES: usize = 3;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outages(BTreeMap<ServiceId, Outage>);

#[derive(Debug, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent facts")]
struct Outage {
    /// The event of its beginning.
    began: Event,
    ended_ms: Option<u64>,
    clients: AffectedClients,
    /// The last reading.
    #[serde(skip)]
    counters: Counters,
    /// True if the node has had no agent for a part of it. It may have ended meanwhile, and another may have begun.
    #[serde(default)]
    has_gap: bool,
    /// True if the agent has found it at its start, when tasks may only be starting. Only its clients are recorded then.
    #[serde(default)]
    is_tentative: bool,
    /// True if it began before the agent's start, at an unknown time.
    #[serde(default)]
    is_adopted: bool,
    /// True if it has ended because the service's ports were closed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_unpublished: bool,
}

/// The numbers of held, failed, unanswered and abandoned clients, by plane and port, and then by task. `None` stands for those that reached no task.
type Counters = BTreeMap<String, BTreeMap<Option<TaskId>, [i64; 4]>>;

impl Outages {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes that the node has had no agent for a while, so it cannot tell when its outages have ended meanwhile.
    pub(crate) fn resume_after_gap(&mut self) {
        self.0.values_mut().for_each(|it| it.has_gap = true);
    }

    /// Returns the outages that begin or end with a snapshot.
    pub(crate) fn follow(
        &mut self,
        before: Option<&Snapshot>,
        after: &Snapshot,
        now: u64,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for (id, outage) in self.0.iter_mut().filter(|(_, it)| it.ended_ms.is_none()) {
            let text = match published_state(after, id) {
                Some(ServiceState::Serving) => "has a healthy task again",
                Some(ServiceState::ScaledToZero) => "is scaled to 0, which ends its outage",
                None => {
                    outage.is_unpublished = true;
                    "is no longer published, so further clients are refused and not counted"
                }
                Some(_) => continue,
            };
            outage.ended_ms = Some(now);
            if outage.is_tentative {
                continue;
            }
            if outage.has_gap {
                let text = format!("{text}, {}", event::UNWATCHED);
                events.push(outage.event(Kind::OutageEnded, &text, now));
                continue;
            }
            let lasted_ms = (!outage.is_adopted).then(|| now.saturating_sub(outage.began.time_ms));
            events.push(Event { lasted_ms, ..outage.event(Kind::OutageEnded, text, now) });
        }
        let Some(before) = before else { return events };
        for view in touched(before, after) {
            let id = &view.service.id;
            if published_state(before, id) == Some(ServiceState::Serving)
                && published_state(after, id)
                    .is_some_and(|state| state.is_down() || state == ServiceState::Idle)
            {
                let began = loss(before, after, view, now);
                let earlier = self.0.remove(id);
                events.extend(earlier.as_ref().and_then(Outage::toll));
                events.push(began.clone());
                let counters = earlier.map(|it| it.counters).unwrap_or_default();
                self.0.insert(id.clone(), Outage { counters, ..Outage::new(began) });
            }
        }
        events
    }

    /// Begins to count the clients of the services that have no task when the agent starts. Returns the counts of their
    /// earlier outages.
    pub(crate) fn adopt(&mut self, first: &Snapshot, now: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for (id, view) in &first.services {
            let is_known = self.0.get(id).is_some_and(|it| it.ended_ms.is_none());
            if !is_known && published_state(first, id).is_some_and(ServiceState::is_down) {
                let text = "has no healthy task when the agent starts".to_owned();
                let began = Kind::OutageBegan.of_service(view, text, now);
                let outage = Outage { is_tentative: true, is_adopted: true, ..Outage::new(began) };
                events.extend(self.0.insert(id.clone(), outage).and_then(|it| it.toll()));
            }
        }
        events
    }

    /// Returns those of these outages that still last.
    pub(crate) fn confirm(&mut self, now: &Snapshot) -> Vec<Event> {
        let mut events = Vec::new();
        self.0.retain(|id, outage| {
            if !outage.is_tentative || outage.ended_ms.is_some() {
                return true;
            }
            let lasts = published_state(now, id).is_some_and(ServiceState::is_down);
            outage.is_tentative = false;
            events.extend(lasts.then(|| outage.began.clone()));
            lasts
        });
        events
    }

    /// Adds the clients since the last reading. Returns the counts of the outages that are over.
    pub(crate) fn count(&mut self, stats: &PlanesStats, now: u64) -> Vec<Event> {
        let mut readings: BTreeMap<&ServiceId, (Counters, u64)> = BTreeMap::new();
        for (plane, all) in &stats.planes {
            for it in all
                .frontends
                .iter()
                .filter(|it| it.frontend.is_published() && self.0.contains_key(&it.service))
            {
                let (counters, waiting) = readings.entry(&it.service).or_default();
                let refused: u64 = it
                    .refused
                    .iter()
                    .filter(|(why, _)| *why == "no_backend")
                    .map(|(_, count)| count)
                    .sum();
                let counters = counters.entry(format!("{plane} {}", it.frontend)).or_default();
                counters.insert(
                    None,
                    [
                        it.held.total.cast_signed(),
                        refused.cast_signed(),
                        0,
                        it.held.abandoned.cast_signed(),
                    ],
                );
                for (task, _, backend) in &it.backends {
                    let unanswered = if it.frontend.protocol == Protocol::Tcp {
                        backend.outcomes.unanswered
                    } else {
                        0
                    };
                    counters
                        .insert(Some(task.clone()), [0, backend.outcomes.refused, unanswered, 0]);
                }
                *waiting += it.held.waiting + it.held.unconfirmed;
            }
        }
        let mut events = Vec::new();
        self.0.retain(|id, outage| {
            let (counters, waiting) = readings.remove(id).unwrap_or_default();
            for (port, rows) in &counters {
                // The first reading of a port only serves for comparison. The fast path keeps counting across a restart.
                let Some(before) = outage.counters.get(port) else { continue };
                for (task, [held, failed, unanswered, abandoned]) in rows {
                    let [old_held, old_failed, old_unanswered, old_abandoned] =
                        before.get(task).copied().unwrap_or_default();
                    let clients = &mut outage.clients;
                    clients.held += (held - old_held).max(0).cast_unsigned();
                    clients.abandoned += (abandoned - old_abandoned).max(0).cast_unsigned();
                    clients.failed = clients.failed.saturating_add_signed(failed - old_failed);
                    clients.unanswered =
                        clients.unanswered.saturating_add_signed(unanswered - old_unanswered);
                }
            }
            outage.counters = counters;
            let is_over =
                outage.ended_ms.is_some_and(|end| waiting == 0 || now.abs_diff(end) > AFTERMATH_MS);
            events.extend(outage.toll().filter(|_| is_over));
            !is_over
        });
        events
    }

    /// Returns the counts of the outages that are not over.
    pub(crate) fn pending(&self) -> impl Iterator<Item = Event> {
        self.0.values().filter_map(Outage::toll)
    }
}

impl Outage {
    fn new(began: Event) -> Self {
        Self {
            began,
            ended_ms: None,
            clients: AffectedClients::default(),
            counters: Counters::new(),
            has_gap: false,
            is_tentative: false,
            is_adopted: false,
            is_unpublished: false,
        }
    }

    fn event(&self, kind: Kind, text: &str, time_ms: u64) -> Event {
        kind.event(self.began.subject.clone(), self.began.names.clone(), text.to_owned(), time_ms)
    }

    fn toll(&self) -> Option<Event> {
        let text = if self.is_tentative {
            "clients while it had no healthy task after the agent's start"
        } else if self.is_unpublished {
            "clients until its ports were closed, without those refused since"
        } else if self.ended_ms.is_some() {
            "clients during that outage"
        } else {
            "clients during this outage so far"
        };
        let event =
            self.event(Kind::OutageClients, text, self.ended_ms.unwrap_or(self.began.time_ms));
        (self.clients != AffectedClients::default())
            .then_some(Event { clients: Some(self.clients), ..event })
    }
}

/// Returns the state of a service that has published ports. One closed port among others has the events of its problem, and
/// must not hide a later outage of the others.
fn published_state(snapshot: &Snapshot, id: &ServiceId) -> Option<ServiceState> {
    let view = snapshot.services.get(id).filter(|view| !view.ports.is_empty())?;
    Some(match snapshot.service_state(view) {
        ServiceState::PartlyClosed => ServiceState::Serving,
        other => other,
    })
}

/// Describes the beginning of an outage: the ports, and where the last tasks were.
fn loss(before: &Snapshot, after: &Snapshot, view: &ServiceView, now: u64) -> Event {
    let dead = view.ports.iter().filter(|port| {
        port.pairs().any(|(number, _)| {
            after.port_availability(view, port, number) != Availability::Listening
        })
    });
    let ports = event::ports(dead).join(", ");
    let earlier = before.services.get(&view.service.id).into_iter();
    let tasks = earlier
        .flat_map(|view| before.tasks_behind(view))
        .filter(|task| task.is_in_rotation() || task.stands_in(Protocol::Tcp));
    let ids: BTreeSet<NodeId> = tasks.map(|task| task.node).collect();
    let nodes: Vec<String> = ids.iter().take(MAX_NODES).map(|id| after.describe_node(id)).collect();
    let detail = match after.service_state(view) {
        ServiceState::PortClosed | ServiceState::NeverListened => ": it does not listen",
        _ => "",
    };
    let text =
        format!("has lost its last healthy task for {ports}, on {}{detail}", nodes.join(", "));
    let mut event = Kind::OutageBegan.of_service(view, text, now);
    event.names.extend(ids.iter().take(MAX_NODES).map(|id| before.node_name(id)));
    event
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_ends_also_after_a_restart() {
        let up = portolan_fixtures::context().snapshot;
        let down = Snapshot { tasks: imbl::OrdMap::new(), ..Snapshot::clone(&up) };
        let mut outages = Outages::default();
        assert_eq!(outages.follow(None, &down, 1000), []);
        assert_eq!(outages.follow(Some(&down), &up, 2000), []);
        assert_eq!(
            outages.follow(Some(&up), &down, 3000)[0].text,
            "has lost its last healthy task for 8080/tcp, 9090/udp, on n1"
        );
        let mut outages: Outages =
            serde_json::from_value(serde_json::to_value(outages).unwrap()).unwrap();
        assert_eq!(outages.follow(None, &up, 9000)[0].line(), "has a healthy task again after 6 s");
        assert_eq!(outages.count(&PlanesStats::default(), 9000), []);
        assert!(outages.is_empty());
    }

    #[test]
    fn an_agent_that_starts_during_an_outage_counts_its_clients_at_once() {
        let up = portolan_fixtures::context().snapshot;
        let mut down = Snapshot::clone(&up);
        for id in up.tasks.keys() {
            down.tasks[id].state = portolan_model::TaskState::Starting;
        }
        let adopted = || {
            let mut outages = Outages::default();
            outages.adopt(&down, 0);
            outages.0.values_mut().for_each(|it| it.clients.failed = 50);
            outages
        };
        let mut short = adopted();
        assert_eq!(short.follow(Some(&down), &up, 9000), []);
        assert_eq!(short.confirm(&up), []);
        let toll = short.count(&PlanesStats::default(), 9000);
        assert_eq!(toll[0].clients.unwrap().failed, 50);
        let mut long = adopted();
        assert_eq!(long.confirm(&down)[0].text, "has no healthy task when the agent starts");
        assert_eq!(long.follow(Some(&down), &up, 60_000)[0].line(), "has a healthy task again");
    }

    #[test]
    fn the_absence_of_an_agent_does_not_lengthen_an_outage() {
        let up = portolan_fixtures::context().snapshot;
        let down = Snapshot { tasks: imbl::OrdMap::new(), ..Snapshot::clone(&up) };
        let mut outages = Outages::default();
        outages.follow(Some(&up), &down, 0);
        outages.resume_after_gap();
        let mut outages: Outages =
            serde_json::from_value(serde_json::to_value(outages).unwrap()).unwrap();
        assert_eq!(
            outages.follow(None, &up, 3_600_000)[0].line(),
            "has a healthy task again, perhaps since earlier: this node was without an agent meanwhile"
        );
    }
}
