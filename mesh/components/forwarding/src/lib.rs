//! The forwarding of packets: the threads that program the overlay and the planes, the gate, the node's firewall, and Docker's
//! virtual addresses.
//!
//! The planes and the overlay themselves are other crates. This component drives them, and reports on them.

mod balancer;
mod connections;
mod docker_vips;
mod fast_path;
mod firewall;
mod gate;
pub mod installation;
mod mailbox;
mod metrics;
pub mod overlay;
mod overload;
pub mod planes;
mod report;
mod stamps;
mod stopping_tasks;
mod task_sums;
pub mod trace;

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, Mutex},
};

use base::{Inputs, Tasks};
use portolan_api::TraceClient;
use portolan_model::{Snapshot, TaskId};
use sandboxes::Sandboxes;
use tokio::sync::watch;

pub use balancer::engine_balancer;
pub use connections::LostTasks;
pub use docker_vips::{TASK as VIPS_TASK, VipsStatus, clean as clean_vips};
pub use fast_path::FastPathStatus;
pub use gate::clean as clean_gate;
pub use metrics::METRICS;
pub use report::{DOCKERS, Report, Status};

use overlay::OverlayHandle;
use planes::{PlaneHandle, PlanesStatus};

/// The handle to this component. The two threads end when the last handle is dropped.
#[derive(Debug, Clone)]
pub struct Forwarding {
    /// The overlay's thread.
    pub overlay: OverlayHandle,
    /// The planes' thread.
    pub plane: PlaneHandle,
    /// This node's tasks that Docker is about to stop.
    pub stopping_tasks: watch::Receiver<BTreeSet<TaskId>>,
    docker_vips: watch::Receiver<VipsStatus>,
    udp_failure: watch::Receiver<Option<String>>,
    vip_limits: watch::Receiver<Vec<portolan_api::Problem>>,
    /// The client of the running trace. There can be only one at a time, because the programs have one filter.
    tracing: Arc<Mutex<Option<TraceClient>>>,
    /// `None` if each task has metrics of its own.
    task_sums: Option<Arc<tokio::sync::Mutex<task_sums::TaskSums>>>,
}

impl Forwarding {
    /// Adds the component's tasks. Its threads run already, because the agent's start needs what the overlay has adopted.
    pub fn new(
        inputs: &Inputs,
        overlay: OverlayHandle,
        plane: PlaneHandle,
        sandboxes: &Sandboxes,
        tasks: &mut Tasks,
    ) -> Self {
        let (sender, docker_vips) = watch::channel(VipsStatus::default());
        let (failures, udp_failure) = watch::channel(None);
        let (exceeded_limits, vip_limits) = watch::channel(Vec::new());
        let (stopping, stopping_tasks) = watch::channel(BTreeSet::new());
        if inputs.docker.is_some() {
            let task = stopping_tasks::follow(inputs.clone(), stopping, tasks.ends());
            tasks.add("the search for stopping tasks", task);
            tasks.add(
                VIPS_TASK,
                docker_vips::follow(
                    inputs.clone(),
                    sandboxes.clone(),
                    sender,
                    failures,
                    exceeded_limits,
                    tasks.ends(),
                ),
            );
        }
        tasks.add(
            "the planes",
            planes::follow_overlay(plane.clone(), overlay.clone(), tasks.ends()),
        );
        Self {
            overlay,
            plane,
            stopping_tasks,
            docker_vips,
            udp_failure,
            vip_limits,
            tracing: Arc::default(),
            task_sums: (!inputs.config.task_metrics).then(Arc::default),
        }
    }

    /// Returns the planes' counters as the metrics show them.
    pub async fn stats_for_metrics(&self) -> planes::PlanesStats {
        let Some(sums) = &self.task_sums else { return self.plane.stats().await };
        // The lock comes first, so that the readings of two scrapes are added in their order.
        let mut sums = sums.lock().await;
        let mut stats = self.plane.stats().await;
        sums.fold(&mut stats);
        stats
    }

    /// Returns false if the agent fails to serve Docker's virtual addresses.
    pub fn serves_docker_vips(&self) -> bool {
        !matches!(*self.docker_vips.borrow(), VipsStatus::Failed(_) | VipsStatus::Lost(_))
    }

    /// Returns the current status.
    pub fn status(&self) -> Status {
        let overlay = self.overlay.status().borrow().clone();
        let docker_vips = self.docker_vips.borrow().clone();
        Status {
            overlay,
            tunnel_peers: self.overlay.tunnel_peers(),
            planes: self.plane_status(),
            docker_vips,
            udp_failure: self.udp_failure.borrow().clone(),
            vip_limits: self.vip_limits.borrow().clone(),
        }
    }

    /// Returns the status of the planes, or `None` until they have a snapshot.
    pub fn plane_status(&self) -> Option<PlanesStatus> {
        self.plane.status().borrow().clone()
    }

    /// Returns true if this agent's fast path takes packets.
    pub fn has_fast_path(&self) -> bool {
        self.plane.status().borrow().as_ref().is_some_and(|planes| planes.fast.serves)
    }

    /// Returns what the agent still waits for before it can serve at all.
    pub fn starting(&self, snapshot: &Snapshot) -> BTreeSet<&'static str> {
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

/// Removes the fast path and the rules in the node's firewall. Returns what could not be removed.
pub fn clean(pins: &Path) -> Vec<String> {
    [fast_path::clean(pins), firewall::clean()].into_iter().filter_map(Result::err).collect()
}

#[cfg(test)]
mod tests {
    use portolan_config::{DEFAULT_BPF_DIR, DEFAULT_FLOWS};
    use portolan_ebpf::OpenOptions;

    /// The configuration does not depend on the fast path, whose build compiles C.
    #[test]
    fn the_configuration_has_the_defaults_of_the_fast_path() {
        let configured = OpenOptions { pins: DEFAULT_BPF_DIR.into(), flows: DEFAULT_FLOWS };
        assert_eq!(configured, OpenOptions::default());
    }
}
