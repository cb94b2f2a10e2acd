//! On a manager, asks the Swarm about the tasks of nodes whose agents do not answer. No event reports their ends.

use std::{path::PathBuf, sync::Arc, time::Duration};

use portolan_docker::{EngineState, EngineView, LabelPolicy, swarm_tasks};
use portolan_gossip::{MemberState, View};
use portolan_model::{NodeId, Snapshot, TaskId, TaskView};
use tokio::sync::watch;

/// The interval between two questions.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The inputs.
pub(crate) struct Sources {
    pub socket: PathBuf,
    pub docker: watch::Receiver<EngineView>,
    pub members: watch::Receiver<Arc<View>>,
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
}

/// Publishes the tasks that the last answer has found ended. Returns when an input ends.
pub(crate) async fn follow(mut sources: Sources, ended: watch::Sender<Vec<TaskId>>) {
    loop {
        let known = sources.docker.borrow_and_update().known.clone();
        let view = Arc::clone(&sources.members.borrow_and_update());
        let snapshot = Arc::clone(&sources.snapshots.borrow_and_update());
        let tasks = known.map(|known| unattended(&known, &view, &snapshot)).unwrap_or_default();
        if !tasks.is_empty() {
            // The watcher reports an engine that fails.
            let ids: Vec<TaskId> = tasks.iter().map(|(id, _)| id.clone()).collect();
            // The policy only changes the weights, which do not matter here.
            let listed = swarm_tasks(&sources.socket, &ids, &LabelPolicy::default()).await.ok();
            let over = tasks.into_iter().filter(|(id, is_node_ready)| {
                listed
                    .as_ref()
                    .is_some_and(|all| all.get(id).map_or(*is_node_ready, |it| it.has_ended))
            });
            let found: Vec<TaskId> = over.map(|(id, _)| id).collect();
            if !found.is_empty() {
                tracing::info!(
                    tasks = found.len(),
                    "Swarm reports that tasks exited on a node whose agent is unreachable"
                );
                ended.send_replace(found);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let changed = tokio::select! {
            changed = sources.docker.changed() => changed,
            changed = sources.members.changed() => changed,
            changed = sources.snapshots.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Returns this Swarm's tasks on the nodes without a living agent, each with true if the node is connected to the Swarm.
fn unattended(known: &EngineState, view: &View, snapshot: &Snapshot) -> Vec<(TaskId, bool)> {
    let is_away =
        |node: &NodeId| view.members.get(node).is_none_or(|it| it.state != MemberState::Alive);
    if !snapshot.all_nodes().any(|(node, _)| is_away(node)) {
        return Vec::new();
    }
    let services = known.observed.services.iter().filter_map(|service| service.id.parse().ok());
    let tasks = services.flat_map(|service| snapshot.tasks_of(&service).collect::<Vec<_>>());
    // The statement would also end another node's container with that id.
    let is_borrowed = |task: &TaskView| {
        let mut others = snapshot.all_nodes().filter(|(node, _)| **node != task.node);
        others.any(|(node, _)| snapshot.containers.contains_key(&(task.task.id.clone(), *node)))
    };
    let tasks = tasks.filter(|task| is_away(&task.node) && !is_borrowed(task)).filter_map(|task| {
        let (node, mut listed) = (snapshot.node(&task.node)?, known.observed.nodes.iter());
        let is_ready = listed.any(|it| it.ready && it.is(&node.name, node.underlay));
        Some((task.task.id.clone(), is_ready))
    });
    tasks.collect()
}
