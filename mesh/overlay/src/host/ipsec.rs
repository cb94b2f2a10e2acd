//! The node's IPsec policies (ip-xfrm(8)).

use std::io;

use netlink_sys::{Socket, protocols::NETLINK_XFRM};
use rustix::io::Errno;

use crate::netlink::{ACK, exchange};

/// `XFRM_MSG_GETSPDINFO` of `linux/xfrm.h`.
const GET_POLICY_COUNTS: u16 = 0x25;

/// The directions for which the node has a policy.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Policies {
    /// With such a policy, the kernel may drop packets that arrive without encryption.
    pub(crate) incoming: bool,
    /// Without such a policy, the kernel forwards no packet that has left an IPsec tunnel.
    pub(crate) forwarded: bool,
}

impl Policies {
    /// The assumption that neither leaks nor loses packets if the policies cannot be read.
    pub(crate) const UNKNOWN: Self = Self { incoming: true, forwarded: false };
}

/// Reads the node's policies.
///
/// # Errors
/// The kernel's answer cannot be read.
pub(crate) fn policies() -> io::Result<Policies> {
    let socket = match Socket::new(NETLINK_XFRM) {
        // The kernel has no IPsec.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTONOSUPPORT) => {
            return Ok(Policies::default());
        }
        socket => socket?,
    };
    let mut policies = None;
    exchange(&socket, (GET_POLICY_COUNTS, ACK), &[0; 4], |answer| {
        // Behind the flags and the attribute's header are the numbers of policies for incoming, outgoing and forwarded packets.
        let has_any = |at: usize| answer.get(at..at + 4).map(|count| count != [0; 4]);
        policies = has_any(8)
            .zip(has_any(16))
            .map(|(incoming, forwarded)| Policies { incoming, forwarded });
    })?;
    policies.ok_or_else(|| io::ErrorKind::InvalidData.into())
}
