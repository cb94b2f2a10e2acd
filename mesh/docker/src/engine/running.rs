//! The containers that run at this moment. Events report a start only after the container's program has begun to work.

use std::{collections::BTreeSet, path::Path};

use futures_util::future::join_all;
use serde_json::Value;

use super::{Client, EngineError};

/// The maximum number of containers that are asked whether they are starting.
const MAX_ASKED: usize = 32;

/// Returns the ids of the labelled containers that run or are being started. It waits for the end of such a start.
pub async fn running_containers(socket: &Path) -> Result<BTreeSet<String>, EngineError> {
    let client = Client::connect(socket).await?;
    let listed = client.get("/containers/json?all=true").await?;
    let (mut running, mut others) = sort(&listed);
    others.sort_by_key(|(created, _)| std::cmp::Reverse(*created));
    // The list has the state from before a start, but an inspection waits for the container's lock.
    let client = &client;
    let asked = others.into_iter().take(MAX_ASKED).map(|(_, id)| async move {
        let answer = client.get(&format!("/containers/{id}/json")).await.ok()?;
        (answer.pointer("/State/Status")? == "running").then_some(id)
    });
    running.extend(join_all(asked).await.into_iter().flatten());
    Ok(running.into_iter().map(str::to_owned).collect())
}

/// Returns the labelled containers that run, and those that may be starting, with their times of creation.
fn sort(listed: &Value) -> (Vec<&str>, Vec<(Option<u64>, &str)>) {
    let (mut running, mut others) = (Vec::new(), Vec::new());
    for container in listed.as_array().into_iter().flatten() {
        let text = |key| container.get(key).and_then(Value::as_str);
        let labels = container.get("Labels").and_then(Value::as_object);
        let labels = labels.filter(|labels| labels.keys().any(|name| crate::concerns_us(name)));
        let Some((id, labels)) = text("Id").zip(labels) else { continue };
        match text("State") {
            Some("running") => running.push(id),
            // A Swarm starts each container once.
            Some("exited") if labels.contains_key(crate::TASK_LABEL) => {}
            Some("paused" | "dead" | "removing") => {}
            _ => others.push((container.get("Created").and_then(Value::as_u64), id)),
        }
    }
    (running, others)
}
