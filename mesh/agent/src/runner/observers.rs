//! Everything that flows back from Docker and the components to the node.
//!
//! A new observation needs a field in [`Observers`], a line in [`Observers::changed`], and a place in the node's
//! [`Observations`] or [`Reports`].

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
};

use anyhow::bail;
use base::Inputs;
use bytes::Bytes;
use encryption::DockerOverlays;
use floating::Parts;
use forwarding::{overlay::OverlayStatus, planes::PlanesStatus};
use portolan_docker::EngineView;
use portolan_model::{Listeners, Protocol, Setting, TaskId, Verdicts};
use portolan_node::{Containers, Observations, ObservedOverlay, PortReading, Reports};
use portolan_plane::{FrontendAddress, PlaneKind, Server};
use probes::{listening::Closed, silence::Silence};
use sandboxes::Inventory;
use tokio::sync::watch::Receiver;

use super::Runner;
use crate::components::Components;

/// The latest status of each part that the node depends on.
pub(crate) struct Observers {
    /// The engine's state, or `None` if the agent follows no engine.
    docker: Option<Receiver<EngineView>>,
    /// The tasks of other nodes that the Swarm has seen end.
    ended: Receiver<Vec<TaskId>>,
    inventory: Receiver<Inventory>,
    overlay: Receiver<OverlayStatus>,
    planes: Receiver<Option<PlanesStatus>>,
    stopping: Receiver<BTreeSet<TaskId>>,
    pub(super) silence: Receiver<Silence>,
    closed: Receiver<Closed>,
    listeners: Receiver<BTreeMap<TaskId, Listeners>>,
    stand_ins: Receiver<BTreeSet<TaskId>>,
    port_readings: Receiver<BTreeMap<TaskId, PortReading>>,
    docker_overlays: Receiver<DockerOverlays>,
    address_parts: Receiver<Parts>,
    verdicts: Receiver<Verdicts>,

    // These only pass through the runner, on their way to gossip.
    bans_digest: Receiver<clients::Digest>,
    allow_lists_digest: Receiver<String>,
    summaries: Receiver<BTreeMap<Bytes, Bytes>>,
}

impl Observers {
    pub(super) fn new(
        inputs: &Inputs,
        components: &Components,
        ended: Receiver<Vec<TaskId>>,
    ) -> Self {
        let Components { forwarding, probes, audit, .. } = components;
        Self {
            docker: inputs.docker.clone(),
            ended,
            inventory: components.sandboxes.inventory.clone(),
            overlay: forwarding.overlay.status(),
            planes: forwarding.plane.status(),
            stopping: forwarding.stopping_tasks.clone(),
            silence: probes.silence.clone(),
            closed: probes.closed.clone(),
            listeners: probes.listeners.clone(),
            stand_ins: probes.stand_ins.clone(),
            port_readings: probes.port_readings.clone(),
            docker_overlays: components.encryption.docker_overlays.clone(),
            address_parts: components.floating.parts.clone(),
            verdicts: audit.verdicts.subscribe(),
            bans_digest: components.clients.digest(),
            allow_lists_digest: components.allow_lists.digest(),
            summaries: audit.summaries.subscribe(),
        }
    }

    /// Waits until a part has a status that [`Runner::observe`] has not read. Dropping the future loses nothing.
    ///
    /// # Errors
    /// A thread that programs the kernel has ended.
    pub(super) async fn changed(&mut self) -> anyhow::Result<()> {
        let docker = async {
            match &mut self.docker {
                Some(docker) => has_news(docker).await,
                None => pending().await,
            }
        };

        tokio::select! {
            changed = self.overlay.changed() => if changed.is_err() {
                bail!("the overlay thread exited");
            },
            changed = self.planes.changed() => if changed.is_err() {
                bail!("the forwarding thread exited");
            },
            () = docker => {}
            () = has_news(&mut self.ended) => {}
            () = has_news(&mut self.inventory) => {}
            () = has_news(&mut self.stopping) => {}
            () = has_news(&mut self.silence) => {}
            () = has_news(&mut self.closed) => {}
            () = has_news(&mut self.listeners) => {}
            () = has_news(&mut self.stand_ins) => {}
            () = has_news(&mut self.port_readings) => {}
            () = has_news(&mut self.docker_overlays) => {}
            () = has_news(&mut self.address_parts) => {}
            () = has_news(&mut self.verdicts) => {}
            () = has_news(&mut self.bans_digest) => {}
            () = has_news(&mut self.allow_lists_digest) => {}
            () = has_news(&mut self.summaries) => {}
        }
        Ok(())
    }

    /// Returns the components' own records for gossip.
    pub(super) fn digests(&self) -> BTreeMap<Bytes, Bytes> {
        let mut digests = self.summaries.borrow().clone();
        if let Some(digest) = self.bans_digest.borrow().encode() {
            digests.insert(clients::DIGEST_KEY.into(), digest.into());
        }
        let digest = self.allow_lists_digest.borrow().clone();
        if !digest.is_empty() {
            digests.insert(allow_lists::DIGEST_KEY.into(), digest.into());
        }
        digests
    }

    /// Returns true, once, if [`Self::digests`] has changed.
    fn take_digest_news(&mut self) -> bool {
        let news = [
            self.bans_digest.borrow_and_update().has_changed(),
            self.allow_lists_digest.borrow_and_update().has_changed(),
            self.summaries.borrow_and_update().has_changed(),
        ];
        news.contains(&true)
    }

    fn take_reports(&mut self) -> Reports {
        let inventory = take_news(&mut self.inventory).filter(|inventory| inventory.is_complete);
        let containers = inventory.map(|inventory| Containers {
            records: inventory.all.iter().filter_map(|sandbox| sandbox.record.clone()).collect(),
            sharers: inventory.sharers().map(|(id, record)| (id.clone(), record.clone())).collect(),
        });
        Reports {
            engine: self.docker.as_mut().and_then(take_news).and_then(|view| view.known),
            containers,
            closed: take_news(&mut self.closed),
            listeners: take_news(&mut self.listeners),
            ended: take_news(&mut self.ended),
            verdicts: take_news(&mut self.verdicts),
        }
    }
}

impl Runner {
    /// Gives the node the latest status of all parts. Returns true if a step has to follow.
    pub(super) fn observe(&mut self) -> bool {
        let has_lost_links = self.let_go_of_vanished();
        let has_silence_changed = self.take_silence();
        let has_digests = self.wires.observers.take_digest_news();

        let observations = self.observations();
        let reports = self.wires.observers.take_reports();
        let has_observed = self.node.observe(observations, reports);

        has_observed || has_lost_links || has_silence_changed || has_digests
    }

    fn observations(&mut self) -> Observations {
        let is_saved = self.disk().unsaved().is_none();
        let peers = self.overlay.tunnel_peers().into_iter();
        let contacts = peers.filter_map(|(id, peer)| peer.handshake_s.map(|_| id)).collect();

        let observers = &mut self.wires.observers;
        // The threads behind these two wait while they are borrowed, so each is read by itself.
        let (fast_path, fast_encryption, unserved) = {
            let planes = observers.planes.borrow();
            let fast = planes.as_ref().map(|planes| &planes.fast);
            let unserved = planes.as_ref().map(unserved_ports).unwrap_or_default();
            (fast.and_then(|fast| fast.reliable), fast.map(|fast| fast.encryption), unserved)
        };
        let (encryption, ipv6, ranges, addresses) = {
            let overlay = observers.overlay.borrow();
            let has_ipv6 = overlay.no_ipv6.is_none();
            (
                overlay.encryption.clone(),
                has_ipv6,
                overlay.ranges.clone(),
                overlay.addresses.clone(),
            )
        };

        // A setting of encryption counts as applied once the overlay, the fast path and the disk all have it.
        let agrees = |fast: Option<Setting>| fast.is_none_or(|fast| fast == encryption.applied);
        let applied_encryption = if is_saved && fast_encryption.is_some_and(agrees) {
            encryption.applied
        } else {
            self.node.observed().applied_encryption
        };

        let end = latest(&mut observers.docker_overlays).end;
        Observations {
            fast_path: fast_path.unwrap_or(self.left_at_work),
            unserved,
            ipv6,
            lacking_ipv6: self.attachments.lacking_ipv6(),
            ranges,
            addresses,
            address_parts: latest(&mut observers.address_parts),
            tunnel_key: encryption.key,
            applied_encryption,
            overlay: ObservedOverlay {
                end,
                applied: encryption.docker_applied,
                refuses_all: encryption.docker_refuses_all,
                contacts,
            },
            stopping: latest(&mut observers.stopping),
            listening_stand_ins: latest(&mut observers.stand_ins),
            port_readings: latest(&mut observers.port_readings),
        }
    }
}

/// Returns the published ports at which clients cannot connect.
fn unserved_ports(planes: &PlanesStatus) -> Vec<(Protocol, u16)> {
    let unserved = planes.frontends.iter().filter(|(frontend, status)| {
        status.problem.is_some()
            && frontend.address == FrontendAddress::Node
            && status.server != Server::Plane(PlaneKind::Ebpf)
    });
    unserved.map(|(frontend, _)| (frontend.protocol, frontend.port)).collect()
}

/// Waits for a new value, and leaves it unread. Never returns if the sender has ended, whose last value stays valid.
async fn has_news<T>(receiver: &mut Receiver<T>) {
    match receiver.changed().await {
        Ok(()) => receiver.mark_changed(),
        Err(_) => pending().await,
    }
}

/// Returns the value if it has not been read yet.
fn take_news<T: Clone>(receiver: &mut Receiver<T>) -> Option<T> {
    let value = receiver.borrow_and_update();
    value.has_changed().then(|| value.clone())
}

fn latest<T: Clone>(receiver: &mut Receiver<T>) -> T {
    receiver.borrow_and_update().clone()
}
