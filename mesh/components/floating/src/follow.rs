//! Decides when a holder offers its address to a node with the task of a service with `local_first`. It has no clock.
//!
//! Only the holder decides, so two nodes never draw at once. A move ends relayed connections, so it waits until the tasks are calm.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use portolan_model::{
    AddressPart, AddressView, Claim, DrawingService, Fitness, MoveDelay, NodeId, Service,
    Shortfall, Snapshot, TaskId, TaskState, TaskView,
};

/// The reason of a claim that follows a task.
pub(super) const REASON: &str = "local_first";
/// How long the tasks and the chosen node must stay the same.
const CALM_WINDOW: Duration = Duration::from_secs(30);
/// How long a node that lost the address by a fault does not get it back, because the fault may recur.
const FAULT_WINDOW_MS: u64 = 600_000;
const FAULTS: [&str; 6] = ["silent", "link", "unanswered", "not_ready", "no_route", "command"];

/// What a holder knows at one step.
pub(super) struct Outlook<'a> {
    pub snapshot: &'a Snapshot,
    pub view: &'a AddressView,
    pub claim: &'a Claim,
    /// The services that draw the address.
    pub services: &'a [&'a DrawingService<'a>],
    /// The living candidates, best first.
    pub successors: &'a [NodeId],
    pub shortfall: &'a dyn Fn(NodeId) -> Shortfall,
    /// The agent's `hold`, in milliseconds.
    pub default_hold_ms: u32,
    pub now: Instant,
    pub now_ms: u64,
}

/// A move that would shorten the clients' way, with all that has to stay the same until it happens.
#[derive(Debug, PartialEq, Eq)]
struct Plan {
    node: NodeId,
    tasks: Vec<(TaskId, NodeId, TaskState)>,
}

/// What a holder remembers between two steps.
#[derive(Debug, Default)]
pub(super) struct Following {
    /// The plan, and the time since which it has been the same.
    plan: Option<(Plan, Instant)>,
    is_offered: bool,
    /// A plan whose node failed to take the address. Each attempt may disturb clients, so there is no second one.
    failed: Option<Plan>,
}

impl Following {
    /// Returns the node that should take the address now.
    pub(super) fn offer(&mut self, at: &Outlook<'_>) -> Option<NodeId> {
        let was_offered = std::mem::take(&mut self.is_offered);
        let is_doubtful = |node| at.view.parts.get(&node).is_some_and(AddressPart::is_doubtful);
        if let Some((plan, _)) = self.plan.take_if(|(it, _)| was_offered && is_doubtful(it.node)) {
            self.failed = Some(plan);
        }

        let before = self.plan.take();
        let plan = at.plan().filter(|plan| !at.is_updating() && !self.has_failed(plan))?;
        let since = before.filter(|(old, _)| *old == plan).map_or(at.now, |(_, since)| since);
        let node = plan.node;
        self.plan = Some((plan, since));

        self.is_offered = at.now - since >= at.window() && !at.has_just_failed(node);
        self.is_offered.then_some(node)
    }

    /// Returns why a service's clients still have to pass this node, or `None` if none have to.
    pub(super) fn delay(&self, at: &Outlook<'_>) -> Option<MoveDelay> {
        let distant = at.services.iter().filter(|service| !service.nodes.contains(&at.snapshot.me));
        let nodes: Vec<NodeId> = distant.flat_map(|service| &service.nodes).copied().collect();

        let (node, reason) = match at.plan() {
            Some(plan) if at.is_updating() => (plan.node, "update"),
            Some(plan) if self.has_failed(&plan) => (plan.node, "failed"),
            Some(plan) if at.has_just_failed(plan.node) => (plan.node, "fault"),
            Some(plan) => (plan.node, "settling"),
            None => match nodes.iter().copied().find(|node| at.is_closer(*node)) {
                Some(node) => (node, at.obstacle(node).unwrap_or("not_ready")),
                None if at.awaits_task() => (at.snapshot.me, "no_healthy_task"),
                None => (*nodes.first()?, "other_service"),
            },
        };
        Some(MoveDelay { node, reason: reason.to_owned() })
    }

    fn has_failed(&self, plan: &Plan) -> bool {
        self.failed.as_ref() == Some(plan)
    }
}

impl Outlook<'_> {
    fn plan(&self) -> Option<Plan> {
        let mut successors = self.successors.iter().copied();
        let node =
            successors.find(|node| self.is_closer(*node) && self.obstacle(*node).is_none())?;
        let tasks = self.tasks().map(|view| (view.task.id.clone(), view.node, view.state));
        Some(Plan { node, tasks: tasks.collect() })
    }

    fn tasks(&self) -> impl Iterator<Item = &TaskView> {
        self.services.iter().flat_map(|service| self.snapshot.tasks_of(&service.view.service.id))
    }

    /// Returns true if a service should have a healthy task, but none has one.
    fn awaits_task(&self) -> bool {
        let views = || self.services.iter().map(|service| service.view);
        views().any(|view| !self.snapshot.is_scaled_to_zero(view))
            && !views()
                .flat_map(|view| self.snapshot.tasks_behind(view))
                .any(TaskView::is_in_rotation)
    }

    fn is_updating(&self) -> bool {
        let is_starting_here =
            |view: &TaskView| view.node == self.snapshot.me && view.state == TaskState::Starting;
        self.services.iter().any(|service| service.view.service.is_updating)
            || self.tasks().any(is_starting_here)
    }

    /// Returns true if a node adds a service and loses none. Otherwise two services could pull the address back and forth.
    fn is_closer(&self, node: NodeId) -> bool {
        let own = self.services_on(self.snapshot.me);
        let its = self.services_on(node);
        its.len() > own.len() && its.is_superset(&own)
    }

    /// Returns the indexes of the services that have a task on a node.
    fn services_on(&self, node: NodeId) -> BTreeSet<usize> {
        let all = self.services.iter().enumerate();
        all.filter(|(_, service)| service.nodes.contains(&node)).map(|(index, _)| index).collect()
    }

    /// Returns why a node would be a worse holder, as the reason of a [`MoveDelay`].
    fn obstacle(&self, node: NodeId) -> Option<&'static str> {
        let me = self.snapshot.me;
        let is_fast = |node| self.snapshot.node(&node).is_some_and(|node| node.fast_path);
        let Some(candidate) = self.view.parts.get(&node).and_then(|part| part.candidate) else {
            return Some("no_candidate");
        };

        if candidate.is_doubtful {
            Some("failed")
        } else if (self.shortfall)(node) > (self.shortfall)(me) {
            Some("serves_less")
        } else if candidate.fitness != Fitness::Ready {
            Some("not_ready")
        } else {
            (is_fast(me) && !is_fast(node)).then_some("no_fast_path")
        }
    }

    fn has_just_failed(&self, node: NodeId) -> bool {
        FAULTS.contains(&self.claim.reason.as_str())
            && self.claim.from == Some(self.snapshot.node_name(&node))
            && self.now_ms.abs_diff(self.claim.since_ms) < FAULT_WINDOW_MS
    }

    fn window(&self) -> Duration {
        // A service without a task may be holding clients on this node.
        let taskless = self.services.iter().filter(|service| service.nodes.is_empty());
        let holds = taskless.map(|it| it.view.service.effective_hold_ms(self.default_hold_ms));
        let longest = holds.max().filter(|hold_ms| *hold_ms > 0);
        let hold_ms = longest.map_or(0, |hold_ms| hold_ms + Service::HOLD_EXTENSION_MS);

        CALM_WINDOW.max(Duration::from_millis(hold_ms.into()))
    }
}

#[cfg(test)]
mod tests;
