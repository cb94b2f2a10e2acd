//! Runs a step on every node, as a global job of the Swarm, and collects the answers from the tasks' logs.

use std::{collections::BTreeMap, fmt, time::Duration};

use anyhow::{Context, Result};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    json::text,
    lines::last_line,
    manager::{Manager, Node, Task},
    spec::{DRY_RUN, JOB_LABEL, Spec},
};

/// The time between two questions about something that is awaited.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The beginning of the line in which a step prints its answer.
pub(super) const ANSWER: &str = "answer: ";
/// The time after the first task within which Swarm has created all others.
const SCHEDULING_WINDOW: Duration = Duration::from_secs(3);

/// Words of Docker's errors, each with its remedy.
const REMEDIES: [(&str, &str); 2] = [
    ("is not a shared", "run `mount --make-rshared /` on that node, now and at each boot"),
    (
        "when user namespaces are enabled",
        "with `userns-remap` the agent cannot be a service, so install the package on all nodes instead (docs/install.md)",
    ),
];

/// The answer of a node, or the reason why there is none.
pub(super) type Outcome<T> = Result<T, NoAnswer>;

/// The reason why a node has not done a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NoAnswer {
    /// The service's constraints exclude the node.
    Unscheduled,
    /// The node does not have the image, and cannot pull it.
    NoImage,
    /// The image is older than the command `portolan swarm`.
    OldImage,
    /// The container did not start, or the step failed.
    Failed(String),
    /// The time is up. The task was in this state.
    Late(String),
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unscheduled => f.write_str("the constraints of the service exclude the node"),
            Self::NoImage => f.write_str("the node does not have the image, and cannot pull it"),
            Self::OldImage => f.write_str("the image is too old for `portolan swarm`"),
            Self::Failed(reason) => f.write_str(reason),
            Self::Late(state) => {
                write!(f, "no answer in time ({state}); --timeout gives more time")
            }
        }
    }
}

/// A running job.
pub(super) struct Job<'a> {
    manager: &'a Manager,
    id: String,
    /// The nodes that have not answered yet, by id, with the last known states of their tasks.
    awaited: BTreeMap<String, String>,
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
            awaited: nodes.iter().map(|node| (node.id.clone(), "no task".to_owned())).collect(),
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
            Err(error) => return Err(error).context("cannot follow the job on the nodes"),
        };
        if !tasks.is_empty() {
            self.scheduled_at.get_or_insert_with(Instant::now);
        }
        tasks.retain(|task| self.awaits(&task.node));
        for task in &tasks {
            self.is_running |= task.status.state == "running";
            let state = format!("its task is {} {}", task.status.state, task.status.err);
            self.awaited.insert(task.node.clone(), state.trim_end().to_owned());
        }
        let read = tasks.iter().map(async |task| {
            outcome(self.manager, task, self.lingers)
                .await
                .map(|outcome| (task.node.clone(), outcome))
        });
        let mut news: BTreeMap<_, _> = join_all(read).await.into_iter().flatten().collect();
        let is_scheduled = self.scheduled_at.is_some_and(|at| at.elapsed() > SCHEDULING_WINDOW);
        let gives_up = is_late && news.is_empty();
        for (node, state) in &self.awaited {
            if is_scheduled && !tasks.iter().any(|task| task.node == *node) {
                news.insert(node.clone(), Err(NoAnswer::Unscheduled));
            } else if gives_up {
                news.insert(node.clone(), Err(NoAnswer::Late(state.clone())));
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
    let mut job = Job::start(manager, &spec.job(step, options), nodes, timeout).await?;
    let mut outcomes = BTreeMap::new();
    while !job.is_done() {
        outcomes.extend(job.poll().await?);
    }
    job.remove().await?;
    Ok(nodes.iter().filter_map(|node| Some((*node, outcomes.remove(&node.id)?))).collect())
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
    let error = &task.status.err;
    if error.contains("No such image") {
        return NoAnswer::NoImage;
    }
    if !error.contains("non-zero exit") {
        let remedy = REMEDIES
            .iter()
            .find(|(words, _)| error.contains(words))
            .map_or_else(String::new, |(_, it)| format!("; {it}"));
        return NoAnswer::Failed(format!("Docker cannot start the container: {error}{remedy}"));
    }
    let log = manager.engine.task_log(&task.id).await.unwrap_or_default();
    if log.contains("unrecognized subcommand") {
        return NoAnswer::OldImage;
    }
    NoAnswer::Failed(last_line(&log).unwrap_or(error).to_owned())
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
        "failed" | "rejected" => Some(Err(failure(manager, task).await)),
        "shutdown" | "orphaned" => {
            Some(Err(NoAnswer::Failed("the node went down or was drained meanwhile".to_owned())))
        }
        _ => None,
    }
}
