//! The channels between the runner and the other parts of the agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use base::Inputs;
use bytes::Bytes;
use encryption::DockerOverlays;
use floating::Parts;
use portolan_docker::EngineView;
use portolan_model::{Listeners, Snapshot, TaskId, Verdicts};
use probes::{listening::Closed, silence::Silence};
use sandboxes::{Inventory, Sandboxes};
use tokio::sync::{mpsc, watch};

use super::{Arrivals, Command, Reasons, members::Members};
use crate::components::Components;

/// The ends of the runner's channels.
pub(crate) struct Wires {
    pub commands: mpsc::Receiver<Command>,
    /// The observations of the Docker engine, or `None` if the agent does not follow one.
    pub docker: Option<watch::Receiver<EngineView>>,
    pub docker_overlays: watch::Receiver<DockerOverlays>,
    pub silence: watch::Receiver<Silence>,
    pub closed: watch::Receiver<Closed>,
    /// The tasks of other nodes that the Swarm has seen end.
    pub ended: watch::Receiver<Vec<TaskId>>,
    /// This node's tasks that Docker is about to stop.
    pub stopping: watch::Receiver<BTreeSet<TaskId>>,
    /// This node's starting and stopping containers that accept TCP connections.
    pub stand_ins: watch::Receiver<BTreeSet<TaskId>>,
    pub tracked_runs: watch::Sender<probes::open_ports::Runs>,
    pub port_readings: watch::Receiver<BTreeMap<TaskId, portolan_node::PortReading>>,
    pub inventory: watch::Receiver<Inventory>,
    pub sandboxes: Sandboxes,
    pub policy: policy::Policy,
    pub clients: clients::Clients,
    pub allow_lists: allow_lists::NamedLists,
    pub bans: clients::CatchUp,
    pub bans_digest: watch::Receiver<clients::Digest>,
    pub allow_lists_digest: watch::Receiver<String>,
    pub listeners: watch::Receiver<BTreeMap<TaskId, Listeners>>,
    pub address_parts: watch::Receiver<Parts>,
    pub held: watch::Sender<Members>,
    pub verdicts: watch::Receiver<Verdicts>,
    pub summaries: watch::Receiver<BTreeMap<Bytes, Bytes>>,
    pub snapshots: watch::Sender<Arc<Snapshot>>,
    pub reasons: watch::Sender<Reasons>,
    pub arrivals: watch::Sender<Arrivals>,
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
            docker: inputs.docker.clone(),
            docker_overlays: components.encryption.docker_overlays.clone(),
            silence: components.probes.silence.clone(),
            closed: components.probes.closed.clone(),
            ended,
            stopping: components.forwarding.stopping_tasks.clone(),
            stand_ins: components.probes.stand_ins.clone(),
            tracked_runs: components.probes.tracked_runs.clone(),
            port_readings: components.probes.port_readings.clone(),
            inventory: components.sandboxes.inventory.clone(),
            sandboxes: components.sandboxes.clone(),
            policy: components.policy.clone(),
            clients: components.clients.clone(),
            allow_lists: components.allow_lists.clone(),
            bans: components.clients.catching_up(),
            bans_digest: components.clients.digest(),
            allow_lists_digest: components.allow_lists.digest(),
            listeners: components.probes.listeners.clone(),
            address_parts: components.floating.parts.clone(),
            held: components.audit.held.clone(),
            verdicts: components.audit.verdicts.subscribe(),
            summaries: components.audit.summaries.subscribe(),
            snapshots,
            reasons: watch::Sender::default(),
            arrivals: watch::Sender::default(),
            beat: watch::Sender::default(),
        }
    }
}
