//! Finds the ports at which a task listens if it has not opened a target port, which is then probably wrong.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use base::publish;
use portolan_model::{Protocol, Snapshot, TaskId};
use sandboxes::Inventory;
use tokio::{sync::watch, task::block_in_place, time::sleep};

/// The time between two looks. A task has to miss its port at both.
const INTERVAL: Duration = Duration::from_secs(8);
/// The address of Docker's resolver in each container.
const DOCKER_DNS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The TCP sockets of this node's tasks that miss a target port.
pub(crate) type OtherPorts = BTreeMap<TaskId, BTreeSet<SocketAddr>>;

/// Runs until it is dropped.
pub(crate) async fn follow(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    inventories: watch::Receiver<Inventory>,
    found: watch::Sender<OtherPorts>,
) {
    let mut before = BTreeSet::new();
    loop {
        let (snapshot, sandboxes) =
            (Arc::clone(&snapshots.borrow_and_update()), Arc::clone(&inventories.borrow().all));
        let own = snapshot.tasks.values().filter(|it| it.node == snapshot.me).map(|it| &it.task);
        let missing =
            own.filter(|task| task.awaits_port || task.closed.iter().any(|it| !it.were_open));
        let missing: BTreeSet<TaskId> = missing.map(|task| task.id.clone()).collect();
        let sockets = sandboxes
            .iter()
            .filter(|it| missing.contains(&it.id) && before.contains(&it.id))
            .filter_map(|sandbox| {
                let netns = sandbox.netns.as_ref().ok()?;
                let all = block_in_place(|| {
                    netns.with("cannot list its sockets", |inside| inside.listeners(Protocol::Tcp))
                })
                .ok()?;
                Some((
                    sandbox.id.clone(),
                    all.into_iter().filter(|it| it.ip() != DOCKER_DNS).collect(),
                ))
            });
        publish(&found, sockets.collect());
        before = missing;
        sleep(INTERVAL).await;
        if before.is_empty() && snapshots.changed().await.is_err() {
            return;
        }
    }
}
