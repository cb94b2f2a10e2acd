//! Runs a step on every node, as a global job of the Swarm, and collects the answers from the tasks' logs.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use futures_util::future::join_all;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    json::text,
    manager::{Manager, Node, Task, TaskStatus},
    spec::{DRY_RUN, JOB_LABEL, Spec},
};

pub(super) use crate::no_answer::NoAnswer;

/// The time between two questions about something that is awaited.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The beginning of the line in which a step prints its answer.
pub(super) const ANSWER: &str = "answer: ";
/// The time after the first task within which Swarm has created all others.
const SCHEDULING_WINDOW: Duration = Duration::from_secs(3);

/// The answer of a node, or the reason why there is none.
pub(super) type Outcome<T> = Result<T, NoAnswer>;

/// A running job.
pub(super) struct Job<'a> {
    manager: &'a Manager,
    id: String,
    /// The nodes that have not answered yet, by id, with the last known states of their tasks.
    awaited: BTreeMap<String, Option<TaskStatus>>,
    timeout: Duration,
    /// The further time of a step that runs.
    allowance: Duration,
    is_running: bool,
    /// True if the steps keep running after their answers.
    lingers: bool,
    progress_at: Instant,
    scheduled_at: Option<Instant>,
}

impl<'a> Job<'a> {
    /// Starts a job. It gives up on the remaining nodes when none has answered for `timeout`.
    pub(super) async fn start(
        manager: &'a Manager,
        spec: &Value,
        nodes: &[&Node],
        timeout: Duration,
    ) -> Result<Self> {
        let created: Value = manager.engine.post("/services/create", spec).await?;
        Ok(Self {
            manager,
            id: text(&created, "/ID").to_owned(),
            awaited: nodes.iter().map(|node| (node.id.clone(), None)).collect(),
            timeout,
            allowance: Duration::ZERO,
            is_running: false,
            lingers: spec.pointer("/Mode/Global").is_some(),
            progress_at: Instant::now(),
            scheduled_at: None,
        })
    }

    /// Gives more time to a step that watches the progress itself, once it runs.
    pub(super) fn allow(&mut self, allowance: Duration) {
        self.allowance = allowance;
    }

    pub(super) fn is_done(&self) -> bool {
        self.awaited.is_empty()
    }

    pub(super) fn awaits(&self, node: &str) -> bool {
        self.awaited.contains_key(node)
    }

    /// Stops waiting for a node.
    pub(super) fn forget(&mut self, node: &str) {
        self.awaited.remove(node);
        self.progress_at = Instant::now();
    }

    /// Waits for a moment, and returns the new outcomes by the ids of their nodes.
    ///
    /// # Errors
    /// Fails if the manager has not answered until the timeout. A new leader's election only delays the job.
    pub(super) async fn poll<T: DeserializeOwned>(&mut self) -> Result<Vec<(String, Outcome<T>)>> {
        tokio::time::sleep(POLL_INTERVAL).await;
        let allowance = if self.is_running { self.allowance } else { Duration::ZERO };
        let is_late = self.progress_at.elapsed() > self.timeout + allowance;
        let mut tasks = match self.manager.tasks(&self.id).await {
            Ok(tasks) => tasks,
            Err(_) if !is_late => return Ok(Vec::new()),
            Err(error) => return Err(error).context("cannot monitor the job on the nodes"),
        };
        if !tasks.is_empty() {
            self.scheduled_at.get_or_insert_with(Instant::now);
        }
        tasks.retain(|task| self.awaits(&task.node));
        for task in &tasks {
            self.is_running |= task.status.state == "running";
            self.awaited.insert(task.node.clone(), Some(task.status.clone()));
        }
        let read = tasks.iter().map(async |task| {
            outcome(self.manager, task, self.lingers)
                .await
                .map(|outcome| (task.node.clone(), outcome))
        });
        let mut news: BTreeMap<_, _> = join_all(read).await.into_iter().flatten().collect();
        let is_scheduled = self.scheduled_at.is_some_and(|at| at.elapsed() > SCHEDULING_WINDOW);
        let gives_up = is_late && news.is_empty();
        for (node, status) in &self.awaited {
            if is_scheduled && !tasks.iter().any(|task| task.node == *node) {
                news.insert(node.clone(), Err(NoAnswer::Unscheduled));
            } else if gives_up {
                news.insert(node.clone(), Err(NoAnswer::of_late(status.as_ref())));
            }
        }
        for node in news.keys() {
            self.forget(node);
        }
        Ok(news.into_iter().collect())
    }

    /// Removes the job.
    pub(super) async fn remove(self) -> Result<()> {
        Ok(self.manager.engine.remove(&format!("/services/{}", self.id)).await?)
    }
}

/// Runs a step on some nodes, and returns the outcome of each, in their order.
pub(super) async fn run<'n, T: DeserializeOwned>(
    manager: &Manager,
    spec: &Spec,
    (step, options): (&str, &[String]),
    nodes: &[&'n Node],
    timeout: Duration,
) -> Result<Vec<(&'n Node, Outcome<T>)>> {
    let mut outcomes = finish(manager, &spec.job(step, options), nodes, timeout).await?;
    // Docker rejects a task for its image, and also for a mount or a setting. A job with nothing but the image tells which.
    let mut rejected = nodes.to_vec();
    rejected.retain(|node| matches!(outcomes.get(&node.id), Some(Err(NoAnswer::Rejected(_)))));
    if !rejected.is_empty() {
        let bare = finish::<IgnoredAny>(manager, &spec.bare_job(), &rejected, timeout).await?;
        for (node, outcome) in bare {
            let reason = match outcome {
                Err(NoAnswer::Rejected(error)) => NoAnswer::NoImage(error),
                // The cause of the rejection is still unknown.
                Err(reason) if reason.is_late() => reason,
                _ => continue,
            };
            outcomes.insert(node, Err(reason));
        }
    }
    Ok(nodes.iter().filter_map(|node| Some((*node, outcomes.remove(&node.id)?))).collect())
}

/// Runs a job to its end, and returns the outcomes by the ids of their nodes.
async fn finish<T: DeserializeOwned>(
    manager: &Manager,
    spec: &Value,
    nodes: &[&Node],
    timeout: Duration,
) -> Result<BTreeMap<String, Outcome<T>>> {
    let mut job = Job::start(manager, spec, nodes, timeout).await?;
    let mut outcomes = BTreeMap::new();
    while !job.is_done() {
        outcomes.extend(job.poll().await?);
    }
    job.remove().await?;
    Ok(outcomes)
}

/// Removes the jobs of all commands. A dry run must not disturb another command, and removes only its like.
pub(super) async fn remove_all(manager: &Manager, is_dry_run: bool) -> Result<()> {
    let label = if is_dry_run { format!("{JOB_LABEL}={DRY_RUN}") } else { JOB_LABEL.to_owned() };
    for job in manager.engine.list::<Value>("/services", ("label", &label)).await? {
        manager.engine.remove(&format!("/services/{}", text(&job, "/ID"))).await?;
    }
    Ok(())
}

/// Says why a task has failed or was rejected.
pub(super) async fn failure(manager: &Manager, task: &Task) -> NoAnswer {
    NoAnswer::of_failed(&task.status, &log_of_failed(manager, task).await)
}

/// Returns what the program of a failed task has printed. Without the log, the task's error still says that it has failed.
async fn log_of_failed(manager: &Manager, task: &Task) -> String {
    if task.status.exit_code().is_none() {
        return String::new();
    }
    manager.engine.task_log(&task.id).await.unwrap_or_default()
}

/// Returns the outcome of a task, or `None` if it is not known yet.
async fn outcome<T: DeserializeOwned>(
    manager: &Manager,
    task: &Task,
    lingers: bool,
) -> Option<Outcome<T>> {
    match task.status.state.as_str() {
        state if state == "complete" || lingers && state == "running" => {
            let log = manager.engine.task_log(&task.id).await.ok()?;
            let answer = log.lines().find_map(|line| line.strip_prefix(ANSWER))?;
            serde_json::from_str(answer).ok().map(Ok)
        }
        state if state == "failed" || state == "rejected" || task.status.is_stuck() => {
            let log = log_of_failed(manager, task).await;
            Some(Err(NoAnswer::of_failed_step(&task.status, &log)))
        }
        "shutdown" | "orphaned" => Some(Err(NoAnswer::Failed(
            "the node went down or was drained in the meantime".to_owned(),
        ))),
        _ => None,
    }
}
