//! Attaches and detaches the node's tasks, and resets their connections to lost tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use forwarding::LostTasks;
use portolan_api::TaskLocator;
use portolan_docker::EngineState;
use portolan_model::{Snapshot, TaskId};
use portolan_node::AttachState;
use portolan_overlay::{AttachEndpoint, Attachment};
use sandboxes::locate;
use tokio::task::JoinSet;

use super::Runner;

/// The wait before another attempt after a failed attachment.
const ATTACH_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The number of failed attachments of a container from which on the log warns. A container that ends loses its namespace
/// before the engine reports that, under load by seconds.
const FAILURES_UNTIL_WARNING: u32 = 10;

/// The attached tasks with their places and endpoints. `None` marks what is left of a removed task or a failed change.
type Attached = BTreeMap<TaskId, Option<(TaskLocator, Vec<AttachEndpoint>)>>;

/// The attachments that exist, and the work on them.
#[derive(Default)]
pub(super) struct Attachments {
    attached: Attached,
    /// The tasks that an earlier agent has attached, and this one not yet again.
    inherited: BTreeSet<TaskId>,
    /// The reasons why tasks that serve are not attached as wanted.
    pub incomplete: BTreeMap<TaskId, String>,
    /// The running attachments and detachments, at most one for each task.
    pub work: JoinSet<(TaskId, Done)>,
    busy: BTreeSet<TaskId>,
    /// The tasks whose running attachment begins with their rules.
    filtering: BTreeSet<TaskId>,
    /// The tasks whose last attachment has failed.
    failed: BTreeSet<TaskId>,
    /// The number of attachments of each task that have failed in a row.
    failure_counts: BTreeMap<TaskId, u32>,
}

/// The progress of the runner with new containers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Arrivals {
    /// The state of the engine from which the tasks follow.
    pub engine: Option<Arc<EngineState>>,
    /// The tasks whose first attachment is in progress.
    pub attaching: BTreeSet<TaskId>,
    /// The tasks that have ended, and whose links still exist. The engine may give their addresses to new containers.
    pub detaching: BTreeSet<TaskId>,
}

pub(super) enum Done {
    Attached((TaskLocator, Vec<AttachEndpoint>), Result<(), String>),
    Detached(Result<(), String>),
    /// The pause after a failure is over.
    Rested,
}

impl Attachments {
    /// Returns the tasks that are attached without an IPv6 address.
    pub(super) fn lacking_ipv6(&self) -> BTreeSet<TaskId> {
        let lacking = self
            .attached
            .iter()
            .filter(|(_, had)| had.iter().flat_map(|it| &it.1).all(|it| it.ipv6.is_empty()));
        lacking.map(|(id, _)| id.clone()).collect()
    }
}

impl Runner {
    /// Finds the attachments of an earlier agent that have no task any more, so that [`Self::attach_and_detach`]
    /// detaches them. Their addresses may be assigned again.
    pub(super) fn find_orphans(&mut self) {
        let (adopted, unplugged) = {
            let status = self.overlay.status();
            let status = status.borrow();
            (status.adopted.clone(), status.unplugged.clone())
        };
        self.node.retain_driver_endpoints(&adopted, &unplugged, base::now_ms());
        // The links of these tasks ended while no agent ran, for example with a reboot.
        for id in self.node.wanted_attachments().keys().filter(|id| !adopted.contains(id)) {
            self.node.set_attached(id, AttachState::Pending("not attached yet".to_owned()));
        }
        for id in adopted {
            if self.node.state().tasks.contains_key(&id) {
                self.attachments.inherited.insert(id);
            } else if !self.node.is_driver_endpoint(&id) {
                tracing::info!(task = %id, "cleaning up after a removed task");
                self.attachments.attached.insert(id, None);
            }
        }
    }

    pub(super) fn attach_and_detach(&mut self) {
        let wanted = self.node.wanted_attachments();
        let Attachments { inherited, attached, .. } = &mut self.attachments;
        let removed = inherited.extract_if(.., |id| !self.node.state().tasks.contains_key(id));
        attached.extend(removed.map(|id| (id, None)));
        for (id, place) in &wanted {
            // A failed change may have been made in part, so the way back to the last attachment takes work too.
            let is_there = !self.attachments.incomplete.contains_key(id)
                && self.attachments.attached.get(id).is_some_and(|had| had.as_ref() == Some(place));
            // Attached without its primary's ports, a canary's task would lose its IPv6 address and its rules for UDP replies.
            let stays =
                is_there || self.attachments.inherited.contains(id) && self.node.awaits_primary(id);
            if self.attachments.busy.contains(id) || stays && self.node.is_attached(id) {
                continue;
            }
            self.attachments.busy.insert(id.clone());
            let (overlay, plane) = (self.overlay.clone(), self.plane.clone());
            let (id, place) = (id.clone(), place.clone());
            let meets_old_programs = self.left_at_work && !self.attachments.inherited.contains(&id);
            let policy = self.needs_filter(&id, &place.0).then(|| self.wires.policy.clone());
            if policy.is_some() {
                self.attachments.filtering.insert(id.clone());
            }
            self.attachments.work.spawn(async move {
                if let Some(policy) = policy
                    && let Err(error) = policy.enforce(&id).await
                {
                    let reason = format!(
                        "the task cannot be attached until its rules are enforced: {error}"
                    );
                    return (id, Done::Attached(place, Err(reason)));
                }
                let result = match attachment(&id, &place) {
                    Some(attachment) => {
                        let attached = overlay.attach(attachment).await;
                        // Wait until the fast path knows the task, before other nodes hear of it.
                        // Otherwise the fast path could not handle their packets.
                        if meets_old_programs {
                            plane.loaded().await;
                        }
                        plane.configured().await;
                        attached
                    }
                    None => Ok(()),
                };
                (id, Done::Attached(place, result))
            });
        }
        let gone = self
            .attachments
            .attached
            .keys()
            .filter(|id| !wanted.contains_key(id) && !self.attachments.busy.contains(id));
        for id in gone.cloned().collect::<Vec<_>>() {
            self.detach(id);
        }
    }

    /// Returns true if a task is about to get its first link at a place, and its service or its own labels have rules that refuse calls.
    fn needs_filter(&self, id: &TaskId, place: &TaskLocator) -> bool {
        let attached = self.attachments.attached.get(id).and_then(Option::as_ref);
        if attached.is_some_and(|(there, _)| there == place)
            || self.attachments.inherited.contains(id)
        {
            return false;
        }
        let service = self.node.state().tasks.get(id).and_then(|task| task.service.as_ref());
        let declared = service.and_then(|service| self.node.snapshot().declaration(service));
        let containers =
            self.node.docker().into_iter().flat_map(|engine| &engine.wanted.containers);
        let labelled = containers
            .filter(|container| container.record.id == *id)
            .flat_map(|container| [&container.record.rules, &container.swarm_rules]);
        let mut all = labelled.chain(declared.map(|view| &view.service.rules)).flatten();
        all.any(|rules| rules.restricts() && !rules.audit)
    }

    pub(super) fn publish_arrivals(&mut self) {
        let Attachments { busy, failed, failure_counts, .. } = &mut self.attachments;
        let tasks = &self.node.state().tasks;
        failure_counts.retain(|id, _| tasks.contains_key(id));
        failed.retain(|id| tasks.contains_key(id) && !self.node.is_attached(id));
        let attaching = busy
            .difference(failed)
            .filter(|id| tasks.contains_key(id) && !self.node.is_attached(id));
        let now = Arrivals {
            engine: self.node.docker().cloned(),
            attaching: attaching.cloned().collect(),
            detaching: busy.iter().filter(|id| !tasks.contains_key(id)).cloned().collect(),
        };
        self.wires.arrivals.send_if_modified(|before| {
            let engine = |it: &Arrivals| it.engine.as_ref().map(Arc::as_ptr);
            let has_news = engine(before) != engine(&now)
                || before.attaching != now.attaching
                || before.detaching != now.detaching;
            *before = now;
            has_news
        });
    }

    /// Tells where the tasks are that no engine runs, if they are attached or wait for their rules.
    pub(super) fn publish_other_tasks(&self) {
        let tasks = self.node.state().tasks.values();
        let tasks = tasks.filter(|task| task.docker.is_none());
        let tasks = tasks.filter(|task| {
            self.node.is_attached(&task.id) || self.attachments.filtering.contains(&task.id)
        });
        let now = tasks.filter_map(|task| Some((task.id.clone(), locate(&task.place)?))).collect();
        self.wires.sandboxes.set_other_tasks(now);
    }

    pub(super) fn done(&mut self, id: TaskId, done: Done) {
        self.attachments.filtering.remove(&id);
        let result = match done {
            Done::Rested => {
                self.attachments.busy.remove(&id);
                return;
            }
            Done::Attached(place, Ok(())) => {
                self.node
                    .set_has_ipv6(&id, place.1.iter().any(|endpoint| !endpoint.ipv6.is_empty()));
                self.attachments.attached.insert(id.clone(), Some(place));
                self.attachments.incomplete.remove(&id);
                self.attachments.failure_counts.remove(&id);
                self.attachments.inherited.remove(&id);
                self.node.set_attached(&id, AttachState::Attached);
                Ok(())
            }
            // Nothing was undone. The task still serves on the networks that it had.
            Done::Attached(place, Err(error))
                if self.attachments.inherited.contains(&id)
                    || self.only_adds_networks(&id, &place) =>
            {
                let before = self.attachments.incomplete.insert(id.clone(), error.clone());
                if self.count_failure(&id, before.as_ref() != Some(&error)) {
                    tracing::warn!(task = %id, error, "cannot attach the task to all of its networks; trying again");
                }
                Err(error)
            }
            Done::Attached(_, Err(error)) => {
                // The links of an earlier attachment stay, and must go with the task.
                self.attachments.attached.entry(id.clone()).and_modify(|had| *had = None);
                self.attachments.incomplete.remove(&id);
                self.attachments.failed.insert(id.clone());
                let pending = AttachState::Pending(error.clone());
                let news = self.node.set_attached(&id, pending);
                // A waiting user gets the error, and the task is removed.
                if self.count_failure(&id, news) && !self.waiting.contains_key(&id) {
                    tracing::warn!(task = %id, error, "cannot attach the task; trying again");
                }
                Err(error)
            }
            Done::Detached(Ok(())) => {
                self.attachments.attached.remove(&id);
                self.attachments.incomplete.remove(&id);
                Ok(())
            }
            Done::Detached(Err(error)) => {
                tracing::warn!(task = %id, error, "cannot detach the task; trying again");
                Err(error)
            }
        };
        if result.is_ok() {
            self.attachments.busy.remove(&id);
        } else {
            let id = id.clone();
            self.attachments.work.spawn(async move {
                tokio::time::sleep(ATTACH_RETRY_DELAY).await;
                (id, Done::Rested)
            });
        }
        if let Some(reply) = self.waiting.remove(&id) {
            if result.is_err() {
                self.node.remove_task(&id);
            }
            self.answer(reply, result.map(|()| id).map_err(|error| vec![error]));
        }
    }

    /// Counts a failed attachment, and returns true if the log should warn of it. `is_news` is false for a repeated error.
    fn count_failure(&mut self, id: &TaskId, is_news: bool) -> bool {
        let count = self.attachments.failure_counts.entry(id.clone()).or_default();
        *count = count.saturating_add(1);
        let task = self.node.state().tasks.get(id);
        if task.is_some_and(|task| task.docker.is_none()) {
            return is_news;
        }
        *count == FAILURES_UNTIL_WARNING || *count > FAILURES_UNTIL_WARNING && is_news
    }

    /// Returns true if the task is already attached at this place, and all its present endpoints are among the wanted
    /// ones. Ignores the served ports, their timeout and their delivery.
    fn only_adds_networks(
        &self,
        id: &TaskId,
        (place, wanted): &(TaskLocator, Vec<AttachEndpoint>),
    ) -> bool {
        let same = |had: &AttachEndpoint, now: &AttachEndpoint| {
            let AttachEndpoint { udp, udp_timeout, ipv6, delivery, .. } = now.clone();
            *now == AttachEndpoint { udp, udp_timeout, ipv6, delivery, ..had.clone() }
        };
        let had = self.attachments.attached.get(id).and_then(Option::as_ref);
        had.is_some_and(|(there, had)| {
            there == place && had.iter().all(|had| wanted.iter().any(|now| same(had, now)))
        })
    }

    /// Detaches the tasks that have lost a link, probably with their namespace. The overlay reports them until they are
    /// detached. Returns true if there are any.
    pub(super) fn let_go_of_vanished(&mut self) -> bool {
        let vanished = self.overlay.status().borrow().vanished.clone();
        let vanished = &vanished - &self.attachments.busy;
        for id in &vanished {
            tracing::info!(task = %id, "the task lost a network link, probably because its namespace was removed");
            self.attachments.attached.remove(id);
            self.attachments.inherited.remove(id);
            self.node.namespace_gone(id);
            self.detach(id.clone());
        }
        !vanished.is_empty()
    }

    fn detach(&mut self, id: TaskId) {
        self.attachments.busy.insert(id.clone());
        let overlay = self.overlay.clone();
        self.attachments.work.spawn(async move {
            let result = overlay.detach(id.clone()).await;
            (id, Done::Detached(result))
        });
    }

    /// Aborts the connections to the tasks that are lost since an earlier snapshot.
    pub(super) fn abort_lost(&self, before: &Snapshot) {
        let snapshot = self.node.snapshot();
        let rebooted = snapshot.losses_by_reboot(before);
        let silent = snapshot.silent.first().map(|_| &**snapshot);
        for lost in rebooted.iter().chain(silent).filter_map(|now| LostTasks::between(before, now))
        {
            let tasks = self.node.state().tasks.values();
            let local = tasks.filter_map(|task| {
                Some((locate(&task.place)?, &*snapshot.tasks.get(&task.id)?.task))
            });
            lost.abort(local, self.wires.sandboxes.of_docker());
        }
    }
}

fn attachment(
    id: &TaskId,
    (place, endpoints): &(TaskLocator, Vec<AttachEndpoint>),
) -> Option<Attachment> {
    Some(Attachment { id: id.clone(), netns: locate(place)?, endpoints: endpoints.clone() })
}
