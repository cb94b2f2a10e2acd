//! Finds the tasks of this node that Docker is about to stop.
//!
//! Docker takes a task out of its balancer, and sends the stop signal two seconds later. Only the signal causes an
//! event, and by then a server that exits immediately has cut its requests. So a thread polls the balancers. A
//! manager's API shows the task's desired state, but has no event for it either, and a worker would depend on the
//! manager's agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use base::{Inputs, publish};
use portolan_docker::{DesiredTask, EngineView, Origin};
use portolan_model::{Snapshot, TaskId, TaskState};
use portolan_overlay::{BalancerWatch, ingress_balancer, is_missing_netns, network_balancer};
use sandboxes::DockerNamespaces;
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::balancer::engine_balancer;

/// Of Docker's two seconds, this leaves one for the last request, and the rest for gossip and the planes.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The longest pause while there is no task to watch.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// The tasks to watch, by their balancer's namespace and their address there.
type Watched = BTreeMap<PathBuf, BTreeMap<Ipv4Addr, TaskId>>;

/// Runs the thread until `ends` is cancelled.
pub(crate) async fn follow(
    inputs: Inputs,
    stopping: watch::Sender<BTreeSet<TaskId>>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let (end, ended) = oneshot::channel();
    let cancelled = ends.clone();
    base::spawn(c"stopping-tasks", move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let work = cancelled.run_until_cancelled(poll(inputs, &stopping));
        // The agent does not wait for a thread that hangs in the kernel.
        drop(end.send(runtime.map(|runtime| runtime.block_on(work))));
    });

    if let Some(result) = ends.run_until_cancelled(ended).await {
        result.context("its thread crashed")??;
    }
    ends.cancelled().await;
    Ok(())
}

async fn poll(inputs: Inputs, stopping: &watch::Sender<BTreeSet<TaskId>>) {
    let Inputs { mut snapshots, docker: Some(engine), .. } = inputs else { return };
    let mut balancers: BTreeMap<PathBuf, BalancerWatch> = BTreeMap::new();
    let mut has_failed = false;
    loop {
        let next = Instant::now() + POLL_INTERVAL;
        let snapshot = snapshots.borrow_and_update().clone();
        let view = engine.borrow().clone();
        let kind = engine_balancer(&view.firewall());
        let watched = if kind.is_some() { watched_tasks(&view, &snapshot) } else { Watched::new() };
        drop(snapshot);
        balancers.retain(|path, _| watched.contains_key(path));

        let mut found = BTreeSet::new();
        let mut failure = None;
        for (path, tasks) in &watched {
            let Some(kind) = kind else { break };
            let addresses = tasks.keys().copied().collect();
            match balancers.entry(path.clone()).or_default().withdrawn((kind, path), &addresses) {
                Ok(withdrawn) => {
                    found.extend(withdrawn.iter().filter_map(|ip| tasks.get(ip)).cloned());
                }
                // Docker creates a balancer with its first task, and removes it when it stops.
                Err(error) if is_missing_netns(&error) => {}
                Err(error) => failure = Some(error),
            }
        }
        publish(stopping, found);
        if let Some(error) = failure.as_ref().filter(|_| !has_failed) {
            tracing::warn!(%error, "cannot read Docker's balancer, so a stopping task gets clients until its stop signal");
        }
        has_failed = failure.is_some();

        sleep_until(next).await;
        if watched.is_empty() {
            // Docker may load IPVS after its first task has started, and no snapshot shows that.
            drop(timeout(IDLE_INTERVAL, snapshots.changed()).await);
        }
    }
}

/// Returns the Swarm's tasks on this node to which the planes may send clients.
fn watched_tasks(engine: &EngineView, snapshot: &Snapshot) -> Watched {
    let mut watched = Watched::new();
    let Some(known) = engine.known.as_deref() else { return watched };
    let namespaces = DockerNamespaces::of(Some(known));

    for task in known.wanted.tasks.iter().filter(|task| task.origin == Origin::Swarm) {
        let is_routed =
            snapshot.tasks.get(&task.id).is_some_and(|view| !view.task.endpoints.is_empty());
        // A task stays here after its signal, so that it does not return to the rotation for a moment.
        if is_routed
            && task.state != TaskState::Starting
            && let Some((path, address)) = balancer(namespaces.dir(), task)
        {
            watched.entry(path).or_default().insert(address, task.id.clone());
        }
    }
    watched
}

/// Returns the namespace of a balancer that has the task, and the task's address there.
fn balancer(dir: &Path, task: &DesiredTask) -> Option<(PathBuf, Ipv4Addr)> {
    if let Some(address) = task.mesh_address {
        return Some((ingress_balancer(dir), address));
    }
    let endpoint = task.docker.first()?;
    Some((network_balancer(dir, &endpoint.network), endpoint.ip))
}
