//! The state that all frontends of a relay share.

use std::sync::{Arc, Mutex};

use portolan_plane::ConnectTimes;
use tokio::{runtime::Handle, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    RelayConfig,
    admission::Admission,
    flows::Flows,
    handover::Handover,
    pool::{BUFFER, Buffers, Pipes},
    quarantine::Quarantine,
    sources::SourceRotation,
    workers::Workers,
};

#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) config: RelayConfig,
    pub(crate) runtime: Handle,
    /// The threads for TCP connections. Everything else runs on `runtime`.
    pub(crate) workers: Workers,
    pub(crate) quarantine: Quarantine,
    pub(crate) flows: Arc<Flows>,
    pub(crate) connect_times: Arc<Mutex<ConnectTimes>>,
    pub(crate) buffers: Buffers,
    /// Buffers for several datagrams that are read at once.
    pub(crate) bursts: Buffers,
    pub(crate) pipes: Pipes,
    /// The limit for TCP connections.
    pub(crate) connections: Admission,
    /// The limit for UDP flows.
    pub(crate) udp_flows: Admission,
    pub(crate) source_rotation: SourceRotation,
    /// The tokio tasks that read from listeners.
    pub(crate) listening: TaskTracker,
    /// The place for connections whose frontend closes. It is `None` unless the relay hands over.
    pub(crate) parking: Mutex<Option<Handover>>,
    /// Cancelled once the flows of an earlier relay are back.
    pub(crate) resuming: CancellationToken,
    start: Instant,
}

impl Engine {
    pub(crate) fn new(config: RelayConfig, runtime: Handle) -> Self {
        Self {
            connections: Admission::new(config.tcp_connections),
            udp_flows: Admission::new(config.udp_flows),
            pipes: Pipes::new(config.pipes),
            workers: Workers::start(config.tcp_threads, &runtime),
            config,
            runtime,
            quarantine: Quarantine::default(),
            flows: Arc::default(),
            connect_times: Arc::default(),
            buffers: Buffers::new(BUFFER),
            bursts: Buffers::new(2 * BUFFER),
            source_rotation: SourceRotation::default(),
            listening: TaskTracker::new(),
            parking: Mutex::default(),
            resuming: CancellationToken::new(),
            start: Instant::now(),
        }
    }

    /// Returns the milliseconds since the start. Flows store their last activity this way in an atomic.
    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Converts a result of [`Self::now_ms`] to an instant.
    pub(crate) fn at_ms(&self, ms: u64) -> Instant {
        self.start + std::time::Duration::from_millis(ms)
    }
}
