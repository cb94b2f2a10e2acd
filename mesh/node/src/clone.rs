//! Adapts the state of a cloned machine, and one from another cluster.
//!
//! The clone has a copy of the original's state. If it used the copy as it is, both machines would
//! claim the same tasks and addresses, and only one of each pair would be served.

use std::sync::Arc;

use portolan_model::{Setting, Stage};

use super::{
    origin::{Origin, hash_of},
    state::{LocalState, LocalTask},
    tasks::static_id,
};

impl LocalState {
    /// Adapts the state to the machine `here` and the node's name. Returns true if the state came
    /// from another machine. Then services and networks stay, because several nodes may declare the
    /// same. The node claims new addresses and task IDs, because only one node can have each of
    /// them.
    pub fn move_to(&mut self, here: Origin, node: &str) -> bool {
        let copied = here.is_another(&self.origin);
        if copied {
            self.slices.clear();
            self.containers = Arc::default();
            self.tunnel_address = None;
            self.docker_encryption.end = None;
            self.driver.endpoints.clear();
            let tasks = std::mem::take(&mut self.tasks).into_values();
            self.tasks = tasks
                .filter(|task| is_for(node, task))
                .map(|mut task| {
                    task.endpoints.clear();
                    // Docker chooses the IDs of its containers. If Docker's data was copied too,
                    // both machines have the same.
                    if task.docker.is_none() && task.file.is_none() {
                        let name = hash_of(&format!("{here:?} {}", task.id));
                        let name: String = name.chars().take(12).collect();
                        task.id = name.parse().unwrap_or(task.id);
                    }
                    (task.id.clone(), task)
                })
                .collect();
        }
        self.origin = here;
        copied
    }

    /// Adapts the state to the cluster with this id. All nodes follow the latest setting of encryption that any of them has,
    /// so one from another cluster must not count. `is_doubtful` is true if a state without an id may come from one. In
    /// doubt, only a setting that encrypts is kept.
    pub fn enter_cluster(&mut self, cluster: Option<String>, is_doubtful: bool) {
        let encrypts = matches!(self.encryption.stage, Stage::Starting | Stage::On);
        let is_foreign = match (&self.cluster, &cluster) {
            (Some(before), Some(now)) => before != now,
            (before, _) => !encrypts && (is_doubtful || before.is_some()),
        };
        if is_foreign {
            (self.encryption, self.tunnel_address) = (Setting::default(), None);
            self.docker_encryption = portolan_model::DockerPart::default();
        }
        self.cluster = cluster;
    }
}

/// Returns false if a stack file assigns the task to another node.
fn is_for(node: &str, task: &LocalTask) -> bool {
    match (&task.file, &task.service) {
        (Some(file), Some(service)) => task.id == static_id(node, file, service, &task.place),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(machine_id: &str) -> Origin {
        serde_json::from_value(serde_json::json!({"machine_id": machine_id})).unwrap()
    }

    #[test]
    fn a_state_from_another_cluster_does_not_turn_encryption_off() {
        let keeps = |before: Option<&str>, now: Option<&str>, is_doubtful, stage| {
            let mut state = LocalState::default();
            state.cluster = before.map(str::to_owned);
            state.encryption = Setting { round: 9, trial: 1, stage };
            state.enter_cluster(now.map(str::to_owned), is_doubtful);
            state.encryption.round == 9
        };
        for stage in [Stage::On, Stage::Opening, Stage::Off] {
            assert!(
                keeps(Some("a"), Some("a"), true, stage) && keeps(None, Some("a"), false, stage)
            );
            assert!(!keeps(Some("a"), Some("b"), false, stage));
            assert_eq!(keeps(None, Some("a"), true, stage), stage == Stage::On);
            assert_eq!(keeps(Some("a"), None, false, stage), stage == Stage::On);
        }
    }

    #[test]
    fn a_clone_keeps_declarations_and_claims_the_rest_anew() {
        let state = r#"{"format": 1, "draining_since_ms": null, "services": {}, "networks": {},
            "removals": {"service old": 5}, "stack_files": {},
            "slices": {"ingress": {"slices": [], "unused_since_ms": null}},
            "tasks": {"t1": {"id": "t1", "service": "web", "slot": 1, "weight": 1,
                "place": {"address": "10.0.0.9"}, "networks": ["ingress"], "file": null,
                "endpoints": [{"network": "ingress", "ip": "10.0.0.9", "mac": null}],
                "drain_until_ms": null}}}"#;
        let mut state: LocalState = serde_json::from_str(state).unwrap();
        let (first, clone) = (origin("a"), origin("b"));
        let written = state.clone();
        assert!(!state.move_to(first.clone(), "n1"));
        assert_eq!((&state.tasks, &state.slices), (&written.tasks, &written.slices));
        let (mut of_file, file) = (state.tasks.values().next().unwrap().clone(), "stack.yml");
        of_file.file = Some(file.to_owned());
        of_file.id = static_id("n1", file, &"web".parse().unwrap(), &of_file.place);
        state.tasks.insert(of_file.id.clone(), of_file.clone());
        let mut same_name = state.clone();
        assert!(same_name.move_to(clone.clone(), "n1"));
        assert!(same_name.tasks.contains_key(&of_file.id));
        assert!(state.move_to(clone.clone(), "n2"));
        assert_eq!(state.tasks.len(), 1, "the file names n1 for its task");
        assert_eq!(state.removals, written.removals);
        assert!(state.slices.is_empty());
        let (id, task) = state.tasks.first_key_value().unwrap();
        assert_ne!(id.as_str(), "t1");
        assert_eq!(*id, task.id);
        assert!(task.endpoints.is_empty());
        assert!(!state.move_to(clone, "n2"), "it is this machine's now");
    }
}
