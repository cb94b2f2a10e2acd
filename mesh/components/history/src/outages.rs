//! The times in which a service has no healthy task, and the clients that come to its published ports and virtual addresses meanwhile.

mod counters;

use std::collections::{BTreeMap, BTreeSet};

use forwarding::planes::{PlanesStats, Selection};
use portolan_api::{AffectedClients, Event, Loss, Uncounted};
use portolan_model::{
    Availability, NodeId, NodeState, Protocol, ServiceId, ServiceState, ServiceView, Snapshot,
    Standing, TaskState,
};
use serde::{Deserialize, Serialize};

use crate::{
    changes::{Expectation, TaskFacts},
    downtime::touched,
    event::{self, Kind},
};
use counters::Counters;

/// The longest time after an outage in which held clients may still turn out to have given up.
const AFTERMATH_MS: u64 = 60_000;
/// The most nodes that an event names.
const MAX_NODES: usize = 3;
/// The shortest gap of a service without ports that counts. The records of two nodes may arrive in either order, and a stopping
/// task still answers for this long.
const MIN_GAP_MS: u64 = 2000;
/// The time within which Swarm replaces a server's task. A later successor may be the next run of a job.
const REPLACEMENT_MS: u64 = 30_000;
/// The time within which a manager learns that a task has failed.
const VERDICT_MS: u64 = 120_000;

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
    /// True if this agent has counted its clients from the beginning.
    #[serde(default, skip)]
    is_counted_throughout: bool,
    /// The published ports at the beginning, such as `8080/tcp`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<String>,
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
    /// True if the service had no published port at the beginning.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_internal: bool,
    /// True if it had virtual addresses then, whose callers are counted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_vips: bool,
    /// Set while the gap may only be the pause between two runs of a job. Nothing is recorded until that is ruled out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unconfirmed: Option<UnconfirmedGap>,
}

/// The end of the last task of a service without ports.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct UnconfirmedGap {
    /// True if Swarm has stopped the task, as in an update.
    was_stopped: bool,
}

impl Outages {
    /// Returns true unless all outages only wait for a task. Those of services without frontends have no clients to count.
    pub(crate) fn need_polling(&self) -> bool {
        let mut outages = self.0.values();
        outages.any(|outage| {
            outage.has_frontends() || outage.unconfirmed.is_some() || outage.ended_ms.is_some()
        })
    }

    /// Returns the frontends whose counters [`Self::count`] needs. A port may have passed to another service.
    pub(crate) fn selection(&self) -> Selection {
        let ports = self.0.values().flat_map(|outage| outage.counters.ports());
        Selection {
            services: self.0.keys().cloned().collect(),
            frontends: ports.cloned().collect(),
        }
    }

    pub(crate) fn has_unconfirmed_gap(&self) -> bool {
        self.0.values().any(|outage| outage.has_vips && outage.unconfirmed.is_some())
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
        facts: &dyn TaskFacts,
        now: u64,
    ) -> Vec<Event> {
        let mut events = self.resolve_gaps(after, facts, now);
        events.extend(self.end(after, now));
        events.extend(before.into_iter().flat_map(|before| self.begin(before, after, facts, now)));
        events
    }

    /// Returns the beginnings of the gaps that have turned out to be outages, and forgets those that have not.
    fn resolve_gaps(&mut self, after: &Snapshot, facts: &dyn TaskFacts, now: u64) -> Vec<Event> {
        let mut events = Vec::new();
        self.0.retain(|id, outage| {
            let Some(gap) = outage.unconfirmed else { return true };
            let lasted_ms = now.saturating_sub(outage.began.time_ms);
            let has_successor = after.tasks_of(id).any(|task| task.state != TaskState::Draining);
            let has_callers = outage.clients != AffectedClients::default();
            let is_outage = match facts.expectation(id) {
                // Only a manager knows what the Swarm wants, but any node sees its own callers wait or fail.
                None if outage.has_vips => false,
                None | Some(Expectation::MayEnd) => return false,
                Some(Expectation::Runs) => {
                    gap.was_stopped || has_successor && lasted_ms <= REPLACEMENT_MS
                }
                Some(Expectation::Fails) => true,
            };
            if has_callers || is_outage && lasted_ms >= MIN_GAP_MS {
                outage.unconfirmed = None;
                events.push(outage.began.clone());
                return true;
            }
            lasted_ms < VERDICT_MS && state(after, id) != Some(ServiceState::Serving)
        });
        events
    }

    fn end(&mut self, after: &Snapshot, now: u64) -> Vec<Event> {
        let mut events = Vec::new();
        let open =
            self.0.iter_mut().filter(|(_, it)| it.ended_ms.is_none() && it.unconfirmed.is_none());
        for (id, outage) in open {
            let is_watched = outage.is_internal || has_ports(after, id);
            let text = match state(after, id).filter(|_| is_watched) {
                Some(ServiceState::Serving) => "has a healthy task again",
                Some(ServiceState::ScaledToZero) => "is scaled to 0, which ends its outage",
                None if outage.is_internal => "is gone, which ends its outage",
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

            let mut ended = outage.event(Kind::OutageEnded, text, now);
            ended.uncounted = outage.uncounted(after.services.get(id));
            if outage.has_gap {
                ended.text = format!("{text}, {}", event::UNWATCHED);
            } else if !outage.is_adopted {
                ended.lasted_ms = Some(now.saturating_sub(outage.began.time_ms));
            }
            events.push(ended);
        }
        events
    }

    fn begin(
        &mut self,
        before: &Snapshot,
        after: &Snapshot,
        facts: &dyn TaskFacts,
        now: u64,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for view in touched(before, after) {
            let id = &view.service.id;
            let is_lost = state(before, id) == Some(ServiceState::Serving)
                && state(after, id).is_some_and(|it| it.is_down() || it == ServiceState::Idle);
            if !is_lost {
                continue;
            }

            let mut outage = Outage::new(loss(before, after, view, now));
            outage.is_internal = view.ports.is_empty();
            outage.has_vips = view.service.has_vips();
            outage.is_counted_throughout = true;
            outage.ports = event::ports(view.ports.iter());
            let is_unhealthy_or_unreachable = after.tasks_behind(view).any(|task| {
                task.state == TaskState::Unhealthy || task.standing != Standing::Normal
            });
            match facts.expectation(id) {
                _ if !outage.is_internal => {}
                Some(Expectation::MayEnd) => continue,
                // A canary's tasks are judged with its primary.
                _ if view.links.primary.is_some() => continue,
                _ if is_unhealthy_or_unreachable => {}
                None if !outage.has_vips => continue,
                expectation => {
                    if expectation.is_some() {
                        outage.began.loss = Some(Loss::Wanted);
                    }
                    outage.unconfirmed = Some(UnconfirmedGap {
                        was_stopped: after
                            .tasks_behind(view)
                            .any(|task| task.state == TaskState::Draining),
                    });
                }
            }

            if let Some(earlier) = self.0.remove(id) {
                events.extend(earlier.toll());
                outage.counters = earlier.counters;
            }
            events.extend(outage.unconfirmed.is_none().then(|| outage.began.clone()));
            self.0.insert(id.clone(), outage);
        }
        events
    }

    /// Begins to count the clients of the services that have no task when the agent starts. Returns the counts of their
    /// earlier outages.
    pub(crate) fn adopt(&mut self, first: &Snapshot, now: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for (id, view) in &first.services {
            let is_known = self.0.get(id).is_some_and(|it| it.ended_ms.is_none());
            let is_down = state(first, id).is_some_and(ServiceState::is_down);
            if !is_known && is_down && has_ports(first, id) {
                let text = "had no healthy task when the agent started".to_owned();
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
            let lasts = state(now, id).is_some_and(ServiceState::is_down);
            outage.is_tentative = false;
            events.extend(lasts.then(|| outage.began.clone()));
            lasts
        });
        events
    }

    /// Adds the clients since the last reading. Returns the counts of the outages that are over.
    pub(crate) fn count(&mut self, stats: &PlanesStats, now: u64) -> Vec<Event> {
        let mut readings = Counters::by_service(stats, |id| self.0.contains_key(id));
        let open_ports = counters::open_ports(stats);
        let mut events = Vec::new();
        self.0.retain(|id, outage| {
            let reading = readings.remove(id).unwrap_or_default();
            reading.add_since(&outage.counters, &open_ports, &mut outage.clients);
            let is_settled = reading.is_settled();
            outage.counters = reading;

            let is_over =
                outage.ended_ms.is_some_and(|end| is_settled || now.abs_diff(end) > AFTERMATH_MS);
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
            counters: Counters::default(),
            is_counted_throughout: false,
            ports: Vec::new(),
            has_gap: false,
            is_tentative: false,
            is_adopted: false,
            is_unpublished: false,
            is_internal: false,
            has_vips: false,
            unconfirmed: None,
        }
    }

    const fn has_frontends(&self) -> bool {
        !self.is_internal || self.has_vips
    }

    fn event(&self, kind: Kind, text: &str, time_ms: u64) -> Event {
        kind.event(self.began.subject.clone(), self.began.names.clone(), text.to_owned(), time_ms)
    }

    /// Returns why clients may have failed without being counted. `view` is the service at the outage's end.
    fn uncounted(&self, view: Option<&ServiceView>) -> Option<Uncounted> {
        let remaining = view.map(|view| event::ports(view.ports.iter())).unwrap_or_default();
        if self.is_unpublished || self.ports.iter().any(|port| !remaining.contains(port)) {
            return Some(Uncounted::PortsClosed);
        }
        (self.has_frontends() && !self.is_counted_throughout).then_some(Uncounted::AgentRestarted)
    }

    fn toll(&self) -> Option<Event> {
        let text = if self.is_tentative {
            "clients while it had no healthy task after the agent started"
        } else if self.is_unpublished {
            "clients until its ports were closed, not counting those refused since"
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

fn has_ports(snapshot: &Snapshot, id: &ServiceId) -> bool {
    snapshot.services.get(id).is_some_and(|view| !view.ports.is_empty())
}

/// Returns the state of a service. One closed port among others has the events of its problem, and must not hide a later outage
/// of the others.
fn state(snapshot: &Snapshot, id: &ServiceId) -> Option<ServiceState> {
    let view = snapshot.services.get(id)?;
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
        ServiceState::PortClosed | ServiceState::NeverListened => ": it is not listening",
        _ => "",
    };
    let ports = if ports.is_empty() { ports } else { format!(" for {ports}") };
    let text = format!("lost its last healthy task{ports}, on {}{detail}", nodes.join(", "));
    let mut event = Kind::OutageBegan.of_service(view, text, now);
    let mut last = after.tasks_behind(view).filter(|task| ids.contains(&task.node));
    let is_drained = |id: &NodeId| {
        after.is_drained(id)
            || after.nodes.get(id).is_some_and(|node| node.state == NodeState::Draining)
    };
    let has_lost_node = last.any(|task| task.standing != Standing::Normal)
        || ids.iter().any(|node| after.away.contains_key(node) || is_drained(node));
    event.loss = Some(if has_lost_node { Loss::Node } else { Loss::Task });
    event.names.extend(ids.iter().take(MAX_NODES).map(|id| before.node_name(id)));
    event
}

#[cfg(test)]
mod tests;
