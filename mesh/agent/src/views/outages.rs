//! Puts the model's verdict on a service into words, with the causes that this node knows.

use std::collections::BTreeSet;

use base::service_problem;
use portolan_api::{Code, Problem};
use portolan_command::table::shorten;
use portolan_model::{Protocol, Service, ServiceState, ServiceView, TaskState, TaskView};

use super::Facts;

/// The time that Docker has to replace a task before its absence is an error.
const REPLACEMENT_MS: u64 = 15_000;
/// The same during an update, in which the old task may take 10 s to stop.
const UPDATE_MS: u64 = 30_000;
/// The same while the new task waits for its first health check, which comes after 30 s by default.
const FIRST_CHECK_MS: u64 = 30_000 + Service::HOLD_EXTENSION_MS as u64;
/// The number of outages in quick succession after which the next one is an error at once.
const FLAPS: u32 = 3;
/// The number of ports, tasks or nodes that a problem names.
const NAMED: usize = 3;

impl Facts {
    /// Returns true if a service is down, or if the Swarm keeps none of its tasks running and no canary stands in.
    pub(crate) fn is_down(&self, view: &ServiceView) -> bool {
        let snapshot = &self.cx.snapshot;
        let lasts = |side: &ServiceView| !self.cannot_run(side) && self.has_own_task(side);
        // Docker forgets the name of a service without tasks, and leads none of its own ports to a canary.
        snapshot.is_down(view)
            || !view.has_frontends() && self.cannot_run(view)
            || snapshot.sides(view).any(|side| self.cannot_run(side))
                && !snapshot.sides(view).any(lasts)
    }

    /// Returns the problem of a service whose own tasks do not take its clients.
    pub(super) fn outage(&self, view: &ServiceView) -> Option<Problem> {
        let problem = self.bare_outage(view)?;

        let snapshot = &self.cx.snapshot;
        let mut nodes: BTreeSet<_> = snapshot.tasks_behind(view).map(|task| task.node).collect();
        if nodes.is_empty() {
            let downtime = self.components.downtimes.get(&view.service.id);
            nodes.extend(downtime.iter().flat_map(|downtime| &downtime.last_nodes));
        }
        Some(problem.depending_on(nodes.iter().map(|node| snapshot.node_name(node))))
    }

    fn bare_outage(&self, view: &ServiceView) -> Option<Problem> {
        let snapshot = &self.cx.snapshot;
        if snapshot.sides(view).skip(1).any(|canary| self.has_own_task(canary))
            && !self.is_down(view)
        {
            return self.on_canary(view).or_else(|| self.unreported_tasks(view));
        }
        let explained = self.failing_tasks(view).or_else(|| self.unreported_tasks(view));
        explained.or_else(|| {
            let code = match snapshot.service_state(view) {
                ServiceState::OnLastResort => Code::ServiceOnLastResort,
                ServiceState::NoTask if self.is_being_replaced(view) || snapshot.has_stand_in(view) => return None,
                ServiceState::NoTask | ServiceState::NeverListened => Code::ServiceOutOfRotation,
                // Only a canary's tasks fail.
                ServiceState::Serving | ServiceState::Idle if self.is_down(view) => Code::ServiceOutOfRotation,
                // The probes report a closed port.
                _ => return None,
            };
            let ports = view.ports.iter().map(|port| format!("{}/{}", port.published, port.protocol));
            let harm = match ports.collect::<Vec<_>>().as_slice() {
                _ if code == Code::ServiceOnLastResort => "new connections go to tasks on nodes that are unreachable or leaving, because it has no others".to_owned(),
                [] => "no available tasks".to_owned(),
                ports => format!("no available tasks for {}", shorten(ports, NAMED)),
            };
            let problem = service_problem(code, view, format!("{harm}: {}", self.outage_cause(view)));
            let has_tasks = snapshot.tasks_behind(view).next().is_some();
            Some(if has_tasks { problem } else { problem.remedy(self.remedy_without_task(view)) })
        })
    }

    /// Says why no task of a service or of its canaries takes clients.
    pub(super) fn outage_cause(&self, view: &ServiceView) -> String {
        let snapshot = &self.cx.snapshot;
        if let Some(failure) = snapshot.sides(view).find_map(|side| self.failing_tasks(side)) {
            return format!("{}: {}", failure.subject, failure.observed);
        }
        let tasks = snapshot.tasks_behind(view).map(|task| {
            let reason = match self.reason(task) {
                reason if !reason.is_empty() => reason,
                _ if task.task.closed.is_empty() => "not attached yet".to_owned(),
                _ => "it is not listening".to_owned(),
            };
            format!(
                "{} on {} ({reason})",
                snapshot.task_name(&task.task),
                snapshot.node_name(&task.node)
            )
        });
        let tasks: Vec<String> = tasks.collect();
        if !tasks.is_empty() {
            return shorten(&tasks, NAMED);
        }
        let mut nodes: BTreeSet<_> = snapshot.nodes_of_drained_tasks(view).collect();
        let downtime = self
            .components
            .downtimes
            .get(&view.service.id)
            .filter(|downtime| downtime.since_ms.is_some());
        nodes.extend(downtime.iter().flat_map(|downtime| &downtime.last_nodes));
        let nodes: Vec<String> = nodes.iter().map(|node| snapshot.describe_node(node)).collect();
        match nodes.as_slice() {
            [] => "no agent reports any of its tasks".to_owned(),
            nodes => format!("its last task was on {}", shorten(nodes, NAMED)),
        }
    }

    pub(super) fn remedy_without_task(&self, view: &ServiceView) -> String {
        let name = &view.service.name;
        if self.cx.snapshot.nodes_of_drained_tasks(view).next().is_some() {
            "run `portolan node activate` there, or start a task on another node".to_owned()
        } else if view.service.is_of_swarm() {
            let sides = self.cx.snapshot.sides(view).map(|side| side.service.name.as_str());
            format!(
                "see `docker service ps --no-trunc {}` on a manager",
                sides.collect::<Vec<_>>().join(" ")
            )
        } else {
            format!("start its containers, or add a task with `portolan task add {name}`")
        }
    }

    /// Returns true if Docker may just be starting or replacing the tasks of a service.
    fn is_being_replaced(&self, view: &ServiceView) -> bool {
        let snapshot = &self.cx.snapshot;
        let downtime = self.components.downtimes.get(&view.service.id);
        let lasted_ms =
            match downtime.and_then(|downtime| Some((downtime.since_ms?, downtime.in_series))) {
                Some((_, FLAPS..)) => u64::MAX,
                Some((since_ms, _)) => base::monotonic_ms().saturating_sub(since_ms),
                // The history notes an outage a moment after its beginning, and only in a complete snapshot.
                None if snapshot.synced => 0,
                None => self.uptime.as_secs() * 1000,
            };
        let limit_ms = if snapshot.awaits_first_check(view) {
            FIRST_CHECK_MS
        } else if snapshot.sides(view).any(|side| self.is_changing(side))
            // Its UDP clients are served while it waits for a TCP port.
            || view.ports.iter().any(|port| port.protocol == Protocol::Udp)
                && snapshot.tasks_behind(view).any(TaskView::may_serve_other_ports)
        {
            UPDATE_MS
        } else {
            REPLACEMENT_MS
        };
        (view.service.is_of_swarm() || view.service.is_of_labels())
            && snapshot.tasks_behind(view).all(|task| task.state != TaskState::Unhealthy)
            && lasted_ms < limit_ms
    }

    /// Warns if a service's own tasks fail, or if its canaries get more clients than they have asked for.
    fn on_canary(&self, view: &ServiceView) -> Option<Problem> {
        let canary_percent: u8 = view.links.canaries.iter().map(|(_, share)| share).sum();
        let is_intended =
            canary_percent == 100 || view.service.is_scaled_to_zero || self.is_changing(view);
        let cause = match self.failing_tasks(view) {
            Some(failure) => failure.observed,
            None if is_intended || self.has_own_task(view) => return None,
            None => "it has no healthy task of its own".to_owned(),
        };
        Some(service_problem(
            Code::ServiceOnCanary,
            view,
            format!("its canaries are serving its clients, because {cause}"),
        ))
    }

    fn has_own_task(&self, view: &ServiceView) -> bool {
        self.cx.snapshot.tasks_of(&view.service.id).any(TaskView::is_in_rotation)
    }
}

#[cfg(test)]
mod tests;
