//! The node's IPsec policies (ip-xfrm(8)).

use std::io;

use netlink_sys::{Socket, protocols::NETLINK_XFRM};
use rustix::io::Errno;

use crate::netlink::{ACK, exchange};

/// `XFRM_MSG_GETSPDINFO` of `linux/xfrm.h`.
const GET_POLICY_COUNTS: u16 = 0x25;

/// Returns true if the node has a policy for packets that it receives. The kernel may then drop packets that arrive
/// without encryption.
///
/// # Errors
/// The kernel's answer cannot be read.
pub(crate) fn protects_incoming() -> io::Result<bool> {
    let socket = match Socket::new(NETLINK_XFRM) {
        // The kernel has no IPsec.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTONOSUPPORT) => {
            return Ok(false);
        }
        socket => socket?,
    };
    let mut has_policies = None;
    exchange(&socket, (GET_POLICY_COUNTS, ACK), &[0; 4], |answer| {
        // Behind the flags and the attribute's header is the number of policies for incoming packets.
        has_policies = answer.get(8..12).map(|count| count != [0; 4]);
    })?;
    has_policies.ok_or_else(|| io::ErrorKind::InvalidData.into())
}
