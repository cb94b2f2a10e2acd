//! Notifications of changed links and addresses.

use std::{
    io::{self, ErrorKind},
    os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd},
    time::{Duration, Instant},
};

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};

use crate::netlink::is_renewal;

/// `RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR`, `RTMGRP_IPV4_RULE` and `RTMGRP_IPV6_IFADDR` of rtnetlink(7), and the groups of settings such as
/// `forwarding` (`RTNLGRP_IPV4_NETCONF`, `RTNLGRP_IPV6_NETCONF`).
const GROUPS: u32 = 0x1 | 0x10 | 0x80 | 0x100 | 1 << 23 | 1 << 24;
/// `RTMGRP_LINK`, `RTMGRP_TC`, `RTMGRP_IPV4_IFADDR`, `RTMGRP_IPV4_ROUTE` and `RTMGRP_IPV4_RULE`.
const ROUTING_GROUPS: u32 = 0x1 | 0x8 | 0x10 | 0x40 | 0x80;

/// Becomes readable when links, addresses or routing rules of a network namespace change. Docker creates the links of containers in
/// its own namespace, and moves them from there.
#[derive(Debug)]
pub struct Changes(Socket);

impl Changes {
    /// Listens in the namespace of the calling thread.
    ///
    /// # Errors
    /// Fails if the kernel refuses the socket.
    pub fn listen() -> io::Result<Self> {
        Self::listen_to(GROUPS)
    }

    /// Listens to all that decides on the way of IPv4 packets in that namespace, including routes and tc filters.
    pub(crate) fn listen_to_routing() -> io::Result<Self> {
        Self::listen_to(ROUTING_GROUPS)
    }

    fn listen_to(groups: u32) -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind(&SocketAddr::new(0, groups))?;
        socket.set_non_blocking(true)?;
        Ok(Self(socket))
    }

    /// Discards all changes so far. Returns true if there were any, apart from renewals of floating addresses.
    pub fn clear(&self) -> bool {
        let mut buffer = Vec::with_capacity(4096);
        let mut any = false;
        // `WouldBlock` means that no change is left. After any other error changes were lost, so read on.
        while !self.0.recv(&mut buffer, 0).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        {
            any |= !is_renewal(&buffer);
            buffer.clear();
        }
        any
    }
}

impl AsRawFd for Changes {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl AsFd for Changes {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Decides when to read a node's network again.
#[derive(Debug)]
pub struct Looks {
    changes: Changes,
    /// The last fingerprint of the rules, if their changes count. Notifications would slow down each change of the rules.
    filters: Option<u64>,
    last_change: Instant,
    last_look: Instant,
}

/// The interval between two looks if nothing changes. The kernel does not report everything, for example that a program
/// was detached.
const REST: Duration = Duration::from_secs(10);
/// The time after a change in which each call asks for a look.
const SETTLE_WINDOW: Duration = Duration::from_secs(5);

impl Looks {
    /// Follows the namespace of the calling thread.
    ///
    /// # Errors
    /// Fails if the kernel refuses the socket.
    pub fn new() -> io::Result<Self> {
        let now = Instant::now();
        Ok(Self { changes: Changes::listen()?, filters: None, last_change: now, last_look: now })
    }

    /// Does the same as [`Self::new`], and also follows the rules of nftables and iptables.
    ///
    /// # Errors
    /// Fails if the kernel refuses the socket.
    pub fn with_filters() -> io::Result<Self> {
        Ok(Self { filters: Some(filters()), ..Self::new()? })
    }

    /// Returns true if it is time to look again: every ten seconds, and at each call during the five seconds after a
    /// change. Containers get their addresses after their links, in namespaces whose changes the kernel does not report.
    /// Call this in the namespace that is followed.
    pub fn are_due(&mut self) -> bool {
        let now = Instant::now();
        let filters_changed = self.filters.as_mut().is_some_and(|last| {
            let now = filters();
            std::mem::replace(last, now) != now
        });
        if self.changes.clear() || filters_changed {
            self.last_change = now;
        }
        let due = now.duration_since(self.last_change) < SETTLE_WINDOW
            || now.duration_since(self.last_look) >= REST;
        if due {
            self.last_look = now;
        }
        due
    }
}

/// Returns the fingerprint of the packet filters, or 0 if they cannot be read.
fn filters() -> u64 {
    portolan_netfilter::fingerprint().unwrap_or_default()
}
