//! The node's history: events that follow from the differences between snapshots and between lists of problems.
//!
//! Each node keeps what it has seen itself, and logs it. `portolan events` asks all nodes. Nothing waits for the disk.

mod changes;
mod declarations;
mod downtime;
mod event;
mod outages;
mod problems;
mod repeats;
mod store;
mod summary;

use std::{
    collections::VecDeque,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use base::{Inputs, now_ms};
use forwarding::planes::{PlanesStats, Selection};
use peers::{Peers, Request};
use portolan_api::{Code, Event, EventFilter, Events, Problem, Unanswered};
use portolan_model::Snapshot;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use outages::Outages;
use problems::OpenProblems;
use repeats::Limiter;
use store::Store;

pub use changes::{Expectation, TaskFacts};
pub use downtime::{Downtime, Downtimes};
pub use event::Kind;
pub use summary::{has_fully_held_outage, mark_held};

/// The number of events that are also kept in memory, for a disk that fails or lags.
const IN_MEMORY: usize = 500;
/// The most events in a node's answer. They have to fit into one message.
const MAX_ANSWER: usize = 5000;
/// The longest wait for the disk, in a query and at the agent's end.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// The interval at which the agent notes that it is alive.
const CHECKPOINT_INTERVAL_MS: u64 = 30_000;

/// The longest absence of an agent that hardly changes the durations of outages and problems.
const MAX_RESTART_MS: u64 = 10_000;
/// The time that tasks have to become healthy after the agent's start.
const START_PERIOD_MS: u64 = 30_000;

/// Asks a node for its events.
#[derive(Debug, Serialize, Deserialize)]
pub struct EventsRequest(pub EventFilter);

impl Request for EventsRequest {
    const NAME: &'static str = "events";
    type Response = Events;
}

/// The handle to this component.
#[derive(Clone)]
pub struct History {
    inputs: Inputs,
    peers: Peers,
    store: Store,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    checkpoint: Checkpoint,
    downtimes: Downtimes,
    recent: VecDeque<Event>,
    /// The last snapshot that was complete.
    last: Option<Arc<Snapshot>>,
    /// The time of the first one, until the outages that began before it are recorded.
    first_ms: Option<u64>,
}

/// What the next agent needs to go on. An agent that is killed writes no last event, so its successor does that.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Checkpoint {
    alive_ms: u64,
    has_stopped: bool,
    boot: Option<u32>,
    problems: OpenProblems,
    outages: Outages,
    limiter: Limiter,
}

impl History {
    /// Continues the history in the state directory. `boot` changes when the machine boots.
    pub fn open(inputs: &Inputs, peers: &Peers, boot: Option<u32>, version: &str) -> Self {
        let store = Store::open(&inputs.config.state_dir);
        let mut checkpoint: Checkpoint = store.checkpoint();
        let (alive_ms, was_killed) =
            (checkpoint.alive_ms, checkpoint.alive_ms > 0 && !checkpoint.has_stopped);
        let has_booted = checkpoint.boot.zip(boot).is_some_and(|(before, now)| before != now);
        (checkpoint.has_stopped, checkpoint.boot) = (false, boot);
        let has_gap = now_ms().abs_diff(alive_ms) > MAX_RESTART_MS;
        checkpoint.problems.restart(now_ms(), has_gap);
        if has_gap {
            checkpoint.outages.resume_after_gap();
        }
        let state = Arc::new(Mutex::new(State { checkpoint, ..State::default() }));
        let history = Self { inputs: inputs.clone(), peers: peers.clone(), store, state };
        let node = &inputs.config.name;
        if was_killed {
            let cause =
                if has_booted { "its machine went down" } else { "it crashed or was killed" };
            let text = format!("its agent stopped within a minute after this time: {cause}");
            history.add(&mut history.state(), vec![Kind::AgentLost.of_node(node, text, alive_ms)]);
        }
        let boot = if has_booted { " after a reboot" } else { "" };
        history
            .record(Kind::AgentStarted, format!("its agent started{boot}, with version {version}"));
        history
    }

    /// Records an event of this node that no snapshot shows.
    pub fn record(&self, kind: Kind, text: String) {
        self.add(&mut self.state(), vec![kind.of_node(&self.inputs.config.name, text, now_ms())]);
    }

    /// Records what has changed since the last snapshot.
    pub fn follow_snapshot(&self, snapshot: &Arc<Snapshot>, tasks: &dyn TaskFacts) {
        if !snapshot.synced {
            return;
        }
        let (mut state, now) = (self.state(), now_ms());
        let before = state.last.replace(Arc::clone(snapshot));
        let mut events = before
            .as_ref()
            .map(|it| changes::between(it, snapshot, tasks, now))
            .unwrap_or_default();
        events.extend(state.checkpoint.outages.follow(before.as_deref(), snapshot, tasks, now));
        let nothing = Snapshot::empty(snapshot.me);
        let earlier = before.as_deref().unwrap_or(&nothing);
        downtime::follow(&mut state.downtimes, earlier, snapshot, base::monotonic_ms());
        if before.is_none() {
            state.first_ms = Some(now);
            events.extend(state.checkpoint.outages.adopt(snapshot, now));
        } else if state.first_ms.take_if(|it| now.abs_diff(*it) >= START_PERIOD_MS).is_some() {
            events.extend(state.checkpoint.outages.confirm(snapshot));
        }
        self.add(&mut state, events);
    }

    /// Records the problems that have begun or ended, and the repeated events that are due.
    pub fn follow_problems(&self, problems: &[Problem]) {
        let known = self.inputs.docker.as_ref().and_then(|it| it.borrow().known.clone());
        let is_manager = known.is_some_and(|it| it.wanted.knows_swarm);
        let (mut state, now) = (self.state(), now_ms());
        let events = state.checkpoint.problems.follow(
            problems,
            &self.inputs.snapshot(),
            &self.inputs.config.name,
            is_manager,
            now,
        );
        self.add(&mut state, events);
    }

    /// Returns the services that are or have been down.
    pub fn downtimes(&self) -> Downtimes {
        self.state().downtimes.clone()
    }

    /// Returns true while an outage needs [`Self::count_clients`].
    pub fn counts_clients(&self) -> bool {
        self.state().checkpoint.outages.need_polling()
    }

    /// Returns true while a service's gap is recorded only if it has callers.
    pub fn has_unconfirmed_gap(&self) -> bool {
        self.state().checkpoint.outages.has_unconfirmed_gap()
    }

    /// Returns the frontends whose counters [`Self::count_clients`] needs.
    pub fn counted_frontends(&self) -> Selection {
        self.state().checkpoint.outages.selection()
    }

    /// Counts the clients of the services that have no task.
    pub fn count_clients(&self, stats: &PlanesStats) {
        let mut state = self.state();
        let events = state.checkpoint.outages.count(stats, now_ms());
        self.add(&mut state, events);
    }

    /// Records the agent's end, and writes nothing afterwards.
    pub async fn close(&self, text: &str) {
        self.record(Kind::AgentStopped, text.to_owned());
        {
            let mut state = self.state();
            state.checkpoint.has_stopped = true;
            self.store.save(Vec::new(), &state.checkpoint);
        }
        drop(timeout(CLOSE_TIMEOUT, self.store.close()).await);
    }

    /// Returns the problem of the disk.
    pub fn problem(&self) -> Option<Problem> {
        let observed = format!("its events are not saved: {}", self.store.error()?);
        Some(Problem::of_node(Code::HistoryNotSaved, observed))
    }

    /// Collects the events of all members.
    pub async fn of_cluster(&self, filter: EventFilter) -> Events {
        let request = EventsRequest(filter);
        let (own, others) = tokio::join!(self.of_node(&request.0), self.peers.ask_all(&request));
        let others = others.into_iter().map(|(node, answer)| {
            answer.unwrap_or_else(|reason| Events {
                unanswered: vec![Unanswered { node, reason }],
                ..Events::default()
            })
        });
        let mut all = Events::merge([own].into_iter().chain(others));
        all.outages = summary::of(&all.events, all.answered.len());
        all.is_name_unknown = all.events.is_empty() && !request.0.asks_for(&self.known_names());
        all
    }

    /// Returns the names by which the events of today's objects are found.
    fn known_names(&self) -> Vec<String> {
        let snapshot = self.inputs.snapshot();
        let services = snapshot.services.values().chain(snapshot.unserved_services.values());
        let nodes = snapshot.all_nodes().map(|(_, node)| node.name.clone());
        let addresses = snapshot.addresses.keys().map(ToString::to_string);
        services.flat_map(event::names).chain(nodes).chain(addresses).collect()
    }

    /// Returns the newest events of this node that a filter selects.
    pub async fn of_node(&self, filter: &EventFilter) -> Events {
        let node = &self.inputs.config.name;
        let read = timeout(READ_TIMEOUT, self.store.read(filter.clone(), MAX_ANSWER + 1)).await;
        let (mut events, mut gap) =
            read.unwrap_or_else(|_| (Vec::new(), Some("its disk is not responding".to_owned())));
        {
            let state = self.state();
            let unsaved: Vec<Event> = state
                .recent
                .iter()
                .filter(|it| filter.selects(it) && !events.contains(it))
                .cloned()
                .collect();
            events.extend(unsaved);
            events.extend(
                state
                    .checkpoint
                    .limiter
                    .pending()
                    .chain(state.checkpoint.outages.pending())
                    .filter(|it| filter.selects(it)),
            );
        }
        events.sort_by_key(|it| it.time_ms);
        if events.len() > MAX_ANSWER {
            events.drain(..events.len() - MAX_ANSWER);
            gap = Some(format!(
                "only its last {MAX_ANSWER} events are shown; name a service, or set an earlier end time with --until"
            ));
        }
        for event in &mut events {
            event.seen_by = vec![node.clone()];
        }
        let gap = gap
            .map(|gap| Unanswered { node: node.clone(), reason: format!("member {node}: {gap}") });
        Events {
            events,
            answered: vec![node.clone()],
            unanswered: gap.into_iter().collect(),
            ..Events::default()
        }
    }

    fn add(&self, state: &mut State, events: Vec<Event>) {
        let (now, has_news) = (now_ms(), !events.is_empty());
        // The log must name every ban, however many there are.
        let is_of_bans = |event: &&Event| event.code == Kind::BansChanged.code();
        let bans: Vec<Event> = events.iter().filter(is_of_bans).cloned().collect();
        let events = state.checkpoint.limiter.pass(events, now);
        for event in bans.iter().chain(events.iter().filter(|it| !is_of_bans(it))) {
            tracing::info!(event = event.code, "{}: {}", event.subject, event.line());
        }
        state.recent.extend(events.iter().cloned());
        state.recent.drain(..state.recent.len().saturating_sub(IN_MEMORY));
        if has_news
            || !events.is_empty()
            || now.abs_diff(state.checkpoint.alive_ms) >= CHECKPOINT_INTERVAL_MS
        {
            state.checkpoint.alive_ms = now;
            self.store.save(events, &state.checkpoint);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes the history. Call this after [`History::close`].
pub fn clean(state_dir: &Path) -> Result<(), String> {
    store::remove(state_dir)
}
