//! The thread that saves the node's state. A disk can need seconds for that, for example while Docker stores an image.
//! Meanwhile, other nodes must hear of ended tasks.

use std::{
    sync::mpsc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use tokio::sync::watch;

use super::state_dir::StateDir;
use crate::agent::{node::state::LocalState, with_causes};

/// The time after which a save counts as stuck.
const STUCK: Duration = Duration::from_secs(5);

/// A call that gets the reason why the changes are not on disk, or `None` if they are.
type Answer = Box<dyn FnOnce(Option<String>) + Send>;

/// A handle to the thread. Dropping it waits for the last save.
pub(super) struct Saver {
    /// `None` only while the handle is dropped.
    jobs: Option<mpsc::Sender<(LocalState, Vec<Answer>)>>,
    thread: Option<JoinHandle<()>>,
    status: watch::Receiver<Status>,
    /// The last state that the thread got. It is `None` at first, so that the start shows whether the disk can be
    /// written.
    given: Option<LocalState>,
    answers: Vec<Answer>,
}

#[derive(Default)]
struct Status {
    problem: Option<String>,
    saves_since: Option<Instant>,
}

impl Saver {
    pub(super) fn start(dir: StateDir) -> Self {
        let (jobs, inbox) = mpsc::channel();
        let (sender, status) = watch::channel(Status::default());
        let thread = crate::agent::spawn(c"saver", move || run(&dir, &inbox, &sender));
        let (jobs, thread) = (Some(jobs), Some(thread));
        Self { jobs, thread, status, given: None, answers: Vec::new() }
    }

    /// Saves the state if it has changed, or if the disk refused it before.
    pub(super) fn save(&mut self, state: &LocalState) {
        let is_new = self.given.as_ref() != Some(state);
        if !is_new && self.answers.is_empty() && self.status.borrow().problem.is_none() {
            return;
        }
        if is_new {
            self.given = Some(state.clone());
        }
        let job = (state.clone(), std::mem::take(&mut self.answers));
        if let Some(jobs) = &self.jobs {
            // The thread ends only with this handle.
            drop(jobs.send(job));
        }
    }

    /// Calls `answer` after the next [`Self::save`], once the disk has taken or refused the state.
    pub(super) fn when_saved(&mut self, answer: impl FnOnce(Option<String>) + Send + 'static) {
        self.answers.push(Box::new(answer));
    }

    /// Waits until [`Self::problem`] has changed, except that a stuck save causes no change.
    pub(super) async fn changed(&mut self) {
        if self.status.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the reason why changes are in memory only.
    pub(super) fn problem(&self) -> Option<String> {
        let status = self.status.borrow();
        let is_stuck = status.saves_since.is_some_and(|since| since.elapsed() > STUCK);
        let stuck = || in_memory(&format!("the disk has not answered for {} s", STUCK.as_secs()));
        status.problem.clone().or_else(|| is_stuck.then(stuck))
    }
}

impl Drop for Saver {
    fn drop(&mut self) {
        drop(self.jobs.take());
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn run(
    dir: &StateDir,
    inbox: &mpsc::Receiver<(LocalState, Vec<Answer>)>,
    status: &watch::Sender<Status>,
) {
    let mut saved = None;
    while let Ok((mut state, mut answers)) = inbox.recv() {
        // Only the last state counts.
        for (newer, more) in inbox.try_iter() {
            state = newer;
            answers.extend(more);
        }
        let mut problem = None;
        if saved.as_ref() != Some(&state) {
            status.send_if_modified(|status| {
                status.saves_since = Some(Instant::now());
                false
            });
            match dir.save(&state) {
                Ok(()) => saved = Some(state),
                Err(error) => problem = Some(in_memory(&with_causes(&error))),
            }
        }
        status.send_if_modified(|status| {
            status.saves_since = None;
            match (&status.problem, &problem) {
                (None, Some(problem)) => tracing::error!("{problem}"),
                (Some(_), None) => tracing::info!("all changes are saved to disk again"),
                _ => {}
            }
            let changed = status.problem != problem;
            status.problem.clone_from(&problem);
            changed
        });
        for answer in answers {
            answer(problem.clone());
        }
    }
}

fn in_memory(reason: &str) -> String {
    format!("changes are kept in memory only, and a restart of this agent loses them: {reason}")
}
