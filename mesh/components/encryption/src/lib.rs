//! The encryption of the overlay and of Docker's own networks: both switches, the trial before a switch, and their report.
//!
//! A switch only advances the cluster's setting. Each node then follows that by itself (`portolan_node`), and the overlay's
//! thread programs the tunnel.

mod docker_overlays;
mod metrics;
mod report;
mod switch;
mod trial;

use assumptions::Assumptions;
use base::{Inputs, Tasks};
use forwarding::Forwarding;
use peers::Peers;
use probes::{Probes, reach::ReachHandle};
use sandboxes::Sandboxes;
use tokio::sync::watch;

pub use docker_overlays::{DockerOverlays, clean};
pub use metrics::METRICS;
pub use report::{Report, exclusion};
pub use switch::{Cluster, SwitchError, switch};
pub use trial::{Outcome, TrialRequest};

/// The handle to this component.
#[derive(Clone)]
pub struct Encryption {
    /// The state of Docker's own overlay networks, while they are encrypted.
    pub docker_overlays: watch::Receiver<DockerOverlays>,
    inputs: Inputs,
    peers: Peers,
    forwarding: Forwarding,
    reach: ReachHandle,
}

impl Encryption {
    /// Adds the component's task.
    pub fn new(
        inputs: &Inputs,
        peers: &Peers,
        sandboxes: &Sandboxes,
        forwarding: &Forwarding,
        probes: &Probes,
        assumptions: &Assumptions,
        tasks: &mut Tasks,
    ) -> Self {
        let unknown = if inputs.docker.is_some() {
            DockerOverlays::default()
        } else {
            DockerOverlays::without_engine()
        };
        let (sender, docker_overlays) = watch::channel(unknown);
        if let Some(docker) = inputs.docker.clone() {
            let sources = docker_overlays::Sources {
                snapshots: inputs.snapshots.clone(),
                docker,
                overlay: forwarding.overlay.status(),
                sandboxes: sandboxes.clone(),
                findings: assumptions.findings.clone(),
            };
            tasks.add(
                "Docker's overlay networks",
                docker_overlays::follow(sources, sender, tasks.ends()),
            );
        }
        Self {
            docker_overlays,
            inputs: inputs.clone(),
            peers: peers.clone(),
            forwarding: forwarding.clone(),
            reach: probes.reach.clone(),
        }
    }
}
