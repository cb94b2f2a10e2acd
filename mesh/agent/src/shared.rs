//! The handles that the parts of the agent use to answer questions.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use portolan_api::{Code, Problem, TraceClient};
use portolan_config::Config;
use portolan_dns::DnsServer;
use portolan_docker::EngineView;
use portolan_gossip::{Gossip, View};
use portolan_model::{PlaneChoice, Snapshot};
use tokio::sync::{mpsc, watch};

use super::{
    identity::Identities,
    kernel::{
        docker_overlays::DockerOverlays,
        docker_vips,
        floating::FloatingHandle,
        guards::Guarded,
        overlay::{OverlayHandle, OverlayStatus},
        planes::{PlaneHandle, PlanesStatus},
    },
    monitor::{
        history::History,
        map::MapHandle,
        outcomes::Clients,
        ports::{BrokenPorts, PortTests},
        reach::ReachHandle,
        silence::Silence,
    },
    runner::{Command, Disk, Reasons},
};

/// The time for which the readiness of the last agent counts after a reload.
const TAKEOVER_WINDOW: Duration = Duration::from_secs(30);

/// Handles to all parts of a running agent. Cheap to clone.
#[derive(Clone)]
pub(super) struct Shared {
    pub config: Arc<Config>,
    pub gossip: Gossip,
    pub identities: Arc<Identities>,
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
    pub reasons: watch::Receiver<Reasons>,
    pub overlay: OverlayHandle,
    pub plane: PlaneHandle,
    pub floating: FloatingHandle,
    pub dns: Arc<DnsServer>,
    pub commands: mpsc::Sender<Command>,
    /// Asks the agent to leave the cluster and end.
    pub leave: mpsc::Sender<LeaveRequest>,
    pub started: Instant,
    /// True if this agent has replaced a ready one by a reload.
    pub follows_ready: bool,
    /// Changes at least every five seconds while the runner is alive.
    pub beat: watch::Receiver<()>,
    /// The observations of the Docker engine, or `None` if the agent does not follow one.
    pub docker: Option<watch::Receiver<EngineView>>,
    pub reach: ReachHandle,
    pub silence: watch::Receiver<Silence>,
    pub disk: Disk,
    /// The reason why the last reload did not happen.
    pub refused_reload: watch::Sender<Option<String>>,
    /// The status of Docker's own virtual addresses.
    pub docker_vips: watch::Receiver<docker_vips::VipsStatus>,
    /// The status of Docker's own overlay networks, while they are encrypted.
    pub docker_overlays: watch::Receiver<DockerOverlays>,
    pub guarded: watch::Receiver<Guarded>,
    pub map: MapHandle,
    /// The latest flows and failures.
    pub history: watch::Receiver<History>,
    /// The frontends whose clients fail, and those that serve some.
    pub clients: watch::Receiver<Clients>,
    pub port_tests: PortTests,
    /// The client of the trace that runs on this node. There can be only one at a time, because the
    /// programs have one filter.
    pub tracing: Arc<Mutex<Option<TraceClient>>>,
}

/// A request to leave the cluster and end.
#[derive(Debug)]
pub(super) struct LeaveRequest {
    /// True if everything of Portolan is to be removed from the kernel and the disk.
    pub clean: bool,
    /// Gets what could not be removed, once the agent is done.
    pub done: tokio::sync::oneshot::Sender<Vec<String>>,
}

impl Shared {
    // Each of these methods clones the value and releases the channel at once. A second borrow
    // would deadlock while a writer waits for the end of the first.

    /// Returns the current snapshot.
    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }

    /// Returns the nodes that do not answer as usual.
    pub(super) fn silence(&self) -> Silence {
        self.silence.borrow().clone()
    }

    /// Returns the frontends whose clients fail, and those that serve some.
    pub(super) fn failing_clients(&self) -> Clients {
        self.clients.borrow().clone()
    }

    /// Returns the published ports whose tests keep failing.
    pub(super) fn broken_ports(&self) -> BrokenPorts {
        self.port_tests.broken.borrow().clone()
    }

    /// Returns the observations of the Docker engine.
    pub(super) fn docker_seen(&self) -> Option<EngineView> {
        self.docker.as_ref().map(|seen| seen.borrow().clone())
    }

    /// Returns the status of the overlay.
    pub(super) fn overlay_status(&self) -> OverlayStatus {
        self.overlay.status().borrow().clone()
    }

    /// Returns the status of the planes, or `None` until they have a snapshot.
    pub(super) fn plane_status(&self) -> Option<PlanesStatus> {
        self.plane.status().borrow().clone()
    }

    /// Returns the reasons why something does not work as it should.
    pub(super) fn reasons(&self) -> Reasons {
        let mut reasons = self.reasons.borrow().clone();
        let refusal = self.refused_reload.borrow().clone();
        reasons.problems.extend(refusal.map(|line| Problem::of_node(Code::ReloadRefused, line)));
        reasons
    }

    /// Returns gossip's view of the members and their records.
    pub(super) fn view(&self) -> Arc<View> {
        Arc::clone(&self.gossip.view().borrow())
    }

    /// Returns true while the node serves with what the last agent has left, whatever this one still waits for.
    pub(super) fn is_taking_over(&self) -> bool {
        self.follows_ready && self.started.elapsed() < TAKEOVER_WINDOW
    }

    /// Returns what keeps the node from serving as configured. The set is empty when the node is
    /// ready. It contains a missing fast path if the configuration requires one, although the relay
    /// serves meanwhile.
    pub(super) fn waiting_for(&self) -> BTreeSet<&'static str> {
        let mut waits = self.starting();
        if self.config.plane == PlaneChoice::Ebpf && !self.has_fast_path() {
            waits.insert("plane: the fast path, which --plane ebpf requires");
        }
        waits
    }

    /// Returns true if this agent's fast path takes packets.
    pub(super) fn has_fast_path(&self) -> bool {
        self.plane.status().borrow().as_ref().is_some_and(|planes| planes.fast.serves)
    }

    /// Returns what the agent still waits for before it can serve at all.
    pub(super) fn starting(&self) -> BTreeSet<&'static str> {
        let snapshot = self.snapshot();
        let programmed = self.overlay.status().borrow().programmed;
        let has_planes = self.plane.status().borrow().is_some();
        let waits = [
            ("gossip: the first exchange with a member", snapshot.synced),
            ("overlay: the first setup", programmed),
            ("plane: the first setup", has_planes),
            ("overlay: a slice of the ingress network", snapshot.own_networks().next().is_some()),
        ];
        waits.into_iter().filter(|(_, done)| !done).map(|(what, _)| what).collect()
    }
}
