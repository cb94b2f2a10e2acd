//! The channels between the runner and the other parts of the agent.

use std::sync::Arc;

use base::Inputs;
use portolan_gossip::View;
use portolan_model::{Snapshot, TaskId};
use sandboxes::Sandboxes;
use tokio::sync::{mpsc, watch};

use super::{Arrivals, Command, Reasons, members::Members, observers::Observers};
use crate::components::Components;

/// The ends of the runner's channels.
pub(crate) struct Wires {
    // What the runner waits for.
    pub commands: mpsc::Receiver<Command>,
    pub views: watch::Receiver<Arc<View>>,
    pub bans: clients::CatchUp,
    pub observers: Observers,

    // The components that it calls.
    pub sandboxes: Sandboxes,
    pub policy: policy::Policy,
    pub clients: clients::Clients,
    pub allow_lists: allow_lists::NamedLists,

    // What it publishes.
    pub snapshots: watch::Sender<Arc<Snapshot>>,
    /// The other nodes' records as they came, for the check of workers' tasks.
    pub held: watch::Sender<Members>,
    pub tracked_runs: watch::Sender<probes::open_ports::Runs>,
    pub reasons: watch::Sender<Reasons>,
    pub arrivals: watch::Sender<Arrivals>,
    /// Changes with each step, as a sign of life.
    pub beat: watch::Sender<()>,
}

impl Wires {
    pub(crate) fn new(
        inputs: &Inputs,
        components: &Components,
        commands: mpsc::Receiver<Command>,
        ended: watch::Receiver<Vec<TaskId>>,
        snapshots: watch::Sender<Arc<Snapshot>>,
    ) -> Self {
        Self {
            commands,
            views: inputs.members.clone(),
            bans: components.clients.catching_up(),
            observers: Observers::new(inputs, components, ended),
            sandboxes: components.sandboxes.clone(),
            policy: components.policy.clone(),
            clients: components.clients.clone(),
            allow_lists: components.allow_lists.clone(),
            snapshots,
            held: components.audit.held.clone(),
            tracked_runs: components.probes.tracked_runs.clone(),
            reasons: watch::Sender::default(),
            arrivals: watch::Sender::default(),
            beat: watch::Sender::default(),
        }
    }
}
