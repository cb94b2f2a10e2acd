//! Follows one engine for as long as the agent runs.

mod memory;
mod question;
mod reading;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use portolan_model::with_causes;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior},
};

use crate::{
    DesiredState, KnownImages, LabelPolicy, Observed,
    engine::{Client, EngineError},
    observed::FirewallBackend,
    translate,
};
use memory::Memory;
use reading::Reading;

/// The interval at which everything is read again. Events make the watcher fast, but do not report
/// every change.
const RESYNC: Duration = Duration::from_secs(30);
/// The interval of checks for changes that no event reports and that users expect to see within a
/// second.
const PULSE: Duration = Duration::from_secs(1);
/// The age of the oldest events that a new watcher reads. Nothing else shows that a container has had its stop signal.
const LOOK_BACK: Duration = Duration::from_secs(30);
const FIRST_RETRY: Duration = Duration::from_millis(100);
const LAST_RETRY: Duration = Duration::from_secs(5);

/// The state of the connection to the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineLink {
    /// The engine has not answered yet.
    Connecting,
    /// The engine answers.
    Up,
    /// The engine answers, but not every request. The affected objects keep their last known state.
    /// Contains the reason for the user.
    Troubled(String),
    /// There is no socket. Contains the reason for the user.
    Absent(String),
    /// The engine does not answer. Everything keeps its last known state. Contains the reason for
    /// the user.
    Down(String),
}

/// The current knowledge of an engine.
#[derive(Debug, Clone)]
pub struct EngineView {
    /// The state of the connection.
    pub link: EngineLink,
    /// The state of the engine, and the desired state that follows. `None` until everything has
    /// been read once. It stays while the engine is away, because containers may run without the
    /// engine.
    pub known: Option<Arc<EngineState>>,
}

impl EngineView {
    /// Returns the engine's firewall back end, or the default while that is unknown.
    pub fn firewall(&self) -> FirewallBackend {
        self.known.as_ref().map(|known| known.observed.engine.firewall.clone()).unwrap_or_default()
    }
}

/// The state of an engine, and the desired state that follows from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineState {
    /// The state of the engine.
    pub observed: Observed,
    /// The desired state.
    pub wanted: DesiredState,
}

/// Follows an engine.
#[derive(Debug)]
pub struct Watcher {
    socket: PathBuf,
    labels: LabelPolicy,
    images: KnownImages,
    resync: Duration,
    seen: watch::Sender<EngineView>,
}

/// Creates a watcher for the engine at a unix socket, and the channel on which it publishes. It
/// does not connect yet.
pub fn watch(socket: &Path) -> (Watcher, watch::Receiver<EngineView>) {
    let (seen, receiver) = watch::channel(EngineView { link: EngineLink::Connecting, known: None });
    let socket = socket.to_owned();
    let resync = RESYNC;
    let (labels, images) = Default::default();
    let watcher = Watcher { socket, labels, images, resync, seen };
    (watcher, receiver)
}

impl Watcher {
    /// Sets which labels of containers count.
    #[must_use]
    pub fn with_labels(mut self, labels: LabelPolicy) -> Self {
        self.labels = labels;
        self
    }

    /// Sets the images that an earlier watcher has seen.
    #[must_use]
    pub fn with_images(mut self, images: KnownImages) -> Self {
        self.images = images;
        self
    }

    /// Sets the interval at which everything is read again. The default is 30 s.
    #[must_use]
    pub fn with_resync(mut self, resync: Duration) -> Self {
        self.resync = resync;
        self
    }

    /// Follows the engine until all receivers are dropped. If the engine is away or not there yet,
    /// the watcher keeps trying. Dropping the future stops it, and no cleanup is needed.
    pub async fn run(self) {
        let mut memory = Memory::new(self.images.clone());
        let mut retry = FIRST_RETRY;
        let follow = async {
            loop {
                let lost = self.follow(&mut memory, &mut retry).await;
                let reason = reason(&lost);
                tracing::debug!(reason, "cannot watch the Docker engine");
                self.set_link(if lost.finds_no_socket() {
                    EngineLink::Absent(reason)
                } else {
                    EngineLink::Down(reason)
                });
                tokio::time::sleep(retry).await;
                retry = (retry * 2).min(LAST_RETRY);
            }
        };
        tokio::select! {
            () = follow => {}
            () = self.seen.closed() => {}
        }
    }

    /// Follows the engine until the connection ends.
    async fn follow(&self, memory: &mut Memory, retry: &mut Duration) -> EngineError {
        let client = match Client::connect(&self.socket).await {
            Ok(client) => client,
            Err(error) => return error,
        };
        // Subscribe before reading anything, so that no change is missed.
        let mut events = match client.events(memory.last_event_ns().or_else(recently)).await {
            Ok(events) => events,
            Err(error) => return error,
        };
        memory.reconnected();
        let mut reading = Reading::new(client);
        let mut resync = tokio::time::interval(self.resync);
        resync.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pulse = tokio::time::interval(PULSE);
        pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                event = events.next() => match event {
                    Ok(event) => {
                        tracing::debug!(change = ?event.change, "Docker event");
                        for question in memory.event(&event, Instant::now()) {
                            reading.ask(question);
                        }
                    }
                    Err(error) => return error,
                },
                (question, answer) = reading.next(memory) => {
                    if answer.is_ok() {
                        *retry = FIRST_RETRY;
                    }
                    for question in memory.answer(&question, answer) {
                        reading.ask(question);
                    }
                }
                _ = pulse.tick() => {
                    memory.forget_survivors(Instant::now());
                    for question in memory.pulse().into_iter().chain(memory.recount()) {
                        reading.ask(question);
                    }
                }
                _ = resync.tick() => {
                    for question in memory.everything() {
                        reading.ask(question);
                    }
                }
            }
            self.publish(memory);
        }
    }

    fn publish(&self, memory: &mut Memory) {
        let link = memory.trouble().map_or(EngineLink::Up, EngineLink::Troubled);
        let known = memory.news().map(|observed| {
            let wanted = translate(&observed, &self.labels);
            Arc::new(EngineState { observed, wanted })
        });
        self.seen.send_if_modified(|seen| {
            let changed = seen.link != link || known.is_some();
            seen.link = link;
            if known.is_some() {
                seen.known = known;
            }
            changed
        });
    }

    fn set_link(&self, link: EngineLink) {
        self.seen.send_if_modified(|seen| {
            let changed = seen.link != link;
            seen.link = link;
            changed
        });
    }
}

/// Returns the time from which a new watcher reads events, in Unix nanoseconds.
fn recently() -> Option<u64> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    now.checked_sub(LOOK_BACK)?.as_nanos().try_into().ok()
}

/// Returns an error with its causes.
fn reason(error: &EngineError) -> String {
    // The message of this error already contains its cause.
    if matches!(error, EngineError::Unreachable { .. }) {
        return error.to_string();
    }
    with_causes(error)
}
