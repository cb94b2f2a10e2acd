//! The runner, the only part of the agent that writes the catalog. It waits for input, lets [`Node`] derive the new
//! state, and passes that on. [`Runner::run`] has the waiting, and [`Runner::step`] has all that follows.

mod attachments;
mod cluster;
mod command;
mod first_contact;
mod gossip_records;
mod members;
mod observers;
mod publisher;
mod reasons;
mod rejoin;
mod saver;
pub(super) mod state_dir;
mod wires;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Context;
use forwarding::{Forwarding, overlay::OverlayHandle, planes::PlaneHandle};
use portolan_gossip::Gossip;
use portolan_model::TaskId;
use portolan_node::{Node, Step};
use probes::health::HealthChecks;
use tokio::time::{Instant, sleep_until};

use attachments::Attachments;
use command::PendingStack;
use first_contact::FirstContact;
use gossip_records::GossipRecords;
use publisher::Publisher;
use rejoin::RejoinDelay;
use saver::Saver;
use state_dir::StateDir;

pub(super) use attachments::Arrivals;
pub(super) use command::{Command, Reply};
pub(super) use reasons::Reasons;
pub(super) use saver::Disk;
pub(super) use wires::Wires;

/// The name of the runner's task.
pub(super) const TASK: &str = "the runner";
/// The wait before the next step if nothing happens. It doubles from the first to the second value. Some changes need
/// several steps, for example if nodes contest one another's claims.
const MIN_IDLE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Runner {
    node: Node,
    wires: Wires,
    overlay: OverlayHandle,
    plane: PlaneHandle,
    saver: Saver,
    /// The other nodes' records, on their way into the catalog.
    gossip_records: GossipRecords,
    /// This node's records, on their way to gossip.
    publisher: Publisher,
    attachments: Attachments,
    health: HealthChecks,
    first_contact: FirstContact,
    rejoin: RejoinDelay,
    /// True if an earlier agent left its fast path at work. This counts until the current status is known.
    left_at_work: bool,
    /// The users that wait until a task is attached or fails.
    waiting: BTreeMap<TaskId, Reply<TaskId>>,
    /// The confirmations of changes. They are sent once the saver has the changes.
    answers: Vec<Box<dyn FnOnce() + Send + Sync>>,
    /// The configured stack files that are not applied yet.
    pending_stacks: Vec<PendingStack>,
    /// Notices for the operator about this start.
    notices: Vec<String>,
}

/// The reason why the runner has woken up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wake {
    /// A command, gossip or the runner's own work has given the node input.
    Input,
    /// A component has a new status, which may or may not concern the node.
    Status,
    Deadline,
}

/// What the loop has to know of a step.
struct Outcome {
    /// True if the step has changed nothing, so that another one needs a new reason.
    is_at_rest: bool,
    /// See [`Step::deadline_ms`].
    deadline_ms: Option<u64>,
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
            wires,
            overlay: forwarding.overlay.clone(),
            plane: forwarding.plane.clone(),
            gossip_records: GossipRecords::new(state_dir.members().load(&roles)),
            saver: Saver::start(state_dir),
            publisher: Publisher::new(gossip),
            attachments: Attachments::default(),
            health: HealthChecks::default(),
            first_contact: FirstContact::default(),
            rejoin: RejoinDelay::default(),
            left_at_work,
            waiting: BTreeMap::new(),
            answers: Vec::new(),
            pending_stacks: Vec::new(),
            notices: Vec::new(),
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
        self.forget_ended_processes();
        self.find_orphans();
        self.first_contact = FirstContact::awaited(self.tasks_known_elsewhere());
        self.wires.views.mark_changed();

        self.observe();
        let mut last = self.step();
        let mut rest = MIN_IDLE_INTERVAL;
        let mut due = self.next_step(&last, rest);

        while let Some(wake) = self.wait(due).await? {
            let has_news = self.observe() || wake == Wake::Input;
            if !has_news && wake == Wake::Status && last.is_at_rest {
                continue;
            }
            last = self.step();

            if wake == Wake::Deadline && self.rejoin.is_waiting() {
                self.wires.views.mark_changed();
            }
            let is_idle = !has_news && wake == Wake::Deadline;
            rest = if is_idle { MAX_IDLE_INTERVAL.min(rest * 2) } else { MIN_IDLE_INTERVAL };
            due = self.next_step(&last, rest);
        }
        Ok(())
    }

    /// Waits for one event. Gives it to the node, unless it is a status, which [`Self::observe`] reads. Returns `None`
    /// once no command can come any more.
    async fn wait(&mut self, due: Instant) -> anyhow::Result<Option<Wake>> {
        tokio::select! {
            // Users.
            command = self.wires.commands.recv() => match command {
                Some(command) => self.command(command),
                None => return Ok(None),
            },

            // Other nodes. Their records count only once their bans are in force.
            changed = self.wires.views.changed() => {
                changed.context("gossip stopped")?;
                self.take_view();
            }
            () = self.wires.bans.ended() => self.take_view(),

            // Docker and the components.
            changed = self.wires.observers.changed() => return changed.map(|()| Some(Wake::Status)),

            // Work that an earlier step has started.
            Some(done) = self.attachments.work.join_next() => {
                let (id, done) = done.context("attaching or detaching a task crashed")?;
                self.done(id, done);
            }
            (id, outcome) = self.health.next() => {
                let is_healthy = outcome.is_ok();
                if self.node.set_health(&id, is_healthy) {
                    tracing::info!(task = %id, healthy = is_healthy, reason = outcome.err(), "health changed");
                }
            }
            () = self.first_contact.made() => {}
            () = self.saver.changed() => {}

            () = sleep_until(due) => return Ok(Some(Wake::Deadline)),
        }
        Ok(Some(Wake::Input))
    }

    /// Derives the consequences of all input so far, and passes them on. It waits for nothing.
    fn step(&mut self) -> Outcome {
        let before = Arc::clone(self.node.snapshot());

        // Decide. Commands that were waiting for this state may change it once more.
        let mut step = self.step_node();
        let has_applied = self.apply_pending_stacks();
        if self.answer_waiting() || has_applied {
            let next = self.step_node();
            step.records.extend(next.records);
            step.deadline_ms = next.deadline_ms;
        }

        // Save. This comes before the confirmations, whose receivers wait for the disk to have all that it was given.
        let has_saved = self.saver.save(self.node.state());
        self.pass_on_members();

        // Tell this node's components first, and then the other nodes, so that these send no clients too early.
        self.share_snapshot();
        self.publish(step.records);

        // Confirm. The user's next request sees the new snapshot.
        self.answers.drain(..).for_each(|answer| answer());

        // Start work on tasks. The overlay attaches a task after the snapshot that it has just got, which has its
        // network. A task gets health checks once it is attached, and clients once it has passed them.
        self.attach_and_detach();
        self.health.set(&self.node);

        // Report, last because it describes all of the above.
        self.publish_arrivals();
        self.publish_other_tasks();
        base::publish(&self.wires.tracked_runs, self.node.tracked_runs());
        self.publish_reasons();
        self.wires.beat.send_replace(());

        let is_at_rest = !has_saved && Arc::ptr_eq(&before, self.node.snapshot());
        Outcome { is_at_rest, deadline_ms: step.deadline_ms }
    }

    fn step_node(&mut self) -> Step {
        self.node.step(base::now_ms(), |record| self.gossip_records.original_bytes(record))
    }

    /// Hands a new snapshot to the components, the overlay and the planes.
    fn share_snapshot(&mut self) {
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
    }

    fn next_step(&self, last: &Outcome, rest: Duration) -> Instant {
        let rest = if self.rejoin.is_waiting() { rejoin::POLL_INTERVAL } else { rest };
        let left = last.deadline_ms.map(|at| at.saturating_sub(base::now_ms()));
        Instant::now() + left.map_or(rest, |left_ms| Duration::from_millis(left_ms).min(rest))
    }
}
