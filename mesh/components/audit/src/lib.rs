//! Checks the tasks of restricted workers against the Swarm.
//!
//! A worker's task counts at once, so that nothing gets slower. A manager then asks its engine, and publishes a hash of the tasks
//! that it has found right (`summary.rs`). A worker could show other tasks to each node. So every node compares its own view with
//! that hash, and asks a manager if it stays different. Once a worker has invented a task, only its confirmed ones count.

mod follow;
mod summary;
#[cfg(test)]
mod tests;
mod worker;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use base::{Context, Inputs, Tasks};
use bytes::Bytes;
use peers::{Peers, Request};
use portolan_api::{Code, Problem, Subject};
use portolan_docker::{SwarmTask, swarm_tasks};
use portolan_gossip::Owner;
use portolan_model::{Capability, NodeId, TaskId, Verdicts, with_causes};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::timeout};

pub use summary::KEY_PREFIX;

/// The most tasks in one question.
const MAX_ASKED: usize = 500;
/// The time for which a manager waits for its engine. A request between nodes ends after 3 s.
const ENGINE_TIMEOUT: Duration = Duration::from_millis(2500);
/// The time for which the check may fail before that is a problem. A manager's agent restarts sooner.
const REPORT_DELAY: Duration = Duration::from_secs(30);

/// The records of the other nodes, as the catalog has got them.
pub type Held = BTreeMap<NodeId, Arc<Owner>>;

/// Asks a manager what its Swarm knows about some tasks.
#[derive(Debug, Serialize, Deserialize)]
pub struct TasksRequest {
    tasks: Vec<TaskId>,
}

impl Request for TasksRequest {
    const NAME: &'static str = "tasks";
    type Response = Result<BTreeMap<TaskId, SwarmTask>, String>;
}

/// The handle to this component.
#[derive(Clone)]
pub struct Audit {
    inputs: Inputs,
    peers: Peers,
    /// The input, which the runner writes while workers are restricted.
    pub held: watch::Sender<Held>,
    /// The tasks that count.
    pub verdicts: watch::Sender<Verdicts>,
    /// The records that this node has to publish.
    pub summaries: watch::Sender<BTreeMap<Bytes, Bytes>>,
    /// The time since which no task could be checked, and the last reason.
    failure: watch::Sender<Option<(Instant, String)>>,
}

impl Audit {
    /// Adds the component's task. `stored` are the verdicts of the last agent.
    pub fn new(inputs: &Inputs, peers: &Peers, stored: Verdicts, tasks: &mut Tasks) -> Self {
        let (held, summaries, failure) = Default::default();
        let (inputs, peers, verdicts) = (inputs.clone(), peers.clone(), watch::Sender::new(stored));
        let audit = Self { inputs, peers, held, verdicts, summaries, failure };
        tasks.add_endless("the check of workers' tasks", audit.clone().follow());
        audit
    }

    /// Asks this node's engine.
    pub async fn answer(&self, request: &TasksRequest) -> <TasksRequest as Request>::Response {
        let name = &self.inputs.config.name;
        let socket =
            self.inputs.config.docker.socket().filter(|_| request.tasks.len() <= MAX_ASKED);
        let socket =
            socket.ok_or_else(|| format!("{name} cannot ask a Swarm about these tasks"))?;
        match timeout(
            ENGINE_TIMEOUT,
            swarm_tasks(socket, &request.tasks, &self.inputs.config.labels),
        )
        .await
        {
            Ok(listed) => {
                listed.map_err(|error| format!("the engine on {name}: {}", with_causes(&error)))
            }
            Err(_) => Err(format!("the engine on {name} timed out")),
        }
    }

    /// Returns the problems that the check has found or has.
    pub fn problems(&self) -> Vec<Problem> {
        let snapshot = self.inputs.snapshot();
        let verdicts = self.verdicts.borrow();
        let lowered = verdicts.lowered_weights.values().flatten().filter_map(|(id, weight)| {
            let view = snapshot.tasks.get(id)?;
            let observed = format!(
                "its weight is capped at {weight}, because no manager can confirm the higher weight that restricted worker {} reports; that weight may come from its image",
                snapshot.node_name(&view.node)
            );
            let subject = base::task_subject(&snapshot, &view.task);
            Some(Problem::new(Code::WeightUnconfirmed, subject, observed))
        });
        // The verdicts of an ended restriction stay until the next one.
        let is_current = snapshot.roles.restriction == Some(verdicts.restriction);
        lowered.filter(|_| is_current).chain(self.failure()).collect()
    }

    /// Returns the problem of a check that has failed for some time.
    fn failure(&self) -> Option<Problem> {
        let (_, reason) =
            self.failure.borrow().clone().filter(|(since, _)| since.elapsed() >= REPORT_DELAY)?;
        let observed =
            format!("workers' tasks are not checked against the Swarm, because {reason}");
        Some(Problem::new(Code::TasksUnchecked, Subject::cluster("cluster"), observed))
    }
}

/// Returns the problems of nodes under a restriction.
pub fn problems(cx: &Context) -> Vec<Problem> {
    let snapshot = &cx.snapshot;
    let subject = |node: &NodeId| Subject::node(&snapshot.node_name(node));
    let distrusted = snapshot.distrusted.iter().map(|node| {
        let observed = "it published a task that the Swarm does not run there; that task gets no clients, and the node's other tasks get clients only after a manager confirms them";
        Problem::new(Code::WorkerDistrusted, subject(node), observed)
    });
    let old = snapshot
        .nodes
        .iter()
        .filter(|(_, node)| snapshot.roles.is_restricted() && !node.has(Capability::Roles));
    let old = old.map(|(id, node)| {
        let observed = format!("its agent (version {}) does not know that workers are restricted, and trusts all of them", node.version);
        Problem::new(Code::RestrictionIgnored, subject(id), observed)
    });
    let recovering = (snapshot.is_recovering && !snapshot.has_most_workers()).then(|| {
        let observed = "it lost its state, and cannot recover encryption, floating addresses and bans until most workers are reachable";
        Problem::of_node(Code::SignerRecovering, observed)
    });
    distrusted.chain(old).chain(recovering).collect()
}

/// Returns true if this node is a signer, and its engine a manager.
fn is_manager(cx: &Context) -> bool {
    let swarm = cx.known().and_then(|known| known.observed.engine.swarm.as_ref());
    swarm.is_some_and(|it| it.manager) && cx.view.admitted.roles.is_signer(cx.view.me)
}
