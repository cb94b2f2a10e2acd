//! The errors with which a Swarm fails to run a global service on single nodes.

use std::{collections::BTreeMap, path::Path};

use super::{Client, EngineError};
use crate::observed::{Progress, SwarmTask, read_list};

/// Asks a manager's engine why a service, given by its id, does not run on some nodes. Returns the errors by node id.
pub async fn task_errors(
    socket: &Path,
    service: &str,
) -> Result<BTreeMap<String, String>, EngineError> {
    let tasks = Client::connect(socket).await?.tasks_of_services(&[service.to_owned()]).await?;
    Ok(by_node(&read_list(tasks).map(|(tasks, _)| tasks).unwrap_or_default()))
}

fn by_node(tasks: &[SwarmTask]) -> BTreeMap<String, String> {
    let mut nodes = BTreeMap::<&str, Vec<&SwarmTask>>::new();
    for task in tasks {
        nodes.entry(&task.node).or_default().push(task);
    }
    nodes.retain(|_, tasks| tasks.iter().all(|task| task.state != Progress::Running));
    let errors = nodes
        .into_iter()
        .filter_map(|(node, tasks)| Some((node.to_owned(), SwarmTask::last_error(tasks)?)));
    errors.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_has_an_error_while_no_task_runs_there() {
        let task = |node: &str, second: u32, state: &str, error: &str| {
            json!({
                "ID": format!("{node}{second}"), "ServiceID": "agent", "NodeID": node, "DesiredState": "running",
                "CreatedAt": format!("2026-01-01T00:00:0{second}Z"), "Status": {"State": state, "Err": error},
            })
        };
        let tasks = json!([
            task("a", 1, "failed", "exit (1)"),
            task("a", 2, "running", ""),
            task("b", 1, "failed", "exit (1)"),
            task("b", 2, "rejected", "No such image"),
            task("b", 3, "preparing", ""),
        ]);
        let expected = [("b".to_owned(), "No such image".to_owned())];
        assert_eq!(by_node(&read_list(tasks).unwrap().0), expected.into());
    }
}
