//! Reports of what the programs do with a client's packets, while someone listens (`bpf/trace.h`).

mod event;

use std::{
    net::IpAddr,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    path::Path,
    time::Duration,
};

use aya::maps::{Array, MapData, PerCpuArray, RingBuf};
use portolan_model::Protocol;
use portolan_plane::OpError;
use rustix::time::{ClockId, clock_gettime};
use zerocopy::FromBytes;

use crate::{
    ABI, COUNTERS, EbpfError,
    error::Doing,
    layout::{BackendLabel, Event, FrontendLabel, Traced, address, number},
    maps::{Hash, TRACED},
    pins,
};
pub use event::{Ends, Program, Target, TaskLocation, TraceEvent, Verdict};

/// The selection of packets that are traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceFilter {
    /// The client's address.
    pub client: IpAddr,
    /// The client's port; `None` means any.
    pub client_port: Option<u16>,
    /// The frontend's address; `None` means any. Packets between the nodes do not show the frontend, so all packets of
    /// the client are reported there.
    pub frontend: Option<IpAddr>,
    /// The frontend's port; `None` means any. Without a port, packets that are not addressed to a frontend are left
    /// out.
    pub frontend_port: Option<u16>,
    /// The protocol; `None` means any.
    pub protocol: Option<Protocol>,
}

impl TraceFilter {
    fn traced(&self, until: u64) -> Traced {
        let port = |port: Option<u16>| port.unwrap_or_default().to_be_bytes();
        Traced {
            until,
            client: address(self.client),
            frontend: self.frontend.map(address).unwrap_or_default(),
            client_port: port(self.client_port),
            frontend_port: port(self.frontend_port),
            proto: self.protocol.map(number).unwrap_or_default(),
            pad: [0; 3],
        }
    }
}

/// A listener to the programs of one node. They report nothing while nobody listens, and dropping the tracer switches
/// them off. There is one tracer at a time, because the kernel has one filter. A second one takes the events of the
/// first.
///
/// Call [`Self::keep`] more often than [`Self::LEASE`]. Tracing ends by itself if the process was killed. The file
/// descriptor is readable when there are events.
pub struct Tracer {
    filter: TraceFilter,
    pub(crate) traced: Array<MapData, Traced>,
    events: RingBuf<MapData>,
    counters: PerCpuArray<MapData, u64>,
    lost_before: u64,
    backends: Hash<u32, BackendLabel>,
    frontends: Hash<u32, FrontendLabel>,
}

impl Tracer {
    /// The time for which the programs go on reporting after the last [`Self::keep`].
    pub const LEASE: Duration = Duration::from_secs(5);

    /// Starts listening to the programs that an agent has pinned below `pins`.
    ///
    /// # Errors
    /// There are no programs, or their maps cannot be used. Nothing is reported then.
    pub fn start(pins: &Path, filter: TraceFilter) -> Result<Self, EbpfError> {
        let dir = pins.join(ABI);
        let mut tracer = Self {
            filter,
            traced: pins::map(&dir.join(TRACED))?,
            events: pins::map(&dir.join("events"))?,
            counters: pins::map(&dir.join("counters"))?,
            lost_before: 0,
            backends: pins::map(&dir.join("backend_labels"))?,
            frontends: pins::map(&dir.join("frontend_labels"))?,
        };
        // Skip the events of an earlier listener.
        while tracer.events.next().is_some() {}
        tracer.lost_before = tracer.lost_ever()?;
        tracer.keep()?;
        Ok(tracer)
    }

    /// Makes the programs go on reporting.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn keep(&mut self) -> Result<(), OpError> {
        let now = clock_gettime(ClockId::Monotonic);
        let now = Duration::new(now.tv_sec.cast_unsigned(), now.tv_nsec as u32);
        self.set((now + Self::LEASE).as_nanos() as u64)
    }

    /// Returns the next event, if there is one.
    pub fn next_event(&mut self) -> Option<TraceEvent> {
        loop {
            let item = self.events.next()?;
            if let Ok(event) = Event::read_from_bytes(&item) {
                drop(item);
                return Some(TraceEvent::read(&event, &self.backends, &self.frontends));
            }
        }
    }

    /// Returns the number of events that were lost, because they were not read fast enough.
    ///
    /// # Errors
    /// The counter cannot be read.
    pub fn lost(&self) -> Result<u64, OpError> {
        Ok(self.lost_ever()?.saturating_sub(self.lost_before))
    }

    fn lost_ever(&self) -> Result<u64, OpError> {
        let place = COUNTERS.iter().position(|counter| counter.name == "trace_lost");
        let counters = self
            .counters
            .get(&(place.unwrap_or_default() as u32), 0)
            .doing("read the count of lost events")?;
        Ok(counters.iter().sum())
    }

    pub(crate) fn set(&mut self, until: u64) -> Result<(), OpError> {
        self.traced.set(0, self.filter.traced(until), 0).doing("set the trace filter")
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        // If this fails, the programs stop by themselves when the lease is over.
        let _ = self.set(0);
    }
}

impl AsRawFd for Tracer {
    fn as_raw_fd(&self) -> i32 {
        self.as_fd().as_raw_fd()
    }
}

impl AsFd for Tracer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.events.as_fd()
    }
}
