//! The open flows and their counters.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use arc_swap::ArcSwap;
use dashmap::DashMap;
use portolan_plane::{BanList, FlowView, Frontend, PlaneKind};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::served::{Reserved, Served};

/// A flow and its current backend.
pub(crate) struct Flow {
    client: SocketAddr,
    served: Arc<Served>,
    reserved: Reserved,
    backend: SocketAddr,
    begun: Instant,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
    /// Notified when the client is banned, or the node's firewall shuts it out.
    pub(crate) banned: Notify,
}

/// A direction of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the client to the task.
    In,
    /// From the task to the client.
    Out,
}

impl Flow {
    /// Returns the flow's reservation at its backend.
    pub(crate) fn reserved(&self) -> &Reserved {
        &self.reserved
    }

    /// Counts bytes for the flow and for its backend.
    pub(crate) fn count(&self, direction: Direction, bytes: usize) {
        let counters = &self.reserved.backend().counters;
        let (own, all) = match direction {
            Direction::In => (&self.bytes_in, &counters.bytes_in),
            Direction::Out => (&self.bytes_out, &counters.bytes_out),
        };
        own.fetch_add(bytes as u64, Ordering::Relaxed);
        all.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn view(&self) -> FlowView {
        FlowView {
            client: self.client,
            frontend: self.served.frontend.clone(),
            task: self.reserved.backend().spec.task.clone(),
            backend: self.backend,
            age: self.begun.elapsed(),
            bytes_in: self.bytes_in.load(Ordering::Relaxed),
            bytes_out: self.bytes_out.load(Ordering::Relaxed),
            packets_in: None,
            packets_out: None,
            plane: PlaneKind::Relay,
        }
    }
}

/// All open flows of a relay.
#[derive(Default)]
pub(crate) struct Flows {
    /// The clients that have no flow yet, because they wait for a task.
    held: DashMap<u64, (Frontend, IpAddr, CancellationToken)>,
    open: DashMap<u64, Arc<Flow>>,
    next: AtomicU64,
    bans: ArcSwap<BanList>,
}

impl Flows {
    /// Registers a flow that has reached a backend at the address `backend`. It stays registered until the result is
    /// dropped.
    pub(crate) fn begin(
        self: &Arc<Self>,
        served: &Arc<Served>,
        client: SocketAddr,
        backend: SocketAddr,
        reserved: Reserved,
    ) -> OpenFlow {
        reserved.backend().counters.flows.fetch_add(1, Ordering::Relaxed);
        let flow = Arc::new(Flow {
            client,
            served: Arc::clone(served),
            reserved,
            backend,
            begun: Instant::now(),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            banned: Notify::new(),
        });
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        self.open.insert(id, Arc::clone(&flow));
        // The ban may have come while the relay connected to the backend.
        self.end_if_banned(&flow);
        OpenFlow { flow, id, flows: Arc::clone(self) }
    }

    /// Replaces the bans, and ends the flows of banned clients.
    pub(crate) fn set_bans(&self, bans: &Arc<BanList>) {
        if !Arc::ptr_eq(&self.bans.swap(Arc::clone(bans)), bans) {
            self.open.iter().for_each(|flow| self.end_if_banned(&flow));
        }
    }

    /// Notes a waiting client, for which [`Self::end`] may cancel `cut_off`. Returns the key for [`Self::release`].
    pub(crate) fn hold(&self, served: &Served, client: IpAddr, cut_off: CancellationToken) -> u64 {
        let key = self.next.fetch_add(1, Ordering::Relaxed);
        self.held.insert(key, (served.frontend.clone(), client.to_canonical(), cut_off));
        key
    }

    pub(crate) fn release(&self, key: u64) {
        self.held.remove(&key);
    }

    /// Ends some flows and waiting clients at published ports.
    pub(crate) fn end(&self, is_selected: impl Fn(&Frontend, IpAddr) -> bool) {
        for held in &self.held {
            let (frontend, client, cut_off) = held.value();
            if frontend.is_published() && is_selected(frontend, *client) {
                cut_off.cancel();
            }
        }
        for flow in &self.open {
            let frontend = &flow.served.frontend;
            if frontend.is_published() && is_selected(frontend, flow.client.ip().to_canonical()) {
                flow.banned.notify_one();
            }
        }
    }

    pub(crate) fn is_banned(&self, served: &Served, client: IpAddr) -> bool {
        served.frontend.is_published() && self.bans.load().contains(client)
    }

    fn end_if_banned(&self, flow: &Flow) {
        if self.is_banned(&flow.served, flow.client.ip()) {
            flow.banned.notify_one();
        }
    }

    /// Returns up to `limit` flows in any order.
    pub(crate) fn views(&self, limit: usize) -> Vec<FlowView> {
        self.open.iter().take(limit).map(|flow| flow.view()).collect()
    }
}

impl fmt::Debug for Flows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Flows({})", self.open.len())
    }
}

/// Keeps a flow registered.
pub(crate) struct OpenFlow {
    flow: Arc<Flow>,
    id: u64,
    flows: Arc<Flows>,
}

impl std::ops::Deref for OpenFlow {
    type Target = Flow;
    fn deref(&self) -> &Flow {
        &self.flow
    }
}

impl Drop for OpenFlow {
    fn drop(&mut self) {
        self.flows.open.remove(&self.id);
    }
}
