//! What a Swarm knows about some tasks.

use std::{collections::BTreeMap, path::Path};

use portolan_model::{Service, TaskId};
use portolan_provider::Labels;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Client, EngineError, http};
use crate::{LabelPolicy, translate::image_labels_setting};

/// The number of tasks in one request.
const AT_ONCE: usize = 100;
/// The length of the id of a task in a Swarm. The engine would take a shorter one for a prefix.
const ID_LENGTH: usize = 25;

/// A task as a manager lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwarmTask {
    /// The id of its node.
    pub node: String,
    /// The id of its service.
    pub service: String,
    /// True if its own engine has reported its end.
    pub has_ended: bool,
    /// True if it is `orphaned` or `rejected`. A manager sets these also for a silent node, whose containers may still serve.
    pub is_given_up: bool,
    /// The greatest weight that its labels allow, as far as the manager knows them.
    pub max_weight: u16,
    /// True if the task's own label sets the weight. Otherwise the worker may have one from the image, which no manager sees.
    #[serde(default)]
    pub has_own_weight: bool,
}

/// Asks a manager's engine about some tasks. The result lacks those that the Swarm does not know. It drops a task that was scaled
/// away once that has ended, or a day after its node fell silent.
pub async fn swarm_tasks(
    socket: &Path,
    ids: &[TaskId],
    policy: &LabelPolicy,
) -> Result<BTreeMap<TaskId, SwarmTask>, EngineError> {
    let ids: Vec<&str> =
        ids.iter().map(TaskId::as_str).filter(|id| id.len() == ID_LENGTH).collect();
    let (client, mut tasks) = (Client::connect(socket).await?, BTreeMap::new());
    for some in ids.chunks(AT_ONCE) {
        let filters = serde_json::json!({ "id": some }).to_string();
        let path = format!("/tasks?filters={}", http::escape(&filters));
        let listed: Vec<Value> =
            serde_json::from_value(client.get(&path).await?).map_err(|error| {
                EngineError::Broken { path: "/tasks".to_owned(), source: error.into() }
            })?;
        tasks.extend(listed.iter().filter_map(|task| read(task, policy)));
    }
    Ok(tasks)
}

fn read(task: &Value, policy: &LabelPolicy) -> Option<(TaskId, SwarmTask)> {
    let text = |pointer| task.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let labels = task.pointer("/Spec/ContainerSpec/Labels").and_then(Value::as_object);
    let labels =
        labels.into_iter().flatten().filter_map(|(name, it)| Some((name.as_str(), it.as_str()?)));
    let takes_image_labels = policy.takes_image_labels(image_labels_setting(labels.clone()));
    let weight =
        Labels::apply(labels, "", &mut Service::new(text("/ServiceID").parse().ok()?)).weight;
    let listed = SwarmTask {
        node: text("/NodeID").to_owned(),
        service: text("/ServiceID").to_owned(),
        has_ended: matches!(text("/Status/State"), "complete" | "shutdown" | "failed"),
        is_given_up: matches!(text("/Status/State"), "orphaned" | "rejected"),
        max_weight: match weight {
            Some(weight) => weight.max(1),
            None if takes_image_labels => u16::MAX,
            None => 1,
        },
        has_own_weight: weight.is_some(),
    };
    Some((text("/ID").parse().ok()?, listed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::LabelSource;

    #[test]
    fn what_a_swarm_concludes_from_silence_ends_no_task() {
        let has_ended = |state| {
            let task = json!({"ID": "a", "ServiceID": "s", "DesiredState": "shutdown", "Status": {"State": state}});
            read(&task, &LabelPolicy::default()).unwrap().1.has_ended
        };
        assert_eq!(
            ["running", "orphaned", "rejected", "shutdown"].map(has_ended),
            [false, false, false, true]
        );
    }

    #[test]
    fn the_labels_limit_the_weight() {
        let most = |labels, source| {
            let task =
                json!({"ID": "a", "ServiceID": "s", "Spec": {"ContainerSpec": {"Labels": labels}}});
            let policy = LabelPolicy { source, ignored: Vec::new() };
            read(&task, &policy).unwrap().1.max_weight
        };
        for (labels, by_default, with_images) in [
            (json!(null), 1, u16::MAX),
            (json!({"portolan.weight": "5", "portolan.image_labels": "true"}), 5, 5),
            (json!({"portolan.image_labels": "true"}), u16::MAX, u16::MAX),
            (json!({"portolan.image-labels": " true"}), u16::MAX, u16::MAX),
            (json!({"portolan.image-labels": "false"}), 1, 1),
        ] {
            let sources = [LabelSource::Containers, LabelSource::Images];
            let found = sources.map(|source| most(labels.clone(), source));
            assert_eq!(found, [by_default, with_images], "{labels}");
        }
    }
}
