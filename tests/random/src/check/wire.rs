//! Looks for the clients' requests in the packets between the nodes.

use std::io::{ErrorKind, Read};

use anyhow::{Context, Result, ensure};
use portolan_testbed::Lab;
use socket2::{Domain, Protocol, Socket, Type};

use super::Scene;
use crate::{
    model::NODES,
    places,
    probe::MARKER,
    violation::{Check, Subject},
};

/// The size of the socket's buffer, which has to hold the frames of one step.
const BUFFER_BYTES: usize = 64 << 20;

/// A socket that gets every frame of a lab's switch.
pub(crate) struct Wire {
    socket: Socket,
    /// True once a request was seen in clear text, which shows that the check can fail.
    has_seen_request: bool,
}

impl Wire {
    pub(crate) fn tap(lab: &Lab) -> Result<Self> {
        let every_protocol = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
        let open = || {
            Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(every_protocol))
                .context("cannot tap the switch")
        };
        let socket = lab.switch().enter(open)?;
        rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)?;
        Ok(Self { socket, has_seen_request: false })
    }

    /// Reads the frames of a step. Fails if one has a request in clear text, although encryption was on all the time.
    pub(crate) fn check(&mut self, scene: Scene) -> Result<()> {
        let mut frame = [0; 512];
        let mut clear = None;
        loop {
            match (&self.socket).read(&mut frame) {
                Ok(length) if is_request_between_nodes(&frame[..length]) => {
                    clear = Some(frame[..length].to_vec());
                }
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).context("cannot read from the switch"),
            }
        }
        self.has_seen_request |= clear.is_some();
        let states = [scene.change.before, scene.change.after];
        // Docker's networks are in clear text to and from a node that has no agent (docs/limits.md#encryption-without-an-agent).
        if states
            .iter()
            .all(|state| state.is_encrypted && (state.away.is_none() || !state.is_swarm()))
        {
            ensure!(
                self.has_seen_request,
                "the search has not found the requests from before the encryption"
            );
            scene.require(Check::NoClearText, Subject::Cluster, clear.is_none(), || {
                format!("the switch has seen {clear:02x?}")
            })?;
        }
        Ok(())
    }
}

fn is_request_between_nodes(frame: &[u8]) -> bool {
    let is_node = |offset: usize| {
        (0..NODES)
            .any(|node| frame.get(offset..offset + 4) == Some(&places::node_address(node).octets()))
    };
    // These are the offsets of the EtherType, and of the source and the destination of an IPv4 packet.
    let is_between_nodes = frame.get(12..14) == Some(&[8, 0]) && is_node(26) && is_node(30);
    is_between_nodes && frame.windows(MARKER.len()).any(|window| window == MARKER.as_bytes())
}
