//! The rules between services: their enforcement in this node's containers, their problems, and `portolan explain` for a call.
//!
//! Each container with rules has a packet filter, which outlives the agent. It ends only with its container, by a declaration
//! without rules, or by a clean-up. `resolve.rs` finds a container's rules, `enforcer.rs` decides, and `kernel.rs` changes the
//! filters. The meaning of rules is in `portolan_model`, because the relay applies them too.

mod clean;
mod early;
mod enforcer;
mod explain;
mod filter;
mod findings;
mod inspect;
mod kernel;
mod memory;
mod problems;
mod resolve;
mod route;
mod status;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use base::{Inputs, Tasks, cache, publish};
use peers::{Peers, fan_out};
use portolan_api::CallVerdict;
use portolan_model::{Directory, NodeId, Snapshot, TaskId};
use sandboxes::{Inventory, NetnsError, Sandboxes};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::block_in_place,
    time::{Instant, sleep_until, timeout},
};

pub use clean::{clean, clean_engine};
pub use inspect::{FiltersRequest, NodeFilters};
pub use problems::problems;
pub use status::Status;

use enforcer::Enforcer;
use explain::Calls;
use kernel::{Kernel, Nftables};
use memory::Memory;
use status::Obstacle;

/// The name of the component's tasks.
pub const TASK: &str = "the rules";
/// The time for which a new task waits until the inventory has its namespace.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(5);

/// The handle to this component.
#[derive(Clone)]
pub struct Policy {
    /// The latest state of the filters.
    pub status: watch::Receiver<Arc<Status>>,
    namespaces: watch::Receiver<BTreeSet<PathBuf>>,
    inputs: Inputs,
    peers: Peers,
    inventory: watch::Receiver<Inventory>,
    kernel: Arc<Nftables>,
    /// Asks for a step of the enforcer with the latest inputs.
    steps: mpsc::Sender<oneshot::Sender<()>>,
}

/// The channels into which the enforcer's task writes.
struct Outputs {
    status: watch::Sender<Arc<Status>>,
    memory: watch::Sender<Memory>,
    namespaces: watch::Sender<BTreeSet<PathBuf>>,
}

impl Policy {
    /// Adds the component's tasks.
    pub fn new(inputs: &Inputs, peers: &Peers, sandboxes: &Sandboxes, tasks: &mut Tasks) -> Self {
        let (sender, status) = watch::channel(Arc::default());
        let (remembered, memory, writer) = cache::open(inputs.config.state_dir.join(clean::MEMORY));
        tasks.add_endless(TASK, writer);
        let (_, namespaces, writer) = cache::open(inputs.config.state_dir.join(clean::LIST));
        tasks.add_endless(TASK, writer);
        let filtered = namespaces.subscribe();
        let outputs = Outputs { status: sender, memory, namespaces };
        let kernel = Arc::new(Nftables::default());
        let (steps, requests) = mpsc::channel(64);
        let inventory = sandboxes.inventory.clone();
        tasks.add_endless(
            TASK,
            follow(
                Arc::clone(&kernel),
                remembered,
                inputs.snapshots.clone(),
                inventory.clone(),
                requests,
                outputs,
            ),
        );
        Self {
            status,
            namespaces: filtered,
            inputs: inputs.clone(),
            peers: peers.clone(),
            inventory,
            kernel,
            steps,
        }
    }

    /// Waits until the rules of the present snapshot hold in a task's namespace, so that the task may get its links. A task
    /// that can never have a filter passes, and [`problems()`] names it.
    ///
    /// # Errors
    /// Returns the reason why the task has no filter.
    pub async fn enforce(&self, task: &TaskId) -> Result<(), NetnsError> {
        let failed = |reason: &str| NetnsError::Failed(reason.to_owned());
        let mut inventory = self.inventory.clone();
        let found = inventory.wait_for(|inventory| inventory.sandbox_of(task).is_some());
        let sandbox = match timeout(INVENTORY_TIMEOUT, found).await {
            Ok(Ok(inventory)) => inventory.sandbox_of(task).map(|sandbox| sandbox.id.clone()),
            _ => None,
        };
        let sandbox = sandbox.ok_or_else(|| failed("its network namespace is not known"))?;

        let (done, stepped) = oneshot::channel();
        if self.steps.send(done).await.is_err() || stepped.await.is_err() {
            return Err(failed("the agent is shutting down"));
        }
        let status = Arc::clone(&self.status.borrow());
        let enforcement = status.sandboxes.get(&sandbox).ok_or(NetnsError::Ended)?;
        match &enforcement.filter {
            _ if enforcement.rules.is_none() => Ok(()),
            Err(Obstacle::OwnKernel | Obstacle::Netns(NetnsError::HostNetwork)) => Ok(()),
            Err(Obstacle::Netns(error)) => Err(error.clone()),
            Ok(filter) => match &filter.failure {
                Some(error) => Err(error.clone()),
                None if block_in_place(|| self.kernel.has_filter(&filter.netns))? => Ok(()),
                None => Err(failed("its packet filter is missing or was changed")),
            },
        }
    }

    /// Returns the namespaces that may have a filter, for [`clean()`]. The list on disk may lack the latest.
    pub fn namespaces(&self) -> BTreeSet<PathBuf> {
        self.namespaces.borrow().clone()
    }

    /// Answers for this node's filters. `serves_vips` is false if the agent fails to serve Docker's virtual addresses.
    pub fn inspect(&self, request: &FiltersRequest, serves_vips: bool) -> NodeFilters {
        let status = Arc::clone(&self.status.borrow());
        let cx = self.inputs.context();
        let mut containers = cx.known().into_iter().flat_map(|known| &known.observed.containers);
        NodeFilters {
            routes_bridges: containers.any(|container| container.of_podman),
            ..block_in_place(|| request.answer(&*self.kernel, &status, serves_vips))
        }
    }

    /// Judges the calls of a caller to `DESTINATION:PORT`, with the help of their nodes.
    ///
    /// # Errors
    /// Fails if an argument is invalid, or names no workload.
    pub async fn explain(
        &self,
        from: &str,
        to: &str,
        serves_vips: bool,
    ) -> Result<Vec<CallVerdict>, String> {
        let snapshot = self.inputs.snapshot();
        let directory = Directory::of(&snapshot);
        let calls = Calls::parse(&snapshot, &directory, from, to)?;
        let answers = calls.requests().into_iter().map(|(node, request)| async move {
            (node, self.ask(node, &request, serves_vips).await)
        });
        let mut verdicts = calls.verdicts(&fan_out(answers).await.into_iter().collect());
        let unattended = Vec::from_iter(self.unattended_nodes()).join(", ");
        for verdict in
            verdicts.iter_mut().filter(|it| !it.allowed && !it.unknown && !unattended.is_empty())
        {
            verdict.unknown = true;
            verdict.reasons.push(format!(
                "no agent answers on {unattended}, where other tasks may be running without these rules"
            ));
        }
        Ok(verdicts)
    }

    /// Returns the names of the nodes that may run tasks which no agent reports.
    fn unattended_nodes(&self) -> BTreeSet<String> {
        let cx = self.inputs.context();
        let snapshot = &cx.snapshot;
        let is_drained = |id| snapshot.placements.get(id).is_some_and(|it| it.is_drained);
        let away = snapshot.away.iter().filter(|(id, _)| !is_drained(*id)).map(|(_, it)| &it.name);
        let listed = cx.known().into_iter().flat_map(|it| &it.observed.nodes);
        let without_agent = listed.filter(|it| {
            let has_agent = snapshot.all_nodes().any(|(_, node)| it.is(&node.name, node.underlay));
            it.ready && it.availability != "drain" && !has_agent
        });
        away.chain(without_agent.map(|it| &it.name)).cloned().collect()
    }

    async fn ask(
        &self,
        node: NodeId,
        request: &FiltersRequest,
        serves_vips: bool,
    ) -> Result<NodeFilters, String> {
        let (snapshot, view) = (self.inputs.snapshot(), self.inputs.view());
        match view.members.get(&node).filter(|_| snapshot.nodes.contains_key(&node)) {
            _ if node == snapshot.me => Ok(self.inspect(request, serves_vips)),
            Some(member) => self.peers.ask(member, request).await,
            None => Err(format!("the agent on {} is unreachable", snapshot.node_name(&node))),
        }
    }
}

async fn follow(
    kernel: Arc<Nftables>,
    memory: Memory,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut inventories: watch::Receiver<Inventory>,
    mut requests: mpsc::Receiver<oneshot::Sender<()>>,
    outputs: Outputs,
) {
    let mut enforcer = Enforcer::new(memory, Instant::now());
    loop {
        let check_at = enforcer.next_check();
        let mut waiting = Vec::new();
        let changed = tokio::select! {
            1.. = requests.recv_many(&mut waiting, usize::MAX) => Ok(()),
            changed = snapshots.changed() => changed,
            changed = inventories.changed() => changed,
            () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => {
                let inventory = inventories.borrow().clone();
                if !block_in_place(|| enforcer.check(&*kernel, &inventory, Instant::now())) {
                    continue;
                }
                Ok(())
            }
        };
        if changed.is_err() {
            return;
        }
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let inventory = inventories.borrow_and_update().clone();
        block_in_place(|| {
            kernel.retain(&inventory);
            let status = enforcer.step(&*kernel, &snapshot, &inventory, Instant::now());
            // A namespace keeps its filter after it has left the inventory.
            let mut paths = outputs.namespaces.borrow().clone();
            paths.retain(|it| it.try_exists().unwrap_or(true));
            paths.extend(status.namespaces());
            publish(&outputs.namespaces, paths);
            publish(&outputs.memory, enforcer.memory.clone());
            publish(&outputs.status, Arc::new(status));
        });
        for done in waiting {
            let _unheard = done.send(());
        }
    }
}
