//! The time for which each service has been down since the agent's start.

use std::collections::{BTreeMap, BTreeSet};

use imbl::ordmap::DiffItem;
use portolan_model::{NodeId, ServiceId, ServiceState, ServiceView, Snapshot};

/// The longest time between two outages of a series.
pub(crate) const SERIES_PAUSE_MS: u64 = 60_000;

/// The services that are or have been down.
pub type Downtimes = BTreeMap<ServiceId, Downtime>;

/// The times for which one service was down, in milliseconds.
#[derive(Debug, Clone, Default)]
pub struct Downtime {
    /// The time of the monotonic clock since which it is down.
    pub since_ms: Option<u64>,
    /// True if it has served until then, so that this is not just its start.
    pub has_served: bool,
    /// The nodes of its last tasks.
    pub last_nodes: BTreeSet<NodeId>,
    /// The sum of the outages of its published ports that have ended.
    pub total_ms: u64,
    /// The end of the last of these.
    pub ended_ms: u64,
    /// The number of outages that have ended since it last served for a minute.
    pub in_series: u32,
}

/// Takes the next snapshot.
pub(crate) fn follow(all: &mut Downtimes, before: &Snapshot, after: &Snapshot, now_ms: u64) {
    all.retain(|id, downtime| {
        let Some(view) = after.services.get(id) else { return false };
        let ended = downtime.since_ms.take_if(|_| !lacks_task(after, view));
        if let Some(since_ms) = ended.filter(|_| downtime.has_served && !view.ports.is_empty()) {
            downtime.total_ms += now_ms.saturating_sub(since_ms);
            downtime.ended_ms = now_ms;
            downtime.in_series += 1;
        }
        true
    });
    for view in touched(before, after) {
        let is_idle = after.service_state(view) == ServiceState::Idle;
        let earlier = before.services.get(&view.service.id);
        let tasks = earlier.into_iter().flat_map(|view| before.tasks_behind(view));
        let nodes: BTreeSet<NodeId> = tasks.map(|task| task.node).collect();
        let has_lost_tasks = if is_idle { !nodes.is_empty() } else { lacks_task(after, view) };
        if !has_lost_tasks {
            continue;
        }
        let downtime = all.entry(view.service.id.clone()).or_default();
        if !lacks_task(after, view) {
            // It may be a finished job. If a manager knows better, its report needs the nodes.
            downtime.last_nodes = nodes;
            continue;
        }
        if downtime.since_ms.is_none() && now_ms > downtime.ended_ms + SERIES_PAUSE_MS {
            downtime.in_series = 0;
        }
        if !nodes.is_empty() || downtime.since_ms.is_none() {
            downtime.last_nodes = nodes;
        }
        if downtime.since_ms.is_none() {
            downtime.since_ms = Some(now_ms);
            downtime.has_served =
                earlier.is_some_and(|view| before.service_state(view) == ServiceState::Serving);
        }
    }
}

/// Between two of its containers, a published service of a stack file is only idle.
fn lacks_task(snapshot: &Snapshot, view: &ServiceView) -> bool {
    let state = snapshot.service_state(view);
    state.is_down() || state == ServiceState::Idle && !view.ports.is_empty()
}

/// Returns the services that have changed or whose tasks have, and their primaries.
pub(crate) fn touched<'a>(
    before: &'a Snapshot,
    after: &'a Snapshot,
) -> impl Iterator<Item = &'a ServiceView> {
    // A task that comes also changes its service.
    let of_tasks = before.tasks.diff(&after.tasks).filter_map(|item| match item {
        DiffItem::Add(..) => None,
        DiffItem::Remove(_, task) | DiffItem::Update { new: (_, task), .. } => {
            after.services.get(task.task.service.as_ref()?)
        }
    });
    let changed = before.services.diff(&after.services).filter_map(|item| match item {
        DiffItem::Remove(..) => None,
        DiffItem::Add(_, view) | DiffItem::Update { new: (_, view), .. } => Some(view),
    });
    let owners = of_tasks.chain(changed).flat_map(ServiceView::port_owners);
    let ids: BTreeSet<&ServiceId> = owners.map(|service| &service.id).collect();
    ids.into_iter().filter_map(|id| after.services.get(id))
}

#[cfg(test)]
mod tests {
    use portolan_fixtures::{context, node, task, web};
    use portolan_model::{Catalog, NodeState, Record, TaskState};

    use super::*;

    fn snapshot(state: TaskState) -> Snapshot {
        let me = context().snapshot.me;
        let task = Record::Task(task("t1", Some("web"), 1, "10.208.1.2", state));
        let mut catalog = Catalog::new(me);
        catalog.set_owner(me, true, [node("n1", NodeState::Up), Record::Service(web()), task]);
        catalog.snapshot(true)
    }

    #[test]
    fn a_series_of_outages_ends_only_after_a_minute_of_service() {
        let mut all = Downtimes::new();
        let mut before = snapshot(TaskState::Healthy);
        for (second, state, in_series) in [
            (0, TaskState::Unhealthy, 0),
            (1, TaskState::Healthy, 1),
            (56, TaskState::Unhealthy, 1),
            (62, TaskState::Starting, 1),
            (63, TaskState::Healthy, 2),
            (124, TaskState::Unhealthy, 0),
        ] {
            let after = snapshot(state);
            follow(&mut all, &before, &after, second * 1000);
            assert_eq!(all[&web().id].in_series, in_series, "at {second} s");
            before = after;
        }
    }
}
