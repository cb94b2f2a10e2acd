//! Finds the starting and stopping containers that accept TCP connections. Only these take clients as a last resort, so that the
//! clients of the others are held instead of refused.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use base::publish;
use portolan_model::{Protocol, Snapshot, TaskId, TaskState, TaskView};
use sandboxes::Inventory;
use tokio::{sync::watch, task::block_in_place, time::sleep};

/// The time between two readings. A container has to listen at both, because most close their listener right after the stop signal.
const INTERVAL: Duration = Duration::from_millis(200);

/// Runs until it is dropped.
pub(crate) async fn follow(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut inventories: watch::Receiver<Inventory>,
    results: watch::Sender<BTreeSet<TaskId>>,
) {
    let mut before: BTreeSet<(TaskId, bool)> = BTreeSet::new();
    loop {
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let inventory = inventories.borrow_and_update().clone();
        let own_tasks = inventory.ids().filter_map(|id| snapshot.tasks.get(id));
        // Every stand-in takes UDP clients.
        let candidates: Vec<&TaskView> =
            own_tasks.filter(|task| task.stands_in(Protocol::Udp)).collect();

        let listening = candidates.iter().filter(|task| listens(task, &snapshot, &inventory));
        let now =
            listening.map(|it| (it.task.id.clone(), it.state == TaskState::Draining)).collect();
        publish(&results, before.intersection(&now).map(|(id, _)| id.clone()).collect());
        before = now;

        if !candidates.is_empty() {
            sleep(INTERVAL).await;
            continue;
        }
        tokio::select! {
            changed = snapshots.changed() => if changed.is_err() { return },
            Ok(()) = inventories.changed() => {}
        }
    }
}

/// Returns true if a task listens at one of its published TCP ports, or at any port if it has none.
fn listens(task: &TaskView, snapshot: &Snapshot, inventory: &Inventory) -> bool {
    let view = task.task.service.as_ref().and_then(|id| snapshot.services.get(id));
    let netns = inventory.sandbox_of(&task.task.id).and_then(|it| it.netns.as_ref().ok());
    let Some((view, netns)) = view.zip(netns) else { return false };

    let tcp = view.task_ports().filter(|port| port.protocol == Protocol::Tcp);
    let ports: Vec<_> = tcp.map(|it| view.service.port_in(task.task.labels.as_ref(), it)).collect();
    let is_target = |number: u16| {
        ports.is_empty() || ports.iter().any(|port| port.pairs().any(|pair| pair.1 == number))
    };
    // If the sockets cannot be listed, the clients are held until the container is healthy.
    let sockets = block_in_place(|| {
        netns.with("cannot list its sockets", |inside| inside.listeners(Protocol::Tcp))
    });
    sockets.iter().flatten().any(|socket| !socket.ip().is_loopback() && is_target(socket.port()))
}
