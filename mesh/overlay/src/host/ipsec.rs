//! The node's IPsec policies (ip-xfrm(8)).

use std::io;

use netlink_sys::protocols::NETLINK_XFRM;
use rustix::io::Errno;

use crate::netlink::Asker;

/// `XFRM_MSG_GETSPDINFO` of `linux/xfrm.h`.
const GET_POLICY_COUNTS: u16 = 0x25;

/// Returns true if the node has a policy for packets that it receives. The kernel may then drop packets that arrive
/// without encryption.
///
/// # Errors
/// The kernel's answer cannot be read.
pub(crate) fn protects_incoming() -> io::Result<bool> {
    let answer = match Asker::open(NETLINK_XFRM).and_then(|asker| asker.ask(GET_POLICY_COUNTS)) {
        // The kernel has no IPsec.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTONOSUPPORT) => {
            return Ok(false);
        }
        answer => answer?,
    };
    // Behind the header, the flags and the attribute's header is the number of policies for incoming packets.
    let count = answer.get(24..28).ok_or(io::ErrorKind::InvalidData)?;
    Ok(count != [0; 4])
}
