//! The published TCP ports at which a task does not listen.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::Task;

/// Consecutive ports of a task that refuse connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct ClosedPorts {
    /// The first port in the task.
    #[n(0)]
    pub first: u16,
    /// The last port.
    #[n(1)]
    pub last: u16,
    /// True if this task, or an earlier one of its service on its node, has listened there.
    #[n(2)]
    pub were_open: bool,
    /// True if this task itself has listened there.
    #[n(3)]
    #[cbor(default)]
    #[serde(default)]
    pub has_stopped: bool,
    /// True if the task is known to have no UDP socket either.
    #[n(4)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_udp: bool,
}

impl ClosedPorts {
    /// The maximum length of [`Task::closed`].
    pub const MAX: usize = 16;

    /// Returns true if a port is one of these.
    pub fn contains(&self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }

    /// Joins ascending ports, each with its values of `were_open` and `has_stopped`. Leaves out those that do not fit into a record.
    pub fn join(ports: impl IntoIterator<Item = (u16, bool, bool)>) -> Vec<Self> {
        let mut all: Vec<Self> = Vec::new();
        for (port, were_open, has_stopped) in ports {
            match all.last_mut() {
                Some(it)
                    if (it.were_open, it.has_stopped) == (were_open, has_stopped)
                        && it.last.checked_add(1) == Some(port) =>
                {
                    it.last = port;
                }
                _ => all.push(Self {
                    first: port,
                    last: port,
                    were_open,
                    has_stopped,
                    lacks_udp: false,
                }),
            }
        }
        all.sort_by_key(|ports| !ports.were_open);
        all.truncate(Self::MAX);
        all
    }
}

impl Task {
    /// Returns true if the task has closed a published TCP port at which it once listened.
    pub fn has_stopped_listening(&self) -> bool {
        self.closed.iter().any(|ports| ports.has_stopped)
    }

    /// Returns false if the task is known to have no UDP socket.
    pub(crate) fn may_serve_udp(&self) -> bool {
        !self.closed.iter().any(|ports| ports.lacks_udp)
    }

    /// Returns the entry of a TCP port if the task's node has found it closed.
    pub fn closed_at(&self, port: u16) -> Option<&ClosedPorts> {
        self.closed.iter().find(|ports| ports.contains(port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_that_were_open_are_the_last_to_be_left_out() {
        let scattered = (0..100).map(|at| (1000 + 2 * at, false, false));
        let joined =
            ClosedPorts::join(scattered.chain((65_000..=65_535).map(|port| (port, true, true))));
        assert_eq!(joined.len(), ClosedPorts::MAX);
        assert_eq!(
            joined[0],
            ClosedPorts {
                first: 65_000,
                last: 65_535,
                were_open: true,
                has_stopped: true,
                lacks_udp: false
            }
        );
    }
}
