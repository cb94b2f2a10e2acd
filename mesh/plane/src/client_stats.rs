//! The counts for each client of a published port.

use std::net::IpAddr;

use crate::Frontend;

/// The reasons in [`crate::FrontendStats::refused`] for a ban and for the two limits.
pub const CLIENT_REFUSALS: [&str; 3] = ["banned", "client_connections", "client_rate"];

/// One client of a frontend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientStats {
    /// The frontend.
    pub frontend: Frontend,
    /// An IPv4 address, or the first address of an IPv6 /64.
    pub client: IpAddr,
    /// The open connections or UDP flows.
    pub open: u64,
    /// The attempts to open one in the last minute.
    pub attempts: u64,
    /// The refusals by a ban or limit in the last minute.
    pub refused: u64,
}

/// A count over the last minute, in steps of a quarter. `ebpf/bpf/client_table.h` counts in the same way.
#[derive(Debug, Clone, Copy, Default)]
pub struct LastMinute {
    /// The number of the quarter with the latest event.
    pub quarter: u64,
    /// The events of that quarter and the three before it, the latest first.
    pub counts: [u32; 4],
}

impl LastMinute {
    const QUARTER_MS: u64 = 15_000;

    /// Counts an event.
    pub fn add(&mut self, now_ms: u64) {
        *self = self.at(now_ms);
        self.counts[0] = self.counts[0].saturating_add(1);
    }

    /// Returns the number of events in the last 45 to 60 s.
    pub fn sum(self, now_ms: u64) -> u64 {
        self.at(now_ms).counts.into_iter().map(u64::from).sum()
    }

    fn at(self, now_ms: u64) -> Self {
        let quarter = self.quarter.max(now_ms / Self::QUARTER_MS);
        let counts =
            (self.quarter..quarter).take(4).fold(self.counts, |[a, b, c, _], _| [0, a, b, c]);
        Self { quarter, counts }
    }
}
