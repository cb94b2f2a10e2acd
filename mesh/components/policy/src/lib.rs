//! The rules between services: their enforcement in this node's containers, their problems, and `portolan explain` for a call.
//!
//! Each container with rules has a packet filter, which outlives the agent. It ends only with its container, by a declaration
//! without rules, or by a clean-up. `resolve.rs` finds a container's rules, `enforcer.rs` decides, and `kernel.rs` changes the
//! filters. The meaning of rules is in `portolan_model`, because the relay applies them too.

mod clean;
mod enforcer;
mod explain;
mod filter;
mod findings;
mod inspect;
mod kernel;
mod memory;
mod problems;
mod resolve;
mod status;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use base::{Inputs, Tasks, cache, publish};
use peers::{Peers, fan_out};
use portolan_api::CallVerdict;
use portolan_model::{Directory, NodeId, Snapshot};
use sandboxes::{Inventory, Sandboxes};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep_until},
};

pub use clean::{clean, clean_engine};
pub use inspect::{FiltersRequest, NodeFilters};
pub use problems::problems;
pub use status::Status;

use enforcer::Enforcer;
use explain::Calls;
use kernel::Nftables;
use memory::Memory;

/// The name of the component's tasks.
pub const TASK: &str = "the rules";

/// The handle to this component.
#[derive(Clone)]
pub struct Policy {
    /// The latest state of the filters.
    pub status: watch::Receiver<Arc<Status>>,
    namespaces: watch::Receiver<BTreeSet<PathBuf>>,
    inputs: Inputs,
    peers: Peers,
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
        tasks.add_endless(
            TASK,
            follow(remembered, inputs.snapshots.clone(), sandboxes.inventory.clone(), outputs),
        );
        Self { status, namespaces: filtered, inputs: inputs.clone(), peers: peers.clone() }
    }

    /// Returns the namespaces that may have a filter, for [`clean()`]. The list on disk may lack the latest.
    pub fn namespaces(&self) -> BTreeSet<PathBuf> {
        self.namespaces.borrow().clone()
    }

    /// Answers for this node's filters. `serves_vips` is false if the agent fails to serve Docker's virtual addresses.
    pub fn inspect(&self, request: &FiltersRequest, serves_vips: bool) -> NodeFilters {
        let status = Arc::clone(&self.status.borrow());
        block_in_place(|| request.answer(&Nftables, &status, serves_vips))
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
                "no agent answers on {unattended}, where further tasks may run without these rules"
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
            None => Err(format!("the agent of {} is away", snapshot.node_name(&node))),
        }
    }
}

async fn follow(
    memory: Memory,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut inventories: watch::Receiver<Inventory>,
    outputs: Outputs,
) {
    let mut enforcer = Enforcer::new(memory, Instant::now());
    loop {
        let check_at = enforcer.next_check();
        let changed = tokio::select! {
            changed = snapshots.changed() => changed,
            changed = inventories.changed() => changed,
            () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => {
                let inventory = inventories.borrow().clone();
                if !block_in_place(|| enforcer.check(&Nftables, &inventory, Instant::now())) {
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
            let status = enforcer.step(&Nftables, &snapshot, &inventory, Instant::now());
            // A namespace keeps its filter after it has left the inventory.
            let mut paths = outputs.namespaces.borrow().clone();
            paths.retain(|it| it.try_exists().unwrap_or(true));
            paths.extend(status.namespaces());
            publish(&outputs.namespaces, paths);
            publish(&outputs.memory, enforcer.memory.clone());
            publish(&outputs.status, Arc::new(status));
        });
    }
}
