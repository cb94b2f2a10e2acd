//! One node's part in the cluster: its declarations, its tasks, its claims, and the records that follow from them. It
//! is a state machine without clock, disk or socket. The crate's `clippy.toml` bans these. It uses only the plain types
//! of `portolan_docker` and `portolan_overlay`.
//!
//! A [`Node`] has three kinds of input:
//!
//! - what the agent sees of its machine ([`Node::observe`]);
//! - the other nodes' records ([`Node::catalog`]) and the membership;
//! - commands, such as [`Node::apply`], and the results of attachments and health checks.
//!
//! An input only changes what the node knows. [`Node::step`] then derives the consequences, and returns the records
//! that have changed and the time of its next step. `step.rs` lists its passes.

mod changes;
mod claim;
mod clone;
mod containers;
mod declare;
mod delivery;
mod docker;
mod docker_encryption;
mod docker_networks;
mod drained;
mod encryption;
mod floating;
mod follow;
mod hold;
mod labels;
mod listeners;
mod membership;
mod observations;
mod open_ports;
pub mod origin;
mod placement;
mod plugin_networks;
mod records;
mod recover;
mod repeat;
mod reuse;
mod room;
mod settings;
pub mod state;
mod step;
mod subnets;
mod targets;
mod task_record;
mod tasks;
mod workers;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use portolan_model::{
    Catalog, Container, NetworkName, NodeId, Roles, ServiceId, Setting, Snapshot, TaskId,
};

pub use declare::{DeclareError, PortLimit};
pub use docker::Finding;
pub use docker_encryption::ObservedOverlay;
pub use observations::{Containers, Observations, Reports};
pub use open_ports::{PortPhase, PortReading};
pub use plugin_networks::{DockerDriverError, DriverChange, Joined, check as check_driver_network};
pub use settings::Settings;
pub use step::Step;
pub use tasks::{AttachState, TaskError};
pub use workers::Refused;

use state::LocalState;

/// The identity of the node.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The id, which is derived from the name.
    pub id: NodeId,
    /// The name, which is unique in the cluster.
    pub name: String,
    /// The address at which other nodes reach this one.
    pub underlay: IpAddr,
    /// The version of the agent.
    pub version: String,
}

/// The state machine that this crate describes.
#[derive(Debug, Clone)]
pub struct Node {
    // Fixed at the start.
    identity: Identity,
    settings: Settings,

    // Inputs.
    catalog: Catalog,
    observed: Observations,
    membership: membership::Membership,
    roles: Arc<Roles>,
    /// The last state of the Docker engine.
    docker: Option<Arc<portolan_docker::EngineState>>,
    /// For each container that shares another one's namespace, the restrictions of that namespace.
    sharers: BTreeMap<TaskId, Container>,
    /// The tasks of other nodes that this node's Swarm reports as ended.
    ended: BTreeSet<TaskId>,
    /// The state of each task's attachment.
    attach: BTreeMap<TaskId, AttachState>,

    // What the next agent has to know too.
    state: LocalState,

    // What the passes remember between steps.
    cursors: changes::Cursors,
    engine_memory: docker::EngineMemory,
    port_tracker: open_ports::PortTracker,
    tenure: workers::Tenure,
    transition: docker_encryption::Transition,
    /// The setting of encryption at the last step, and the time of its beginning in Unix milliseconds.
    encryption_since: (Setting, u64),
    /// The last address assigned on each network. An address that was just released is not reused
    /// at once, because other nodes may not have heard of its release yet.
    given: BTreeMap<NetworkName, Ipv4Addr>,
    /// The services that signers have set back, each with the lost version and the time of that.
    rollbacks: BTreeMap<ServiceId, (u64, u64)>,

    // Results.
    own_records: records::OwnRecords,
    snapshot: Arc<Snapshot>,
    progress: step::Progress,
}

impl Node {
    /// Creates a node that remembers `state` and knows no other node yet.
    pub fn new(identity: Identity, settings: Settings, mut state: LocalState) -> Self {
        let id = identity.id;
        repeat::decode_again(&mut state);
        // The kernel still has the attachments of an earlier agent. If such a task counted as
        // starting until it is attached again, its connections would end on every node.
        let remembered = state.tasks.values().filter(|task| !task.endpoints.is_empty());
        let attach = remembered.map(|task| (task.id.clone(), AttachState::Attached)).collect();
        let tenure = if state.addresses.is_empty() || state.is_recovering {
            workers::Tenure::Alone
        } else {
            workers::Tenure::Established
        };
        Self {
            identity,
            settings,
            catalog: Catalog::new(id),
            observed: Observations::default(),
            membership: membership::Membership::default(),
            roles: Arc::default(),
            docker: None,
            sharers: BTreeMap::new(),
            ended: BTreeSet::new(),
            attach,
            state,
            cursors: changes::Cursors::default(),
            engine_memory: docker::EngineMemory::default(),
            port_tracker: open_ports::PortTracker::default(),
            tenure,
            transition: docker_encryption::Transition::default(),
            encryption_since: (Setting::default(), 0),
            given: BTreeMap::new(),
            rollbacks: BTreeMap::new(),
            own_records: records::OwnRecords::default(),
            snapshot: Arc::new(Snapshot::empty(id)),
            progress: step::Progress::default(),
        }
    }

    /// Returns the cluster's state as this node knows it.
    pub fn snapshot(&self) -> &Arc<Snapshot> {
        &self.snapshot
    }

    /// Returns the state that must be saved.
    pub fn state(&self) -> &LocalState {
        &self.state
    }

    /// Restores an earlier state after a change that was refused or could not be saved.
    pub fn restore(&mut self, state: LocalState) {
        self.state = state;
    }

    /// Returns the catalog, which collects the records of the other nodes.
    pub fn catalog(&mut self) -> &mut Catalog {
        &mut self.catalog
    }

    /// Cordons the node, or ends that.
    pub const fn set_cordoned(&mut self, is_cordoned: bool) {
        self.state.is_cordoned = is_cordoned;
    }

    /// Starts or ends the node's drain.
    pub fn set_draining(&mut self, draining: bool, now_ms: u64) {
        let since = self.state.draining_since_ms;
        self.state.draining_since_ms = draining.then(|| since.unwrap_or(now_ms));
    }

    /// Remembers that a stack file was applied.
    pub fn note_stack_file(&mut self, path: String, hash: String) {
        self.state.stack_files.insert(path, hash);
    }

    /// Stores the result of a health check. Returns true if it differs from the last one.
    pub fn set_health(&mut self, task: &TaskId, healthy: bool) -> bool {
        let task = self.state.tasks.get_mut(task);
        task.is_some_and(|task| task.healthy.replace(healthy) != Some(healthy))
    }
}

#[cfg(test)]
mod tests;
