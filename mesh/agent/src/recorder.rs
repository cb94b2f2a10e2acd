//! Shows the history each snapshot, the node's problems, and the planes' counters during an outage.

use std::{collections::BTreeMap, time::Duration};

use history::{Expectation, TaskFacts};
use portolan_api::Code;
use portolan_docker::observed::{Container, Exit, SwarmService};
use portolan_model::{ServiceId, TaskId};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{requests, rotation_log::RotationLog, runner::Reasons, shared::Shared, views::Facts};

/// The time between two looks at the problems. An idle agent takes the second, unless the look is slow.
const PROBLEMS_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));
/// The factors by which a pause is longer than its look, while the cluster changes and while it rests.
const REST: (u32, u32) = (20, 2000);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The time after a snapshot within which the reasons for its changes arrive.
const SNAPSHOT_DELAY: Duration = Duration::from_millis(50);
/// The time between two readings of the counters. It grows to the second during a long outage.
const COUNT_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// The age from which a container that becomes a task has not just started.
const OLD_TASK_MS: u64 = 30_000;

/// The facts about this node's tasks, and on a manager about the Swarm's services.
#[derive(Default)]
struct Own {
    reasons: Reasons,
    /// The container of each task, also of those that have just ended.
    containers: BTreeMap<TaskId, TaskContainer>,
    exits: BTreeMap<String, Exit>,
    /// The last state of each service of the Swarm, by its id.
    templates: BTreeMap<String, Template>,
    /// The version of the engine that has told them.
    engine_version: String,
    updated: Vec<(ServiceId, String)>,
}

/// The tasks that the Swarm wants for a service.
struct Template {
    hash: u64,
    image: String,
    wanted: Option<u32>,
    expectation: Expectation,
}

struct TaskContainer {
    id: String,
    image: String,
    started_ms: u64,
}

/// Runs until it is dropped.
pub(crate) async fn follow(shared: Shared) {
    tokio::join!(snapshots(&shared), problems(&shared));
}

async fn snapshots(shared: &Shared) {
    let (history, mut snapshots) = (&shared.components.history, shared.inputs.snapshots.clone());
    let mut own = Own::default();
    let mut rotation_log = RotationLog::default();
    let mut interval = COUNT_INTERVAL.0;
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        sleep(SNAPSHOT_DELAY).await;
        let begun = Instant::now();
        own.read(shared);
        // A gap that this snapshot ends is forgotten, unless its callers have been counted.
        if history.has_unconfirmed_gap() {
            count_clients(shared).await;
        }
        history.follow_snapshot(&snapshot, &own);
        rotation_log.follow(shared).await;
        own.containers.retain(|id, _| snapshot.tasks.contains_key(id));
        if history.counts_clients() {
            count_clients(shared).await;
        }
        let rest = (begun.elapsed() * REST.0).min(COUNT_INTERVAL.0);
        tokio::select! {
            Ok(()) = snapshots.changed() => interval = COUNT_INTERVAL.0,
            () = sleep(if history.counts_clients() { interval } else { MAX_PAUSE }) => interval = COUNT_INTERVAL.1.min(2 * interval),
        }
        sleep_until(begun + rest).await;
    }
}

async fn count_clients(shared: &Shared) {
    let selection = shared.components.history.counted_frontends();
    let stats = shared.components.forwarding.plane.stats_of(selection);
    if let Ok(stats) = timeout(COUNT_INTERVAL.1, stats).await {
        shared.components.history.count_clients(&stats);
    }
}

async fn problems(shared: &Shared) {
    let (mut snapshots, mut members) =
        (shared.inputs.snapshots.clone(), shared.inputs.members.clone());
    let mut busy_until = Instant::now();
    sleep(PROBLEMS_INTERVAL.0).await;
    loop {
        let begun = Instant::now();
        let mut problems = Facts::gather(shared).await.problems();
        // Only a manager knows whether such a service is just being updated.
        if problems.iter().any(|it| it.is(Code::ServiceOutOfRotation)) {
            problems = requests::facts_with_swarm(shared).await.problems();
        }
        shared.components.history.follow_problems(&problems);
        let cost = begun.elapsed();
        sleep((cost * REST.0).clamp(PROBLEMS_INTERVAL.0, MAX_PAUSE)).await;
        // Problems follow a change within some seconds.
        let idle_until = begun + (cost * REST.1).clamp(PROBLEMS_INTERVAL.1, MAX_PAUSE);
        tokio::select! {
            biased;
            Ok(()) = snapshots.changed() => busy_until = Instant::now() + 2 * PROBLEMS_INTERVAL.1,
            Ok(()) = members.changed() => busy_until = Instant::now() + 2 * PROBLEMS_INTERVAL.1,
            () = sleep_until(if begun < busy_until { begun } else { idle_until }) => {}
        }
    }
}

impl Own {
    fn read(&mut self, shared: &Shared) {
        self.reasons = shared.reasons();
        self.updated.clear();
        let Some(known) = shared.inputs.docker.as_ref().and_then(|it| it.borrow().known.clone())
        else {
            return;
        };
        let containers: BTreeMap<&String, &Container> =
            known.observed.containers.iter().map(|it| (&it.id, it)).collect();
        for task in &known.wanted.tasks {
            let Some(container) = containers.get(&task.container) else { continue };
            let container = TaskContainer {
                id: task.container.clone(),
                image: short_image(&container.image),
                started_ms: container.started_ms,
            };
            self.containers.insert(task.id.clone(), container);
        }
        self.exits = known
            .observed
            .exits
            .iter()
            .map(|exit| (exit.container.clone(), exit.clone()))
            .collect();
        if self.engine_version != known.observed.engine.version {
            self.engine_version.clone_from(&known.observed.engine.version);
            self.templates.clear();
        }
        self.compare_services(&known.observed.services);
    }

    fn compare_services(&mut self, services: &[SwarmService]) {
        let before = std::mem::take(&mut self.templates);
        self.updated.clear();
        for service in services {
            let new = Template {
                hash: service.tasks_hash,
                image: short_image(&service.image),
                wanted: service.wanted,
                expectation: match service.failure {
                    _ if !service.should_keep_running() => Expectation::MayEnd,
                    Some(_) => Expectation::Fails,
                    None => Expectation::Runs,
                },
            };
            if let Some(old) = before.get(&service.id).filter(|old| old.hash != new.hash)
                && let Ok(id) = service.id.parse()
            {
                let verb = if service.is_rolled_back { "rolled back" } else { "updated" };
                self.updated.push((id, format!("was {verb} in the Swarm{}", new.change_from(old))));
            }
            self.templates.insert(service.id.clone(), new);
        }
    }
}

impl Template {
    fn change_from(&self, old: &Self) -> String {
        let image = (old.image != self.image)
            .then(|| format!(", from image {} to {}", old.image, self.image));
        let wanted = old.wanted.zip(self.wanted).filter(|(was, is)| was != is);
        let wanted = wanted.map(|(was, is)| format!(", from {was} to {is} replicas"));
        image.into_iter().chain(wanted).collect()
    }
}

/// Returns an image's name without its digest, or the start of its id.
fn short_image(image: &str) -> String {
    let name = image.split('@').next().unwrap_or_default();
    name.strip_prefix("sha256:").and_then(|id| id.get(..12)).unwrap_or(name).to_owned()
}

impl TaskFacts for Own {
    fn updated(&self) -> &[(ServiceId, String)] {
        &self.updated
    }

    fn is_old(&self, task: &TaskId, now: u64) -> bool {
        self.containers.get(task).is_some_and(|it| now.saturating_sub(it.started_ms) > OLD_TASK_MS)
    }

    fn image(&self, task: &TaskId) -> Option<String> {
        Some(self.containers.get(task)?.image.clone())
    }

    fn reason(&self, task: &TaskId) -> Option<String> {
        self.reasons.tasks.get(task).or_else(|| self.reasons.containers.get(task)).cloned()
    }

    fn exit(&self, task: &TaskId) -> Option<String> {
        self.exits.get(&self.containers.get(task)?.id).map(ToString::to_string)
    }

    fn exit_code(&self, task: &TaskId) -> Option<i32> {
        Some(self.exits.get(&self.containers.get(task)?.id)?.code)
    }

    fn expectation(&self, service: &ServiceId) -> Option<Expectation> {
        Some(self.templates.get(service.as_str())?.expectation)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_is_updated_only_if_its_tasks_change() {
        let mut own = Own::default();
        for (index, image, replicas, state, expected) in [
            (1, "shop:1", 1, "", None),
            (2, "shop:1", 1, "", None),
            (3, "shop:2", 1, "", Some("was updated in the Swarm, from image shop:1 to shop:2")),
            (4, "shop:2", 1, "completed", None),
            (5, "shop:2", 3, "", Some("was updated in the Swarm, from 1 to 3 replicas")),
            (
                6,
                "shop:2",
                1,
                "rollback_started",
                Some("was rolled back in the Swarm, from 3 to 1 replicas"),
            ),
        ] {
            let spec = json!({
                "Mode": {"Replicated": {"Replicas": replicas}},
                "TaskTemplate": {"ContainerSpec": {"Image": image}},
            });
            let service = json!({"ID": "shop", "Version": {"Index": index}, "Spec": spec, "UpdateStatus": {"State": state}});
            own.compare_services(&[portolan_docker::observed::read(service).unwrap()]);
            assert_eq!(
                own.updated().first().map(|(_, text)| text.as_str()),
                expected,
                "version {index}"
            );
        }
    }
}
