//! The loop that keeps the verdicts on all workers current.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use base::{Context, publish};
use portolan_docker::SwarmTask;
use portolan_gossip::{Member, MemberState};
use portolan_model::{NodeId, ServiceId, TaskId, Verdicts};
use tokio::time::sleep;

use crate::{Audit, Held, MAX_ASKED, TasksRequest, is_manager, summary::Summary, worker::Worker};

/// The shortest time between two rounds, and that between two rounds while something waits for time.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const WAITING_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which a manager asks again about the tasks of a service that has more than the Swarm wants.
const SURPLUS_INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which it asks again about all tasks. No event reports the end of a task on another node.
const FULL_INTERVAL: Duration = Duration::from_mins(1);
/// The most tasks of one worker in a question, so that one with very many delays no other.
const MAX_ASKED_EACH: usize = 200;

/// The state of the check under one restriction.
struct Round {
    restriction: u64,
    workers: BTreeMap<NodeId, Worker>,
    /// The ids in the Swarm of distrusted workers. They outlast a change of the name.
    distrusted_ids: BTreeSet<String>,
    /// The times at which a manager last looked for a surplus, and last made all tasks due.
    rechecked: (Instant, Instant),
    /// True if a service may have a surplus.
    may_have_surplus: bool,
    /// The number of questions that have failed. It chooses the manager for the next one.
    failures: usize,
}

impl Audit {
    pub(crate) async fn follow(mut self) {
        let (mut held, mut state) = (self.held.subscribe(), None::<Round>);
        let mut docker = self.inputs.docker.clone();
        loop {
            let restriction = self.inputs.members.borrow_and_update().admitted.roles.restriction;
            state.take_if(|it| Some(it.restriction) != restriction);
            let Some(restriction) = restriction else {
                publish(&self.summaries, BTreeMap::new());
                publish(&self.failure, None);
                if self.inputs.members.changed().await.is_err() {
                    return std::future::pending().await;
                }
                continue;
            };
            let round =
                state.get_or_insert_with(|| Round::new(restriction, &self.verdicts.borrow()));
            let pause = self.check(round).await;
            sleep(MIN_INTERVAL).await;
            let engine = async { docker.as_mut()?.changed().await.ok() };
            tokio::select! {
                Ok(()) = held.changed() => {}
                Ok(()) = self.inputs.members.changed() => {}
                Ok(()) = self.inputs.snapshots.changed() => {}
                Some(()) = engine => {}
                () = sleep(pause) => continue,
            }
            round.may_have_surplus = true;
        }
    }

    /// Asks the Swarm what is due, and publishes the results. Returns the longest time until the next call.
    async fn check(&self, round: &mut Round) -> Duration {
        let (cx, held) = (self.inputs.context(), self.held.borrow().clone());
        let is_manager = is_manager(&cx);
        let managers = round.managers(&cx, &held);
        if !is_manager && managers.is_empty() {
            let has_swarm = cx.snapshot.roles.workers.values().any(Option::is_some);
            self.set_failure(has_swarm.then(|| "no manager's agent is reachable".to_owned()));
            publish(&self.summaries, BTreeMap::new());
            return FULL_INTERVAL;
        }
        round.observe(&cx, &held);
        let asked = round.questions(&cx, &held, &managers);
        let (mut is_answered, mut failure) = (false, None);
        if !asked.is_empty() {
            let request = TasksRequest { tasks: asked.values().flatten().cloned().collect() };
            let turn = round.failures.wrapping_add(cx.view.me.as_bytes()[0].into());
            let answer = match managers
                .iter()
                .cycle()
                .nth(turn % managers.len().max(1))
                .filter(|_| !is_manager)
            {
                Some((_, manager)) => self.peers.ask(manager, &request).await.flatten(),
                None => self.answer(&request).await,
            };
            match answer {
                Ok(listed) => {
                    is_answered = true;
                    round.judge(
                        &self.inputs.context(),
                        &self.held.borrow().clone(),
                        &asked,
                        &listed,
                    );
                }
                Err(reason) => {
                    round.failures = round.failures.wrapping_add(1);
                    failure = Some(reason);
                }
            }
        }
        let has_failed = failure.is_some();
        self.set_failure(failure);
        self.publish_results(round, is_manager);
        if has_failed {
            sleep(WAITING_INTERVAL).await;
        }
        match () {
            () if is_answered || has_failed => Duration::ZERO,
            () if round.workers.values().any(Worker::is_waiting) => WAITING_INTERVAL,
            () if is_manager && round.may_have_surplus => SURPLUS_INTERVAL,
            () => FULL_INTERVAL,
        }
    }

    fn publish_results(&self, round: &mut Round, is_manager: bool) {
        let restriction = round.restriction;
        let workers = round.workers.iter().filter_map(|(node, it)| Some((*node, it.verdict()?)));
        let lowered = round.workers.iter().map(|(node, worker)| (*node, worker.lowered_weights()));
        let verdicts = Verdicts {
            restriction,
            workers: workers.collect(),
            lowered_weights: lowered.filter(|(_, tasks)| !tasks.is_empty()).collect(),
        };
        publish(&self.verdicts, verdicts);
        let summaries = round.workers.iter_mut().filter(|_| is_manager).map(|(node, worker)| {
            let summary = Summary {
                restriction,
                hash: worker.hash(false),
                is_distrusted: worker.is_distrusted(),
            };
            (Summary::key(*node), summary.encode())
        });
        publish(&self.summaries, summaries.collect());
    }

    fn set_failure(&self, reason: Option<String>) {
        let since = self.failure.borrow().as_ref().map_or_else(Instant::now, |(since, _)| *since);
        publish(&self.failure, reason.map(|reason| (since, reason)));
    }
}

impl Round {
    fn new(restriction: u64, stored: &Verdicts) -> Self {
        let mut workers = BTreeMap::new();
        if stored.restriction == restriction {
            for (node, verdict) in &stored.workers {
                workers.insert(*node, Worker::new(*node, Some(verdict.clone())));
            }
            for (node, lowered) in &stored.lowered_weights {
                let worker = workers.entry(*node).or_insert_with(|| Worker::new(*node, None));
                worker.adopt_weights(lowered.clone());
            }
        }
        let now = Instant::now();
        Self {
            restriction,
            workers,
            distrusted_ids: BTreeSet::new(),
            rechecked: (now, now),
            may_have_surplus: true,
            failures: 0,
        }
    }

    fn summary(&self, held: &Held, signer: NodeId, worker: NodeId) -> Option<Summary> {
        let summary = Summary::decode(held.get(&signer)?.records.get(&Summary::key(worker))?)?;
        (summary.restriction == self.restriction).then_some(summary)
    }

    /// Returns the other living signers that check tasks.
    fn managers(&self, cx: &Context, held: &Held) -> Vec<(NodeId, Member)> {
        let roles = &cx.view.admitted.roles;
        let checks = |signer: &&NodeId| {
            roles.workers.keys().any(|it| self.summary(held, **signer, *it).is_some())
        };
        let members = roles
            .signers
            .keys()
            .filter(checks)
            .filter_map(|it| Some((*it, cx.view.members.get(it)?)));
        members
            .filter(|(_, it)| it.state.is_active())
            .map(|(node, it)| (node, it.clone()))
            .collect()
    }

    fn observe(&mut self, cx: &Context, held: &Held) {
        let (roles, now) = (&cx.view.admitted.roles, Instant::now());
        self.workers.retain(|node, _| roles.workers.contains_key(node));
        for (node, id) in roles.workers.iter().filter(|(node, _)| **node != cx.view.me) {
            let summaries =
                roles.signers.keys().filter_map(|signer| self.summary(held, *signer, *node));
            let is_distrusted = summaries.into_iter().any(|it| it.is_distrusted);
            let worker = self.workers.entry(*node).or_insert_with(|| Worker::new(*node, None));
            if let Some(owner) = held.get(node) {
                worker.observe(owner, &cx.snapshot, is_alive(cx, *node), now);
            }
            if is_distrusted || id.as_ref().is_some_and(|id| self.distrusted_ids.contains(id)) {
                worker.distrust();
            }
            self.distrusted_ids.extend(id.iter().filter(|_| worker.is_distrusted()).cloned());
        }
    }

    /// Returns the tasks about which to ask now, by worker.
    fn questions(
        &mut self,
        cx: &Context,
        held: &Held,
        managers: &[(NodeId, Member)],
    ) -> BTreeMap<NodeId, Vec<TaskId>> {
        let (now, is_manager) = (Instant::now(), is_manager(cx));
        if is_manager {
            self.recheck(cx, now);
        }
        let (mut asked, mut room) = (BTreeMap::new(), MAX_ASKED);
        for node in self.workers.keys().copied().collect::<Vec<_>>() {
            let summaries =
                managers.iter().filter_map(|(manager, _)| self.summary(held, *manager, node));
            let hashes: Vec<[u8; 32]> = summaries.map(|it| it.hash).collect();
            let Some(worker) = self.workers.get_mut(&node) else { continue };
            if is_manager || worker.compare(&hashes, now) {
                let tasks: Vec<TaskId> =
                    worker.questions().take(MAX_ASKED_EACH.min(room)).cloned().collect();
                room -= tasks.len();
                asked.extend((!tasks.is_empty()).then_some((node, tasks)));
            }
        }
        asked
    }

    /// Makes the tasks due that may have ended. A worker could go on publishing those.
    fn recheck(&mut self, cx: &Context, now: Instant) {
        if now >= self.rechecked.1 + FULL_INTERVAL {
            self.rechecked.1 = now;
            self.workers.values_mut().for_each(|worker| worker.recheck(|_| true));
        }
        if self.may_have_surplus && now >= self.rechecked.0 + SURPLUS_INTERVAL {
            self.rechecked.0 = now;
            let services = cx.known().into_iter().flat_map(|known| &known.observed.services);
            let surplus = services.filter_map(|service| {
                let id: ServiceId = service.id.parse().ok()?;
                (cx.snapshot.services.get(&id)?.tasks.len() > service.wanted? as usize)
                    .then_some(id)
            });
            let surplus: BTreeSet<ServiceId> = surplus.collect();
            self.may_have_surplus = !surplus.is_empty();
            for worker in self.workers.values_mut().filter(|_| !surplus.is_empty()) {
                worker.recheck(|service| surplus.contains(service));
            }
        }
    }

    fn judge(
        &mut self,
        cx: &Context,
        held: &Held,
        asked: &BTreeMap<NodeId, Vec<TaskId>>,
        listed: &BTreeMap<TaskId, SwarmTask>,
    ) {
        // A task that has ended during the question is no longer published.
        self.observe(cx, held);
        for (node, tasks) in asked {
            if let Some(worker) = self.workers.get_mut(node) {
                worker.judge(tasks, listed, &cx.snapshot, is_alive(cx, *node));
            }
        }
    }
}

fn is_alive(cx: &Context, node: NodeId) -> bool {
    cx.view.members.get(&node).is_some_and(|it| it.state == MemberState::Alive)
}
