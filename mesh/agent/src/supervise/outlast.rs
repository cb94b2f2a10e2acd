//! Lets an agent that is a service of a Swarm outlast the other tasks of its node.
//!
//! Docker stops the agent with the same signal for an upgrade, for a drain, and when the engine stops. In the last two
//! cases no agent follows, and nobody else would tell the members that the node's tasks have ended.

use std::time::Duration;

use portolan_docker::Control;
use portolan_gossip::View;
use portolan_model::{RecordKey, Snapshot, TaskState};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::shared::Shared;

/// The time that a manager's agent needs to report a drain, and that the engine has to answer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for the tasks. The service's `stop_grace_period` is 30 s.
const TASKS_END_TIMEOUT: Duration = Duration::from_secs(22);
/// The same for held clients, counted from the stop signal.
const HOLDS_END_TIMEOUT: Duration = Duration::from_secs(25);
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time that the last held clients have for their requests. The relay's connections end with the agent.
const LAST_REQUEST_TIME: Duration = Duration::from_secs(2);

/// Returns true if the node is drained, or its engine takes no more requests.
pub(super) async fn is_last_agent(shared: &Shared) -> bool {
    let mut snapshots = shared.inputs.snapshots.clone();
    let drained =
        async { timeout(REPORT_TIMEOUT, snapshots.wait_for(|it| is_drained(it))).await.is_ok() };
    let (drained, answers) = tokio::join!(drained, timeout(REPORT_TIMEOUT, engine_answers(shared)));
    drained || answers.is_err()
}

pub(super) fn is_drained(snapshot: &Snapshot) -> bool {
    snapshot.placements.get(&snapshot.me).is_some_and(|placement| placement.is_drained)
}

/// Ends when the engine has answered a new request. With socket activation, systemd accepts the connection for an engine that
/// stops, so only time tells that one from a slow one.
async fn engine_answers(shared: &Shared) {
    if let Some(socket) = shared.inputs.config.docker.socket()
        && Control::connect(socket).await.is_err()
    {
        std::future::pending::<()>().await;
    }
}

/// Waits until gossip has the end of the Swarm's tasks on this node, and of other containers that are being stopped.
pub(super) async fn tasks_end(shared: &Shared) {
    let snapshot = shared.snapshot();
    let own = snapshot.tasks.values().filter(|view| view.node == snapshot.me);
    let ending = own.filter(|view| {
        let service = view.task.service.as_ref().and_then(|id| snapshot.services.get(id));
        view.task.state == TaskState::Draining || service.is_some_and(|it| it.service.is_of_swarm())
    });
    let keys: Vec<Vec<u8>> =
        ending.map(|it| RecordKey::Task(it.task.id.clone()).encode()).collect();
    let have_ended = |view: &View| {
        let own = view.owners.get(&view.me);
        own.is_none_or(|own| keys.iter().all(|key| !own.records.contains_key(key.as_slice())))
    };
    tracing::info!(
        tasks = keys.len(),
        "the node's tasks are stopping along with this agent; waiting for them"
    );
    let mut views = shared.gossip.view();
    tokio::select! {
        _ = views.wait_for(|view| have_ended(view)) => {}
        () = engine_answers(shared), if !is_drained(&snapshot) => {}
        () = sleep(TASKS_END_TIMEOUT) => tracing::info!("some tasks did not stop in time"),
    }
}

/// Waits until no client waits for a task that moves to another node. Swarm's mesh would refuse them.
pub(super) async fn holds_end(shared: &Shared, stopped_at: Instant) {
    let has_waiting_clients = async || {
        let stats = shared.components.forwarding.plane.stats().await;
        let mut frontends = stats.planes.iter().flat_map(|(_, plane)| &plane.frontends);
        frontends.any(|frontend| frontend.held.waiting + frontend.held.unconfirmed > 0)
    };
    let served = async {
        // The first client of a new hold may not have come yet.
        sleep(HOLD_POLL_INTERVAL).await;
        while has_waiting_clients().await {
            while has_waiting_clients().await {
                sleep(HOLD_POLL_INTERVAL).await;
            }
            sleep(LAST_REQUEST_TIME).await;
        }
    };
    if timeout_at(stopped_at + HOLDS_END_TIMEOUT, served).await.is_err() {
        tracing::info!("timed out waiting for a task for some held clients");
    }
}
