//! The limits for each client of a published port.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The limits for one client at one published port of one node. A client is an IPv4 address or an IPv6 /64.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize,
)]
pub struct ClientLimits {
    /// The most open connections or UDP flows.
    #[n(0)]
    pub connections: Option<u32>,
    /// The most new ones in a period.
    #[n(1)]
    pub rate: Option<ClientRate>,
}

/// A token bucket that holds `count` tokens, and fills up in one period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct ClientRate {
    /// The number of new flows.
    #[n(0)]
    pub count: u32,
    /// The period, in seconds.
    #[n(1)]
    pub period_s: u32,
}

impl ClientLimits {
    /// The greatest value of either limit.
    pub const MAX: u32 = 1_000_000;

    /// Returns true if there is no limit.
    pub const fn is_none(&self) -> bool {
        self.connections.is_none() && self.rate.is_none()
    }
}

impl ClientRate {
    /// The periods that users can write, with their seconds.
    pub const UNITS: [(&str, u32); 3] = [("s", 1), ("m", 60), ("h", 3600)];
}

impl fmt::Display for ClientLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let connections = self.connections.map(|most| format!("client_connections {most}"));
        let rate = self.rate.map(|ClientRate { count, period_s }| {
            match ClientRate::UNITS.iter().find(|(_, seconds)| *seconds == period_s) {
                Some((unit, _)) => format!("client_rate {count}/{unit}"),
                None => format!("client_rate {count}/{period_s}s"),
            }
        });
        f.write_str(&connections.into_iter().chain(rate).collect::<Vec<_>>().join(" and "))
    }
}
