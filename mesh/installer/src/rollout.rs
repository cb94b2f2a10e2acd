//! Follows the agents as they start, and prints a line for each node.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;

use crate::{
    job::{self, Job},
    manager::{Manager, Node, Service, Task, addresses},
    spec::{SERVICE, Spec},
    step::Report,
};

/// The number of failures after which an agent counts as failing. One failure stops an update.
const FAILURES: usize = 2;

/// Waits until the agent of each node is ready or has failed. Returns the reports of the ready ones, by node id.
pub(super) async fn follow(
    manager: &Manager,
    service: &Service,
    nodes: &[&Node],
    timeout: Duration,
) -> Result<BTreeMap<String, Report>> {
    let is_current = |task: &Task| {
        task.spec.get("ContainerSpec") == service.spec.pointer("/TaskTemplate/ContainerSpec")
    };
    let before = manager.tasks(&service.id).await?;
    let outdated = before.iter().filter(|task| !is_current(task) && !has_failed(task));
    let outdated = outdated.filter(|task| task.status.state != "shutdown");
    let mut options = vec!["--outdated".to_owned()];
    options.extend(outdated.map(|task| task.id.clone()));
    options.push("--peers".to_owned());
    options.extend(addresses(nodes.iter().copied()));
    let spec = Spec(service.spec.clone()).job("report", &options);

    let mut job = Job::start(manager, &spec, nodes, timeout).await?;
    let mut reports = BTreeMap::new();
    while !job.is_done() {
        let news = job.poll::<Report>().await?;
        // The job notices a manager that stays silent.
        let tasks = manager.tasks(&service.id).await.unwrap_or_default();
        let current = |node: &Node| -> Vec<&Task> {
            tasks.iter().filter(|task| task.node == node.id && is_current(task)).collect()
        };
        for (id, outcome) in news {
            let Some(node) = nodes.iter().find(|node| node.id == id) else { continue };
            match outcome {
                Ok(report) => {
                    node.say(&ready(&report));
                    reports.insert(id, report);
                }
                Err(reason) if reason.is_late() => {
                    node.say(&late(current(node).last().copied(), timeout));
                }
                Err(reason) => node.say(&format!("failed: {reason}")),
            }
        }
        let is_paused = manager.service().await.ok().flatten().is_some_and(|it| it.is_paused);
        for node in nodes {
            if !job.awaits(&node.id) {
                continue;
            }
            let current = current(node);
            let is_new =
                |task: &Task| !before.iter().any(|old| old.id == task.id && has_failed(old));
            let failed: Vec<_> = current.iter().filter(|it| has_failed(it) && is_new(it)).collect();
            match failed.last() {
                Some(last) if failed.len() >= FAILURES => {
                    node.say(&format!("failed: {}", job::failure(manager, last).await));
                }
                None if is_paused && current.is_empty() => {
                    node.say("keeps its agent: Swarm stopped the update after a failure");
                }
                _ => continue,
            }
            job.forget(&node.id);
        }
    }
    job.remove().await?;
    Ok(reports)
}

fn has_failed(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "failed" | "rejected")
}

fn ready(report: &Report) -> String {
    let plane = match &report.no_fast_path {
        None => "fast path".to_owned(),
        Some(reason) => format!("no fast path: {reason}"),
    };
    format!("ready, version {}, {plane}", report.version)
}

fn late(task: Option<&Task>, timeout: Duration) -> String {
    let state = match task {
        None => "Swarm has not started its agent".to_owned(),
        Some(task) if task.status.state == "running" => {
            format!("its agent is running; see `docker service logs {}`", task.id)
        }
        Some(task) => {
            format!("its agent is {}; see `docker service ps {SERVICE}`", task.status.state)
        }
    };
    format!("not ready after {} s: {state}", timeout.as_secs())
}
