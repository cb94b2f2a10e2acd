//! The state that all frontends of a relay share.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::{Arc, Mutex},
};

use portolan_model::{ClientLimits, Protocol};
use portolan_plane::ConnectTimes;
use tokio::{runtime::Handle, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    RelayConfig,
    admission::{Admission, Admitted},
    client_table::ClientTable,
    flows::Flows,
    handover::Handover,
    icmp::IcmpLimiter,
    pool::{BUFFER, Buffers, Pipes},
    quarantine::Quarantine,
    raw_udp::RawSockets,
    served::{Refusal, Served},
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
    connections: Admission,
    /// The limit for UDP flows.
    udp_flows: Admission,
    pub(crate) clients: Arc<ClientTable>,
    pub(crate) source_rotation: SourceRotation,
    pub(crate) icmp_limiter: IcmpLimiter,
    pub(crate) raw_sockets: RawSockets,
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
            clients: Arc::default(),
            connect_times: Arc::default(),
            buffers: Buffers::new(BUFFER),
            bursts: Buffers::new(2 * BUFFER),
            source_rotation: SourceRotation::default(),
            icmp_limiter: IcmpLimiter::default(),
            raw_sockets: RawSockets::default(),
            listening: TaskTracker::new(),
            parking: Mutex::default(),
            resuming: CancellationToken::new(),
            start: Instant::now(),
        }
    }

    /// Admits a new flow, unless a ban or a limit refuses it.
    pub(crate) fn admit(&self, served: &Served, client: IpAddr) -> Result<Admitted, Refusal> {
        let limits = if client == Ipv4Addr::LOCALHOST || client == Ipv6Addr::LOCALHOST {
            ClientLimits::default()
        } else {
            served.route().spec.policy.limits
        };
        self.admit_within(served, client, (!self.flows.is_banned(served, client)).then_some(limits))
    }

    /// Counts a flow of an earlier relay, if there is room. The flow goes on in any case.
    pub(crate) fn readmit(&self, served: &Served, client: IpAddr) -> Option<Admitted> {
        self.admit_within(served, client, Some(ClientLimits::default())).ok()
    }

    fn admit_within(
        &self,
        served: &Served,
        client: IpAddr,
        limits: Option<ClientLimits>,
    ) -> Result<Admitted, Refusal> {
        let frontend = &served.frontend;
        let charge = frontend
            .is_published()
            .then(|| self.clients.admit(frontend, client, limits, self.now_ms()));
        let room =
            if frontend.protocol == Protocol::Tcp { &self.connections } else { &self.udp_flows };
        room.admit(served, client, charge.transpose()?).ok_or(Refusal::Limit)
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
