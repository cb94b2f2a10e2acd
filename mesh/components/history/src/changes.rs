//! The events between two snapshots. Only a task's own node reports it, because only that one knows the causes.

use std::net::IpAddr;

use imbl::ordmap::DiffItem;
use portolan_api::{Event, TaskExit};
use portolan_model::{
    AddressView, Claim, NodeId, NodeState, ServiceId, Snapshot, TaskId, TaskState, TaskView,
};

use crate::{
    declarations::{change, keeps_tasks},
    event::{self, Kind},
};

/// What this node knows of tasks beyond their records.
pub trait TaskFacts {
    /// Returns the services for which the Swarm has got another template or number of tasks since the last snapshot,
    /// each with a description of the change.
    fn updated(&self) -> &[(ServiceId, String)];
    /// Returns true if the task's container has run for a while, as when the agent is installed beside it.
    fn is_old(&self, task: &TaskId, now: u64) -> bool;
    /// Returns the task's image.
    fn image(&self, task: &TaskId) -> Option<String>;
    /// Returns why the task gets no connections.
    fn reason(&self, task: &TaskId) -> Option<String>;
    /// Returns how the task's container has ended.
    fn exit(&self, task: &TaskId) -> Option<String>;
    /// Returns the exit code of the task's container.
    fn exit_code(&self, task: &TaskId) -> Option<i32>;
    /// Returns what the Swarm expects of a service. Only a manager knows that.
    fn expectation(&self, service: &ServiceId) -> Option<Expectation>;
}

/// What a Swarm expects of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expectation {
    /// It is a job, or is scaled to 0.
    MayEnd,
    /// It replaces tasks that end.
    Runs,
    /// The same, and the last task has failed or cannot start.
    Fails,
}

pub(crate) fn between(
    before: &Snapshot,
    after: &Snapshot,
    facts: &dyn TaskFacts,
    now: u64,
) -> Vec<Event> {
    let mut all = nodes(before, after, now);
    all.extend(before.services.diff(&after.services).filter_map(|item| {
        Some(match item {
            DiffItem::Add(_, view) => {
                let ports = event::ports(view.service.ports.iter()).join(", ");
                let with = if ports.is_empty() { ports } else { format!(", with {ports}") };
                Kind::ServiceCreated.of_service(view, format!("is new to Portolan{with}"), now)
            }
            DiffItem::Remove(id, view) if after.unserved_services.contains_key(id) => {
                Kind::ServiceRemoved.of_service(view, "is left to Docker".to_owned(), now)
            }
            DiffItem::Remove(_, view) => {
                Kind::ServiceRemoved.of_service(view, "was removed".to_owned(), now)
            }
            DiffItem::Update { old, new } => {
                let (was, is) = (&old.1.service, &new.1.service);
                let event = Kind::ServiceChanged.of_service(new.1, change(was, is)?, now);
                Event { keeps_tasks: keeps_tasks(was, is), ..event }
            }
        })
    }));
    all.extend(facts.updated().iter().filter_map(|(id, text)| {
        Some(Kind::ServiceChanged.of_service(after.services.get(id)?, text.clone(), now))
    }));
    all.extend(before.tasks.diff(&after.tasks).filter_map(|item| {
        match item {
            DiffItem::Add(_, new) => task(after, None, Some(new), facts, now),
            DiffItem::Update { old, new } => task(after, Some(old.1), Some(new.1), facts, now),
            // Its container may still run.
            DiffItem::Remove(_, old)
                if old
                    .task
                    .service
                    .as_ref()
                    .is_some_and(|id| after.unserved_services.contains_key(id)) =>
            {
                None
            }
            DiffItem::Remove(_, old) => task(before, Some(old), None, facts, now),
        }
    }));
    all.extend(after.addresses.keys().filter_map(|ip| address_move(before, after, *ip, now)));
    all
}

/// Returns the move of a floating address, at the time of its claim. A node that was cut off learns of it late, and finds claims
/// again that have never changed.
fn address_move(before: &Snapshot, after: &Snapshot, ip: IpAddr, now: u64) -> Option<Event> {
    let view = after.addresses.get(&ip)?;
    let (node, claim) = settled_holder(after, view)?;

    let earlier = before.addresses.get(&ip);
    let old = earlier.and_then(|view| Some(settled_holder(before, view)?.0));
    let was_known = earlier.is_some_and(|view| {
        view.claims().iter().any(|(owner, _, known)| {
            *owner == node && known.term == claim.term && !known.is_pending
        })
    });
    let has_won_contest =
        before.nodes.contains_key(&node) && old.is_some_and(|old| after.nodes.contains_key(&old));
    if old == Some(node) || was_known && !has_won_contest {
        return None;
    }

    let holder = after.node_name(&node);
    let from = claim.from.as_ref().map(|it| format!(" from {it}")).unwrap_or_default();
    let text = format!("moved{from} to {holder}; reason: `{}`", claim.reason);
    let names = [ip.to_string(), holder].into_iter().chain(claim.from.clone());
    let names = names.chain(view.services.iter().cloned()).collect();
    let time_ms = if was_known { now } else { claim.since_ms };
    Some(Kind::AddressMoved.event(format!("address {ip}"), names, text, time_ms))
}

/// Returns the node that gets an address's clients. One whose `address_command` has not succeeded gets none yet.
fn settled_holder<'a>(snapshot: &Snapshot, view: &'a AddressView) -> Option<(NodeId, &'a Claim)> {
    snapshot.holders(view).into_iter().find(|(_, claim)| !claim.is_pending)
}

fn task(
    snapshot: &Snapshot,
    old: Option<&TaskView>,
    new: Option<&TaskView>,
    facts: &dyn TaskFacts,
    now: u64,
) -> Option<Event> {
    let task = &new.or(old).filter(|it| it.node == snapshot.me)?.task;
    let view = snapshot.services.get(task.service.as_ref()?)?;
    let detail =
        |word: &str, text: Option<String>| text.map(|it| format!("{word}{it}")).unwrap_or_default();
    let serves = new.is_some_and(TaskView::is_healthy_itself);
    let mut exit = None;
    let (kind, text) = match [old, new].map(|it| it.map(|view| view.task.state)) {
        [old, new] if old == new => return None,
        [None, _] => (Kind::TaskStarted, {
            let ready = if serves { ", and is in rotation" } else { "" };
            let verb = if facts.is_old(&task.id, now) { "was found running" } else { "started" };
            format!("{verb}{}{ready}", detail(" with the image ", facts.image(&task.id)))
        }),
        [old, None] => {
            let was_stopped = old == Some(TaskState::Draining);
            exit = match facts.exit_code(&task.id) {
                _ if was_stopped => Some(TaskExit::Stopped),
                Some(0) => Some(TaskExit::Completed),
                code => code.map(|_| TaskExit::Failed),
            };
            let verb = if was_stopped { "was stopped" } else { "exited" };
            (Kind::TaskEnded, format!("{verb}{}", detail(": ", facts.exit(&task.id))))
        }
        [_, Some(TaskState::Healthy)] => {
            let text = if serves { "is in rotation" } else { "is healthy, but its weight is 0" };
            (Kind::TaskHealthy, text.to_owned())
        }
        [Some(TaskState::Healthy), Some(TaskState::Starting)] | [_, Some(TaskState::Unhealthy)] => {
            (
                Kind::TaskUnhealthy,
                format!("gets no connections{}", detail(": ", facts.reason(&task.id))),
            )
        }
        _ => return None,
    };
    let node = snapshot.node_name(&snapshot.me);
    let mut event =
        kind.of_service(view, format!("task {} on {node} {text}", snapshot.task_name(task)), now);
    event.names.push(node);
    Some(Event { exit, ..event })
}

/// A node that is only silent stays in the snapshot, and has a problem instead.
fn nodes(before: &Snapshot, after: &Snapshot, now: u64) -> Vec<Event> {
    let is_new =
        |snapshot: &Snapshot, id: &NodeId| *id != snapshot.me && snapshot.node(id).is_none();
    let gone = before.all_nodes().filter(|(id, _)| is_new(after, id));
    let mut all: Vec<Event> = gone
        .map(|(_, it)| Kind::NodeLeft.of_node(&it.name, "left the cluster".to_owned(), now))
        .collect();
    if before.roles.is_restricted() != after.roles.is_restricted() {
        let text = if after.roles.is_restricted() {
            "restricts its workers"
        } else {
            "no longer restricts its workers"
        };
        all.push(Kind::WorkersChanged.event(
            "cluster".to_owned(),
            Vec::new(),
            text.to_owned(),
            now,
        ));
    }
    for (id, new) in after.all_nodes() {
        let Some(old) = before.node(id) else {
            all.extend(is_new(before, id).then(|| {
                Kind::NodeJoined.of_node(&new.name, "joined the cluster".to_owned(), now)
            }));
            continue;
        };
        let switches = [
            ([old.is_cordoned, new.is_cordoned], "is cordoned", "is no longer cordoned"),
            (
                [old.state, new.state].map(|it| it == NodeState::Draining),
                "is drained by `portolan node drain`",
                "is no longer draining",
            ),
            (
                [before.is_drained(id), after.is_drained(id)],
                "is drained in the Swarm",
                "is no longer drained in the Swarm",
            ),
        ];
        for ([_, is], on, off) in switches.into_iter().filter(|([was, is], ..)| was != is) {
            all.push(Kind::NodeChanged.of_node(
                &new.name,
                if is { on } else { off }.to_owned(),
                now,
            ));
        }
    }
    all
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;

    /// The facts of a node whose tasks exit with code 3.
    pub(crate) struct Crashed(pub Option<Expectation>);

    impl TaskFacts for Crashed {
        fn updated(&self) -> &[(ServiceId, String)] {
            &[]
        }

        fn is_old(&self, _: &TaskId, _: u64) -> bool {
            true
        }

        fn image(&self, _: &TaskId) -> Option<String> {
            None
        }

        fn reason(&self, _: &TaskId) -> Option<String> {
            None
        }

        fn exit(&self, _: &TaskId) -> Option<String> {
            Some("exit code 3".into())
        }

        fn exit_code(&self, _: &TaskId) -> Option<i32> {
            Some(3)
        }

        fn expectation(&self, _: &ServiceId) -> Option<Expectation> {
            self.0
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use portolan_model::{AddressPart, Service};

    use super::{testing::Crashed, *};

    #[test]
    fn a_new_leader_of_the_swarm_updates_no_service() {
        let with_version = |index: u64| {
            let mut snapshot = Snapshot::clone(&portolan_fixtures::context().snapshot);
            let id = snapshot.services.keys().next().unwrap().clone();
            let service = Arc::make_mut(&mut snapshot.services.get_mut(&id).unwrap().service);
            service.spec_version = Service::FIRST_OF_SWARM + (index << 20);
            snapshot
        };
        assert_eq!(between(&with_version(7), &with_version(90), &Crashed(None), 1), []);
    }

    #[test]
    fn a_task_that_is_older_than_its_record_has_not_just_started() {
        let after = portolan_fixtures::context().snapshot;
        let before = Snapshot { tasks: imbl::OrdMap::new(), ..Snapshot::clone(&after) };
        let events = between(&before, &after, &Crashed(None), 1);
        assert!(events[0].text.starts_with("task web.1 on n1 was found running"), "{events:?}");
    }

    #[test]
    fn a_node_that_was_cut_off_reports_only_real_moves_at_their_own_time() {
        let ip: IpAddr = "192.0.2.100".parse().unwrap();
        let held = |term| {
            let mut snapshot = Snapshot::clone(&portolan_fixtures::context().snapshot);
            let claim =
                Claim { term, since_ms: 5, reason: "new".into(), from: None, is_pending: false };
            let part = AddressPart { claim: Some(claim), ..AddressPart::default() };
            let mut view = AddressView::default();
            view.parts.insert(snapshot.me, part);
            snapshot.addresses.insert(ip, view);
            snapshot
        };
        let mut cut_off = held(1);
        cut_off.nodes.clear();
        assert_eq!(address_move(&cut_off, &held(1), ip, 9), None);
        assert_eq!(address_move(&cut_off, &held(2), ip, 9).unwrap().time_ms, 5);
    }

    #[test]
    fn an_address_moves_only_when_the_command_has_succeeded() {
        let ip: IpAddr = "192.0.2.100".parse().unwrap();
        let held = |claims: &[(&str, u64, bool)]| {
            let mut snapshot = Snapshot::clone(&portolan_fixtures::context().snapshot);
            let mut view = AddressView::default();
            for &(name, term, is_pending) in claims {
                let claim =
                    Claim { term, since_ms: 5, reason: "new".into(), from: None, is_pending };
                let part = AddressPart { claim: Some(claim), ..AddressPart::default() };
                let node = Arc::clone(&snapshot.nodes[&snapshot.me]);
                snapshot.nodes.insert(NodeId::of_name(name), node);
                view.parts.insert(NodeId::of_name(name), part);
            }
            snapshot.addresses.insert(ip, view);
            snapshot
        };
        let before = held(&[("a", 1, false)]);
        let trying = held(&[("a", 1, false), ("b", 2, true)]);
        let moved = held(&[("a", 1, false), ("b", 2, false)]);

        assert_eq!(address_move(&before, &trying, ip, 9), None);
        assert_eq!(address_move(&trying, &before, ip, 9), None);
        assert!(address_move(&trying, &moved, ip, 9).is_some());
    }

    #[test]
    fn changes_are_told_by_name_and_with_their_causes() {
        let before = portolan_fixtures::context().snapshot;
        assert_eq!(between(&before, &before, &Crashed(None), 1), []);
        let mut after = Snapshot::clone(&before);
        after.tasks.clear();
        let id = after.services.keys().next().unwrap().clone();
        let service = Arc::make_mut(&mut after.services.get_mut(&id).unwrap().service);
        (service.hold_ms, service.allow) = (Some(5), vec!["192.0.2.0/24".parse().unwrap()]);
        Arc::make_mut(after.nodes.get_mut(&before.me).unwrap()).is_cordoned = true;
        Arc::make_mut(&mut after.roles).restriction = Some(1);
        let texts: Vec<String> =
            between(&before, &after, &Crashed(None), 1).into_iter().map(|it| it.text).collect();
        assert_eq!(
            texts,
            [
                "restricts its workers",
                "is cordoned",
                "changed its hold to 0.005 s; now has an allow list, so its ports are closed to other clients",
                "task web.1 on n1 exited: exit code 3"
            ]
        );
    }
}
