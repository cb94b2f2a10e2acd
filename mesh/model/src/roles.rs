//! The roles of the members, and the verdicts on the tasks of workers. A worker is a member that is no signer.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{NodeId, ServiceId, Snapshot, Task, TaskId};

/// The roles of all members. They come from the signed admissions, never from records. A cluster with a shared key has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roles {
    /// The number of the command that has restricted the workers, or `None` if they are not restricted.
    pub restriction: Option<u64>,
    /// The signers, with their names.
    pub signers: BTreeMap<NodeId, String>,
    /// The ids in the Swarm of the signers that have one.
    pub manager_ids: BTreeSet<String>,
    /// The workers, each with its id in the Swarm if it has one.
    pub workers: BTreeMap<NodeId, Option<String>>,
    /// The nodes that were members, and are none now.
    pub removed: BTreeSet<NodeId>,
}

impl Roles {
    /// Returns true if workers are restricted.
    pub const fn is_restricted(&self) -> bool {
        self.restriction.is_some()
    }

    /// Returns true if a node is a signer.
    pub fn is_signer(&self, node: NodeId) -> bool {
        self.signers.contains_key(&node)
    }

    /// Returns true if a node may declare objects, and speak for other nodes.
    pub fn trusts(&self, node: NodeId) -> bool {
        !self.is_restricted() || self.is_signer(node)
    }

    /// Returns the sentence that refuses a worker an action, such as "switching encryption".
    pub fn refusal(&self, action: &str) -> String {
        format!("{}; {}", Self::reason(action), self.remedy())
    }

    /// Returns that sentence without its remedy.
    pub fn reason(action: &str) -> String {
        format!("{action} needs a manager, because this cluster restricts its workers")
    }

    /// Returns the words that send an operator to a signer.
    pub fn remedy(&self) -> String {
        let mut names: Vec<&str> = self.signers.values().map(String::as_str).collect();
        names.sort_unstable();
        if names.is_empty() {
            return "no node is a signer; see `portolan identity`".to_owned();
        }
        format!("do it on {}", names.join(" or "))
    }
}

/// What one node has learned from the Swarm about the tasks of restricted workers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdicts {
    /// The [`Roles::restriction`] under which the verdicts count.
    pub restriction: u64,
    /// The workers of which some tasks may not count.
    pub workers: BTreeMap<NodeId, Verdict>,
    /// The tasks whose weight no manager can confirm, by worker. Each has the weight with which it counts.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lowered_weights: BTreeMap<NodeId, BTreeMap<TaskId, u16>>,
}

/// The tasks of one worker that count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// All but these, which the Swarm does not run there.
    Except(BTreeSet<TaskId>),
    /// Only these, each with its service and its weight, because the worker has invented a task.
    Only(BTreeMap<TaskId, (ServiceId, u16)>),
}

impl Verdict {
    /// Returns true if a task counts. An attachment gets no clients, and always does.
    pub fn upholds(&self, task: &Task) -> bool {
        task.service.as_ref().is_none_or(|service| match self {
            Self::Except(void) => !void.contains(&task.id),
            Self::Only(confirmed) => {
                confirmed.get(&task.id).is_some_and(|it| (&it.0, it.1) == (service, task.weight))
            }
        })
    }
}

impl Snapshot {
    /// Returns true if this node is a worker, and workers are restricted.
    pub fn is_restricted_worker(&self) -> bool {
        !self.roles.trusts(self.me)
    }

    /// Returns true if more than half of the workers are alive, or if there are none.
    pub fn has_most_workers(&self) -> bool {
        let workers = &self.roles.workers;
        workers.is_empty()
            || 2 * self.nodes.keys().filter(|it| workers.contains_key(it)).count() > workers.len()
    }

    /// Fails on a restricted worker, with [`Roles::refusal`].
    pub fn needs_signer(&self, action: &str) -> Result<(), String> {
        if self.is_restricted_worker() { Err(self.roles.refusal(action)) } else { Ok(()) }
    }
}
