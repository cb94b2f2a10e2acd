//! The IP versions with which a task listens, for `ipv6_clients = "auto"`.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::Protocol;

/// The target ports at which a task has last been seen listening. At a port in neither list it has not listened yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Listeners {
    /// The ports with a socket on `[::]`.
    #[n(0)]
    pub ipv6: Vec<(Protocol, u16)>,
    /// The ports with only other sockets.
    #[n(1)]
    pub ipv4_only: Vec<(Protocol, u16)>,
}

impl Listeners {
    /// The most ports of a task that are examined, so that they fit into its record.
    pub const MAX: usize = 32;

    /// Returns true if a port takes IPv6 clients, or `None` if that is not known yet.
    pub fn takes_ipv6(&self, port: (Protocol, u16)) -> Option<bool> {
        let takes = self.ipv6.contains(&port);
        (takes || self.ipv4_only.contains(&port)).then_some(takes)
    }
}
