//! The tasks whose ends a Swarm has seen.

use std::path::Path;

use portolan_model::TaskId;
use serde_json::Value;

use super::{Client, EngineError, http};

/// The number of tasks in one request.
const AT_ONCE: usize = 100;

/// Asks a manager's engine which of some tasks have ended. Each comes with true if its node is connected to the Swarm.
pub async fn ended_tasks(
    socket: &Path,
    tasks: &[(TaskId, bool)],
) -> Result<Vec<TaskId>, EngineError> {
    let (client, mut ended) = (Client::connect(socket).await?, Vec::new());
    for some in tasks.chunks(AT_ONCE) {
        let ids: Vec<&str> = some.iter().map(|(id, _)| id.as_str()).collect();
        let filters = serde_json::json!({ "id": ids }).to_string();
        let listed = client.get(&format!("/tasks?filters={}", http::escape(&filters))).await?;
        let over = some.iter().filter(|(id, is_ready)| has_ended(&listed, id.as_str(), *is_ready));
        ended.extend(over.map(|(id, _)| id.clone()));
    }
    Ok(ended)
}

/// Only the states that the task's own engine reports count. A manager sets `orphaned` and `rejected` also for a silent node,
/// whose containers may still serve. It drops a task that was scaled away once it has ended, or a day after its node fell silent.
fn has_ended(listed: &Value, id: &str, is_node_ready: bool) -> bool {
    let Some(listed) = listed.as_array() else { return false };
    let task = listed.iter().find(|task| task.get("ID").and_then(Value::as_str) == Some(id));
    task.map_or(is_node_ready, |task| {
        let state = task.pointer("/Status/State").and_then(Value::as_str);
        matches!(state, Some("complete" | "shutdown" | "failed"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_a_swarm_concludes_from_silence_ends_no_task() {
        let listed =
            |state| json!([{"ID": "a", "DesiredState": "shutdown", "Status": {"State": state}}]);
        for state in ["running", "orphaned", "rejected"] {
            assert!(!has_ended(&listed(state), "a", true), "{state}");
        }
        assert!(has_ended(&listed("shutdown"), "a", false));
        assert!(has_ended(&listed("running"), "b", true));
        assert!(!has_ended(&listed("running"), "b", false));
        assert!(!has_ended(&json!({"message": "no leader"}), "a", true));
    }
}
