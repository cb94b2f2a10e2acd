//! The runner, the only part of the agent that writes the catalog. It collects input from gossip, health checks,
//! namespaces and users, lets [`Node`] derive the new state, and passes that on.

mod attachments;
mod command;
mod first_contact;
mod gossip_records;
mod members;
mod rejoin;
mod saver;
pub(super) mod state_dir;
mod wires;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use forwarding::{Forwarding, overlay::OverlayHandle, planes::PlaneHandle};
use portolan_api::{Apply, Code, Problem, Subject, TaskLocator};
use portolan_docker::{EngineState, EngineView};
use portolan_gossip::{Gossip, MemberState, View};
use portolan_model::{NodeId, Record, ServiceId, TaskId, with_causes};
use portolan_node::{AttachState, Finding, Node, ObservedOverlay, state::LocalTask};
use portolan_plane::{FrontendAddress, PlaneKind, Server};
use probes::health::HealthChecks;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use attachments::Attachments;
use command::Refusal;
use first_contact::FirstContact;
use gossip_records::GossipRecords;
use rejoin::RejoinDelay;
use saver::Saver;
use state_dir::StateDir;

pub(super) use attachments::Arrivals;
pub(super) use command::{Command, Reply};
pub(super) use saver::Disk;
pub(super) use wires::Wires;

/// The name of the runner's task.
pub(super) const TASK: &str = "the runner";
/// The wait before the next update if nothing happens. It doubles from the first to the second value. Some updates need
/// several rounds, for example if nodes contest one another's claims.
const MIN_IDLE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// The explanations that the runner gives to the other parts of the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Reasons {
    /// The problems of this node's tasks. Some of these tasks still serve.
    pub tasks: BTreeMap<TaskId, String>,
    /// The reasons why tasks of this node's Docker engine are not in rotation. They need not be
    /// problems.
    pub containers: BTreeMap<TaskId, String>,
    /// The problems of services as Docker declares them.
    pub services: BTreeMap<ServiceId, Vec<Finding>>,
    /// All other problems.
    pub problems: Vec<Problem>,
}

pub(super) struct Runner {
    pub(super) node: Node,
    saver: Saver,
    gossip: Gossip,
    overlay: OverlayHandle,
    plane: PlaneHandle,
    wires: Wires,
    gossip_records: GossipRecords,
    /// True if an earlier agent left its fast path at work. This counts until the current status is
    /// known.
    left_at_work: bool,
    published: Option<Vec<Record>>,
    health: HealthChecks,
    attachments: Attachments,
    first_contact: FirstContact,
    rejoin: RejoinDelay,
    /// The users that wait until a task is attached or fails.
    waiting: BTreeMap<TaskId, Reply<TaskId>>,
    /// The confirmations of changes. They are sent once the saver has the changes.
    answers: Vec<Box<dyn FnOnce() + Send + Sync>>,
    /// Notices for the operator about this start.
    notices: Vec<String>,
    /// The reasons why some records of this node are not published.
    publish_problems: Vec<String>,
    /// The configured stack files that are not applied yet.
    pub(super) pending_stacks: Vec<PendingStack>,
}

/// A configured stack file that is not applied yet.
pub(super) struct PendingStack {
    pub apply: Apply,
    pub hash: String,
    pub problems: Vec<String>,
}

impl Runner {
    pub(super) fn new(
        mut node: Node,
        state_dir: StateDir,
        gossip: Gossip,
        forwarding: &Forwarding,
        left_at_work: bool,
        wires: Wires,
    ) -> Self {
        let roles = Arc::clone(&gossip.view().borrow().admitted.roles);
        node.set_roles(&roles);
        Self {
            node,
            gossip_records: GossipRecords::new(state_dir.members().load(&roles)),
            saver: Saver::start(state_dir),
            gossip,
            overlay: forwarding.overlay.clone(),
            plane: forwarding.plane.clone(),
            wires,
            left_at_work,
            published: None,
            health: HealthChecks::default(),
            attachments: Attachments::default(),
            first_contact: FirstContact::default(),
            rejoin: RejoinDelay::default(),
            answers: Vec::new(),
            waiting: BTreeMap::new(),
            notices: Vec::new(),
            publish_problems: Vec::new(),
            pending_stacks: Vec::new(),
        }
    }

    /// Returns the progress of the saving.
    pub(super) fn disk(&self) -> Disk {
        self.saver.disk()
    }

    /// Shows a notice in `status` for as long as this agent runs.
    pub(super) fn notice(&mut self, notice: String) {
        tracing::warn!("{notice}");
        self.notices.push(notice);
    }

    /// Runs until all senders of commands are gone, or until another part of the agent ends.
    pub(super) async fn run(mut self) -> anyhow::Result<()> {
        let mut views = self.gossip.view();
        let mut overlay = self.overlay.status();
        let mut planes = self.plane.status();
        views.mark_changed();
        self.forget_ended_processes();
        self.find_orphans();
        let known = self.tasks_known_elsewhere();
        self.first_contact = FirstContact::awaited(known);
        self.settle();
        let mut rest = MIN_IDLE_INTERVAL;
        let mut due = self.next_update(rest);
        loop {
            let mut has_news = true;
            tokio::select! {
                changed = views.changed() => {
                    changed.map_err(|_| anyhow::anyhow!("gossip stopped"))?;
                    let view = Arc::clone(&views.borrow_and_update());
                    self.take_view(&view);
                }
                () = self.wires.bans.ended() => views.mark_changed(),
                command = self.wires.commands.recv() => match command {
                    Some(command) => self.command(command),
                    None => return Ok(()),
                },
                known = news(&mut self.wires.docker) => self.node.set_docker(known),
                changed = overlay.changed() => {
                    changed.map_err(|_| anyhow::anyhow!("the overlay thread exited"))?;
                }
                changed = planes.changed() => {
                    changed.map_err(|_| anyhow::anyhow!("the forwarding thread exited"))?;
                }
                Ok(()) = self.wires.silence.changed() => {
                    if !self.take_silence() {
                        continue;
                    }
                }
                Ok(()) = self.wires.closed.changed() => {
                    self.node.set_closed(self.wires.closed.borrow_and_update().clone());
                }
                Ok(()) = self.wires.ended.changed() => {
                    self.node.set_ended(self.wires.ended.borrow_and_update().clone());
                }
                Ok(()) = self.wires.stopping.changed() => {
                    self.node.set_stopping(self.wires.stopping.borrow_and_update().clone());
                }
                Ok(()) = self.wires.stand_ins.changed() => {
                    self.node.set_listening_stand_ins(self.wires.stand_ins.borrow_and_update().clone());
                }
                Ok(()) = self.wires.port_readings.changed() => {
                    self.node.set_port_readings(self.wires.port_readings.borrow_and_update().clone());
                }
                Ok(()) = self.wires.inventory.changed() => {
                    let inventory = self.wires.inventory.borrow_and_update();
                    if inventory.is_complete {
                        self.node.set_containers(inventory.all.iter().filter_map(|it| it.record.as_ref()));
                        self.node.set_sharers(inventory.sharers());
                    }
                }
                Ok(()) = self.wires.listeners.changed() => {
                    self.node.set_listeners(&self.wires.listeners.borrow_and_update());
                }
                Ok(()) = self.wires.bans_digest.changed() => self.published = None,
                Ok(()) = self.wires.allow_lists_digest.changed() => self.published = None,
                Ok(()) = self.wires.summaries.changed() => self.published = None,
                Ok(()) = self.wires.verdicts.changed() => {
                    self.node.set_verdicts(self.wires.verdicts.borrow_and_update().clone());
                }
                Ok(()) = self.wires.address_parts.changed() => {}
                Ok(()) = self.wires.docker_overlays.changed() => {}
                Some(done) = self.attachments.work.join_next() => {
                    let (id, done) = done.map_err(|e| anyhow::anyhow!("attaching or detaching a task crashed: {e}"))?;
                    self.done(id, done);
                }
                (id, outcome) = self.health.next() => {
                    let (healthy, reason) = (outcome.is_ok(), outcome.err());
                    if self.node.set_health(&id, healthy) {
                        tracing::info!(task = %id, healthy, reason, "health changed");
                    }
                }
                () = self.first_contact.made() => {}
                () = self.saver.changed() => {}
                () = sleep_until(due) => has_news = false,
            }
            self.settle();
            if !has_news && self.rejoin.is_waiting() {
                views.mark_changed();
            }
            rest = if has_news { MIN_IDLE_INTERVAL } else { MAX_IDLE_INTERVAL.min(rest * 2) };
            due = self.next_update(rest);
        }
    }

    fn next_update(&self, rest: Duration) -> Instant {
        let rest = if self.rejoin.is_waiting() { rejoin::POLL_INTERVAL } else { rest };
        let deadline = self.node.next_deadline_ms();
        let left = deadline.map(|at| Duration::from_millis(at.saturating_sub(base::now_ms())));
        Instant::now() + left.map_or(rest, |left| left.min(rest))
    }

    /// Removes the tasks of processes that ended while no agent ran. Their PIDs may belong to other
    /// processes now.
    fn forget_ended_processes(&mut self) {
        let tasks: Vec<_> = self.node.state().tasks.values().cloned().collect();
        // Skip containers, because Docker reports when their processes end, and tasks of stack files, which wait for a
        // new process.
        let others = |task: &&LocalTask| task.file.is_none() && task.docker.is_none();
        for task in tasks.iter().filter(others) {
            if matches!(task.place, TaskLocator::Pid(_))
                && command::pid_started(&task.place) != task.pid_started
            {
                tracing::info!(task = %task.id, "removing the task because its process exited");
                self.node.remove_task(&task.id);
            }
        }
    }

    /// Updates everything that depends on the latest input.
    pub(super) fn settle(&mut self) {
        self.let_go_of_vanished();
        let fast_path = self.fast_path();
        self.node.set_fast_path(fast_path.unwrap_or(self.left_at_work));
        let (no_ipv6, ranges, addresses) = {
            let status = self.overlay.status();
            let status = status.borrow();
            (status.no_ipv6.is_some(), status.ranges.clone(), status.addresses.clone())
        };
        self.node.set_ipv6(!no_ipv6);
        self.node.set_lacking_ipv6(self.attachments.lacking_ipv6());
        self.node.set_ranges(ranges);
        self.node.set_addresses(addresses);
        self.report_unserved();
        self.report_encryption();
        self.node.set_address_parts(self.wires.address_parts.borrow_and_update().clone());
        self.take_silence();
        self.node.settle_attachments();
        self.node.refresh(base::now_ms());
        self.node.store_original_bytes(|record| self.gossip_records.original_bytes(record));
        self.apply_pending_stacks();
        self.answer_waiting();
        self.saver.save(self.node.state());
        self.pass_on_members();
        self.publish();
        self.answers.drain(..).for_each(|answer| answer());
        self.attach_and_detach();
        self.publish_arrivals();
        self.publish_other_tasks();
        self.health.set(&self.node);
        base::publish(&self.wires.tracked_runs, self.node.tracked_runs());
        self.publish_reasons();
        self.wires.beat.send_replace(());
    }

    /// Answers a user. A confirmation waits for the next [`Self::settle`].
    fn answer<T: Send + Sync + 'static>(&mut self, reply: Reply<T>, result: Result<T, Refusal>) {
        // The user may have gone and then needs no answer.
        if result.is_err() {
            drop(reply.send(result));
        } else {
            self.answers.push(Box::new(|| drop(reply.send(result))));
        }
    }

    /// Answers the users whose task is attached by now, was removed, or cannot get an address.
    /// Removes a task that cannot get an address. [`Self::done`] answers the other users.
    fn answer_waiting(&mut self) {
        let waiting: Vec<TaskId> = self.waiting.keys().cloned().collect();
        for id in waiting {
            let attached = self.node.attach_states().get(&id) == Some(&AttachState::Attached);
            let answer = match self.node.state().tasks.get(&id) {
                None => Err(format!("task {id} was removed before it was attached")),
                Some(_) if attached => Ok(id.clone()),
                Some(_) if !self.node.snapshot().synced => continue,
                Some(task) => match self.node.lacks_address(task) {
                    Some(reason) => Err(reason),
                    None => continue,
                },
            };
            if answer.is_err() {
                self.node.remove_task(&id);
            }
            if let Some(reply) = self.waiting.remove(&id) {
                self.answer(reply, answer.map_err(|reason| vec![reason]));
            }
        }
    }

    fn take_view(&mut self, view: &View) {
        // The cluster's ports must not open before its bans hold.
        if self.wires.bans.delays(view) {
            return;
        }
        let alive = view.members.iter().filter(|(_, member)| member.state == MemberState::Alive);
        let alive = alive.map(|(id, _)| *id).filter(|id| *id != view.me);
        self.rejoin.set_alive(alive.collect(), Instant::now());
        let may_lag = || self.wires.allow_lists.may_lag();
        if !self.node.is_synced() && self.rejoin.wait(Instant::now(), may_lag) {
            return;
        }
        if view.synced {
            self.node.set_synced(base::now_ms());
        }
        self.node.set_roles(&view.admitted.roles);
        self.node.set_departed(view.departed.keys().copied().collect());
        self.node.remember_only(|node| view.admitted.contains(node));
        self.gossip_records.apply_to(view, self.node.catalog());
    }

    /// Gives the changed records of other nodes to the disk, and to the check of workers' tasks.
    fn pass_on_members(&mut self) {
        let changes = self.gossip_records.take_changes();
        if !changes.is_empty() {
            self.wires.held.send_replace(self.gossip_records.held().clone());
        }
        self.saver.save_members(changes, &self.node.snapshot().roles);
    }

    /// Returns true if the snapshot changes.
    fn take_silence(&mut self) -> bool {
        let silence = self.wires.silence.borrow_and_update();
        // A drained node still serves its ports. Its record keeps the addresses that it knows from being reused.
        let snapshot = self.node.snapshot();
        let has_tasks = |id: &NodeId| snapshot.tasks.values().any(|task| task.node == *id);
        let away = snapshot.away.keys().copied();
        let drained = away.filter(|id| snapshot.is_drained(id) && !has_tasks(id)).collect();
        self.gossip_records.apply_silence(
            &silence,
            &drained,
            std::time::Instant::now(),
            self.node.catalog(),
        )
    }

    /// Tells the node at which published ports clients cannot connect.
    fn report_unserved(&mut self) {
        let status = self.plane.status();
        let status = status.borrow();
        let frontends = status.iter().flat_map(|status| &status.frontends);
        let unserved = frontends.filter(|(frontend, status)| {
            frontend.address == FrontendAddress::Node
                && status.problem.is_some()
                && status.server != Server::Plane(PlaneKind::Ebpf)
        });
        self.node.set_unserved(unserved.map(|(frontend, _)| (frontend.protocol, frontend.port)));
    }

    /// Tells the node the key of its link, and the setting of encryption once all parts and the disk have it.
    fn report_encryption(&mut self) {
        let overlay = self.overlay.status().borrow().encryption.clone();
        self.node.set_tunnel_key(overlay.key);
        let peers = self.overlay.tunnel_peers().into_iter();
        self.node.set_observed_overlay(ObservedOverlay {
            end: self.wires.docker_overlays.borrow_and_update().end,
            applied: overlay.docker_applied,
            refuses_all: overlay.docker_refuses_all,
            contacts: peers.filter_map(|(id, peer)| peer.handshake_s.map(|_| id)).collect(),
        });
        let planes = self.plane.status();
        let fast_path = planes.borrow().as_ref().map(|planes| planes.fast.encryption);
        if fast_path.is_some_and(|setting| setting.is_none_or(|setting| setting == overlay.applied))
            && self.disk().unsaved().is_none()
        {
            self.node.set_encryption_applied(overlay.applied);
        }
    }

    /// Returns true if other nodes may rely on this node's fast path, or `None` until that is
    /// known.
    fn fast_path(&self) -> Option<bool> {
        let status = self.plane.status();
        let status = status.borrow();
        status.as_ref()?.fast.reliable
    }

    fn publish(&mut self) {
        let snapshot = self.node.snapshot();
        let is_new = !Arc::ptr_eq(&self.wires.snapshots.borrow(), snapshot);
        let before = is_new.then(|| self.wires.snapshots.send_replace(Arc::clone(snapshot)));
        if is_new {
            self.overlay.reconcile(Arc::clone(snapshot));
        }
        if is_new || self.rejoin.is_waiting() {
            let may_lag = || self.wires.clients.may_lag() || self.wires.allow_lists.may_lag();
            let served = self.rejoin.filter(snapshot, Instant::now(), may_lag);
            if is_new || !self.rejoin.is_waiting() {
                self.plane.reconcile(served);
            }
        }
        if let Some(before) = before {
            self.abort_lost(&before);
        }
        if !self.node.is_synced() {
            return;
        }
        if self.node.snapshot().nodes.len() > 1 && self.node.snapshot().synced {
            let (overlay, plane) = (self.overlay.clone(), self.plane.clone());
            self.first_contact.begin(async move {
                overlay.observed().await;
                // After that time, clients had better reach the tasks through the relay.
                let _is_loaded =
                    tokio::time::timeout(first_contact::LOADING_TIMEOUT, plane.loaded()).await;
                plane.configured().await;
            });
        }
        let mut records = self.node.records(base::now_ms());
        self.first_contact.hold_back(&mut records);
        if self.published.as_ref() == Some(&records) {
            return;
        }
        let mut encoded: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let mut problems = Vec::new();
        for record in &records {
            let came = self.node.original_bytes(record).map(<[u8]>::to_vec);
            match came.map_or_else(|| record.encode(), Ok) {
                Ok(value) => drop(encoded.insert(record.key().encode().into(), value.into())),
                Err(error) => problems.push(with_causes(&error)),
            }
        }
        if let Some(digest) = self.wires.bans_digest.borrow().encode() {
            encoded.insert(clients::DIGEST_KEY.into(), digest.into());
        }
        let digest = self.wires.allow_lists_digest.borrow().clone();
        if !digest.is_empty() {
            encoded.insert(allow_lists::DIGEST_KEY.into(), digest.into());
        }
        encoded.extend(self.wires.summaries.borrow_and_update().clone());
        if let Err(error) = self.gossip.set_records(encoded) {
            problems.push(with_causes(&error));
        }
        if problems != self.publish_problems {
            if problems.is_empty() {
                tracing::info!("all of this node's records are published again");
            } else {
                tracing::error!(?problems, "cannot publish some of this node's records");
            }
        }
        (self.published, self.publish_problems) = (Some(records), problems);
    }

    fn publish_reasons(&mut self) {
        let tasks = &self.node.state().tasks;
        self.attachments.incomplete.retain(|id, _| tasks.contains_key(id));
        let snapshot = self.node.snapshot();
        let tasks = self.node.state().tasks.values();
        let tasks = tasks.filter(|_| snapshot.synced);
        let lacking = tasks.filter_map(|task| {
            let twin = snapshot.tasks.get(&task.id);
            let twin = twin.filter(|twin| twin.node != snapshot.me);
            let reason = twin.map(|twin| {
                let other = snapshot.node_name(&twin.node);
                format!("node {other} has a task with the same ID, and only that one is served; if one machine is a clone of the other, recreate this task")
            });
            Some((task.id.clone(), reason.or_else(|| self.node.lacks_address(task))?))
        });
        let states = self.node.attach_states().iter();
        let pending = states.filter_map(|(id, state)| match state {
            AttachState::Pending(reason) => Some((id.clone(), reason.clone())),
            AttachState::Attached => None,
        });
        let stacks = self.pending_stacks.iter().flat_map(|stack| &stack.problems);
        let states = [
            (Code::StateNotSaved, self.disk().problem()),
            (Code::TooManyRecords, self.node.lacks_room()),
            (Code::StateLost, self.node.recovery_notice()),
        ];
        let own = (self.notices.iter().map(|line| (Code::StateRestored, line)))
            .chain(states.iter().filter_map(|(code, line)| Some((*code, line.as_ref()?))))
            .chain(self.publish_problems.iter().map(|line| (Code::RecordsNotPublished, line)))
            .chain(stacks.map(|line| (Code::StackNotApplied, line)))
            .map(|(code, line)| Problem::of_node(code, line));
        let mut services: BTreeMap<ServiceId, Vec<Finding>> = BTreeMap::new();
        let mut engine = Vec::new();
        for finding in self.node.docker_findings() {
            if let Some(id) = &finding.service {
                services.entry(id.clone()).or_default().push(finding);
            } else {
                let subject = finding.subject.as_deref().unwrap_or(Problem::THIS_NODE);
                engine.push(Problem::new(
                    Code::DockerObjectInvalid,
                    Subject::local(subject),
                    finding.text,
                ));
            }
        }
        let lost = self.node.lost_declarations().into_iter();
        engine.extend(
            lost.map(|(name, text)| {
                Problem::new(Code::DeclarationLost, Subject::service(name), text)
            }),
        );
        let refused = self.node.refused().into_iter();
        engine.extend(refused.map(|refusal| {
            let subject = Subject::local(refusal.subject).of_service(refusal.service.as_deref());
            Problem::new(Code::NeedsManager, subject, refusal.reason).remedy(refusal.remedy)
        }));
        let tasks = self.node.state().tasks.keys();
        let containers = tasks.filter_map(|id| {
            Some((id.clone(), self.node.why_waiting(id).or_else(|| self.health.failure(id))?))
        });
        let reasons = Reasons {
            tasks: lacking.chain(self.attachments.incomplete.clone()).chain(pending).collect(),
            containers: containers.collect(),
            services,
            problems: own.chain(engine).collect(),
        };
        self.wires.reasons.send_if_modified(|present| {
            let changed = *present != reasons;
            *present = reasons;
            changed
        });
    }
}

/// Returns the next state of the Docker engine. Never returns if the agent does not follow an
/// engine, or has stopped following it.
async fn news(docker: &mut Option<watch::Receiver<EngineView>>) -> Arc<EngineState> {
    if let Some(docker) = docker {
        while docker.changed().await.is_ok() {
            if let Some(known) = docker.borrow_and_update().known.clone() {
                return known;
            }
        }
    }
    std::future::pending().await
}
