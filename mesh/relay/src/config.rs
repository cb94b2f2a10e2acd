//! The configuration of a relay.

use std::{num::NonZero, thread, time::Duration};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Marks replies from virtual addresses. A reply to a client on this node passes the packet filter again on `lo`, and must
/// not be led to the relay.
pub const REPLY_MARK: u32 = 0x706f_7274;

/// The limits and timeouts of a relay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayConfig {
    /// The maximum number of TCP connections from clients. Further ones are reset and counted as `limit`. Each needs
    /// two file descriptors.
    pub tcp_connections: usize,
    /// The maximum number of UDP flows. Datagrams that would start another flow are dropped and counted as `limit`.
    /// Each flow needs one file descriptor, or two if it uses a virtual address.
    pub udp_flows: usize,
    /// The maximum number of published ports. Further ones are not served. Each needs two file descriptors, for IPv4
    /// and IPv6.
    pub ports: usize,
    /// The time that a backend has to accept a connection. It is longer than 1 s, after which the kernel repeats a lost
    /// SYN.
    pub connect_timeout: Duration,
    /// The time without an answer after which the relay also tries the next backend. The first one can still win
    /// (compare "Happy Eyeballs", RFC 8305).
    pub attempt_delay: Duration,
    /// The maximum number of pipes for splice(2), with 1 MiB each. Each direction of a large transfer needs one.
    /// Without a free pipe, the relay copies through buffers.
    pub pipes: usize,
    /// The number of threads for TCP connections.
    pub tcp_threads: usize,
    /// True if no packet filter gives a detour's UDP replies the published port. They then leave through raw sockets.
    pub raw_replies: bool,
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            tcp_connections: 100_000,
            udp_flows: 65_536,
            ports: 2 * 65_536,
            connect_timeout: Duration::from_millis(1250),
            attempt_delay: Duration::from_millis(250),
            pipes: 256,
            tcp_threads: thread::available_parallelism().map_or(1, NonZero::get),
            raw_replies: false,
        }
    }
}

impl RelayConfig {
    /// Creates a configuration for this number of TCP connections, and as many UDP flows. They are counted apart, so
    /// that datagrams with forged senders cannot keep TCP clients out.
    pub fn with_max_connections(limit: usize) -> Self {
        Self { tcp_connections: limit, udp_flows: limit, ..Self::default() }
    }

    /// Lowers the limits to fit the number of file descriptors that the process can open. TCP connections get half of
    /// them, published ports a quarter, UDP flows an eighth, and pipes a thirty-second. The rest stays free, so that
    /// operators can always reach the agent.
    #[must_use]
    pub fn within(mut self, files: u64) -> Self {
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        self.tcp_connections = self.tcp_connections.min(files / 4);
        self.udp_flows = self.udp_flows.min(files / 16);
        self.ports = self.ports.min(files / 8);
        self.pipes = self.pipes.min(files / 64);
        self
    }
}

/// Raises the process's soft limit of open files to the hard limit, and returns the resulting limit.
pub fn raise_open_files() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: maximum, maximum };
    let limit = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => maximum,
        Err(error) => {
            tracing::warn!(%error, "cannot raise the open file limit");
            current
        }
    };
    limit.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_open_files_leave_some_for_the_process_and_many_do_not_raise_a_limit() {
        let config = RelayConfig::default().within(20_000);
        assert_eq!((config.tcp_connections, config.udp_flows, config.ports), (5_000, 1_250, 2_500));
        let used = 2 * (config.tcp_connections + config.udp_flows + config.ports);
        assert_eq!(used, 17_500);
        assert_eq!(RelayConfig::default().within(u64::MAX), RelayConfig::default());
    }
}
