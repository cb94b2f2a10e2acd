//! The thread that writes the state directory. A disk can need seconds for that, for example while Docker stores an
//! image, or never answer. Meanwhile, other nodes must hear of ended tasks.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc},
    time::{Duration, Instant},
};

use portolan_gossip::Owner;
use portolan_model::{NodeId, Roles, with_causes};
use portolan_node::state::LocalState;
use tokio::{sync::watch, time::timeout};

use super::state_dir::StateDir;

/// The time after which a save counts as stuck.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait before another attempt after a failure, and the shortest time between two saves of other nodes' records.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which the thread notes on disk that an agent runs.
const HEARTBEAT_INTERVAL: Duration = Duration::from_mins(1);

/// The runner's handle to the thread. Dropping it waits for the last save, unless the disk is stuck.
pub(super) struct Saver {
    unsaved: Arc<Mutex<Unsaved>>,
    /// `None` only while the handle is dropped.
    wake: Option<mpsc::SyncSender<()>>,
    /// Disconnects when the thread has ended.
    ended: Mutex<mpsc::Receiver<()>>,
    status: watch::Sender<Status>,
    /// The problem that [`Self::changed`] has last reported.
    reported: Option<String>,
}

/// The work of the thread. Later versions replace earlier ones.
#[derive(Default)]
struct Unsaved {
    state: Option<Arc<LocalState>>,
    members: BTreeMap<NodeId, Option<Arc<Owner>>>,
    roles: Arc<Roles>,
}

#[derive(Debug, Default)]
struct Status {
    /// The latest state. It is `None` at first, so that the start shows whether the disk can be written.
    given: Option<Arc<LocalState>>,
    /// The time since which the disk has neither taken nor refused all changes.
    waits_since: Option<Instant>,
    problem: Option<String>,
}

/// The progress of the saving, for the other parts of the agent.
#[derive(Debug, Clone)]
pub(crate) struct Disk(watch::Receiver<Status>);

impl Disk {
    /// Returns the reason why changes are in memory only.
    pub(crate) fn problem(&self) -> Option<String> {
        let status = self.0.borrow();
        let is_stuck = status.waits_since.is_some_and(|since| since.elapsed() >= SAVE_TIMEOUT);
        let stuck =
            || in_memory(&format!("the disk has not responded for {} s", SAVE_TIMEOUT.as_secs()));
        status.problem.clone().or_else(|| is_stuck.then(stuck))
    }

    /// Waits until the disk has taken or refused all changes so far, or is stuck.
    pub(crate) async fn settled(&self) {
        let Some(since) = self.0.borrow().waits_since else { return };
        let (mut status, now) = (self.0.clone(), Instant::now());
        let done = status.wait_for(|status| status.waits_since.is_none_or(|since| since > now));
        let _stuck = timeout(SAVE_TIMEOUT.saturating_sub(since.elapsed()), done).await;
    }

    /// Returns the state if the disk does not have it.
    pub(crate) fn unsaved(&self) -> Option<Arc<LocalState>> {
        let status = self.0.borrow();
        status.given.clone().filter(|_| status.waits_since.is_some() || status.problem.is_some())
    }
}

impl Saver {
    pub(super) fn start(dir: StateDir) -> Self {
        let ((wake, woken), (alive, ended)) = (mpsc::sync_channel(1), mpsc::sync_channel(0));
        let (unsaved, status) = (Arc::<Mutex<Unsaved>>::default(), watch::Sender::default());
        let (work, progress) = (Arc::clone(&unsaved), status.clone());
        base::spawn(c"saver", move || {
            run(&dir, &woken, &work, &progress);
            drop::<mpsc::SyncSender<()>>(alive);
        });
        Self { unsaved, wake: Some(wake), ended: Mutex::new(ended), status, reported: None }
    }

    pub(super) fn disk(&self) -> Disk {
        Disk(self.status.subscribe())
    }

    /// Saves the state if it has changed. Returns true then.
    pub(super) fn save(&self, state: &LocalState) -> bool {
        let given = self.status.borrow().given.clone();
        if given.as_deref() == Some(state) {
            return false;
        }
        let state = Arc::new(state.clone());
        self.status.send_modify(|status| {
            status.given = Some(Arc::clone(&state));
            status.waits_since.get_or_insert_with(Instant::now);
            lock(&self.unsaved).state = Some(state);
        });
        self.wake();
        true
    }

    /// Saves the changed records of other nodes soon.
    pub(super) fn save_members(
        &self,
        changed: BTreeMap<NodeId, Option<Arc<Owner>>>,
        roles: &Arc<Roles>,
    ) {
        if !changed.is_empty() {
            let mut unsaved = lock(&self.unsaved);
            unsaved.members.extend(changed);
            unsaved.roles = Arc::clone(roles);
            self.wake();
        }
    }

    /// Waits until the disk has begun or ceased to refuse the state.
    pub(super) async fn changed(&mut self) {
        let mut status = self.status.subscribe();
        if let Ok(status) = status.wait_for(|status| status.problem != self.reported).await {
            self.reported.clone_from(&status.problem);
        }
    }

    fn wake(&self) {
        // The thread may be about to wake up already.
        let _ = self.wake.as_ref().map(|wake| wake.try_send(()));
    }
}

impl Drop for Saver {
    fn drop(&mut self) {
        drop(self.wake.take());
        let waited =
            self.status.borrow().waits_since.map_or(Duration::ZERO, |since| since.elapsed());
        let _stuck = lock(&self.ended).recv_timeout(SAVE_TIMEOUT.saturating_sub(waited));
    }
}

fn run(
    dir: &StateDir,
    woken: &mpsc::Receiver<()>,
    unsaved: &Mutex<Unsaved>,
    status: &watch::Sender<Status>,
) {
    let files = dir.members();
    let (mut wait, mut members_at) = (HEARTBEAT_INTERVAL, Instant::now());
    loop {
        let ends = woken.recv_timeout(wait) == Err(mpsc::RecvTimeoutError::Disconnected);
        let (began, state) = (Instant::now(), lock(unsaved).state.take());
        if let Some(state) = state {
            let problem = dir.save(&state).err().map(|error| in_memory(&with_causes(&error)));
            status.send_modify(|status| {
                let mut unsaved = lock(unsaved);
                status.waits_since = unsaved.state.as_ref().map(|_| began);
                match (&status.problem, &problem) {
                    (None, Some(problem)) => tracing::error!("{problem}"),
                    (Some(_), None) => tracing::info!("changes are being saved to disk again"),
                    _ => {}
                }
                if problem.is_some() {
                    unsaved.state.get_or_insert(state);
                }
                status.problem = problem;
            });
        }
        if ends || members_at <= began {
            let members = std::mem::take(&mut lock(unsaved).members);
            let roles = Arc::clone(&lock(unsaved).roles);
            members_at =
                began + if members.is_empty() { Duration::ZERO } else { MIN_SAVE_INTERVAL };
            for (id, owner) in members {
                if files.save(id, owner.as_deref(), &roles).is_err() {
                    lock(unsaved).members.entry(id).or_insert(owner);
                }
            }
            files.touch();
        }
        if ends {
            return;
        }
        let left = lock(unsaved);
        wait = if left.state.is_none() && left.members.is_empty() {
            HEARTBEAT_INTERVAL
        } else {
            MIN_SAVE_INTERVAL
        };
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn in_memory(reason: &str) -> String {
    format!("changes are kept in memory only, and will be lost if this agent restarts: {reason}")
}
