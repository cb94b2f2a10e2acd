//! Requests to parts of the kernel for which no library has the messages.

use std::io;

use netlink_packet_core::{NLA_F_NESTED, NlasIterator};
use netlink_sys::Socket;

use super::{DONE, ERROR, HEADER};

/// `NLM_F_REQUEST` with `NLM_F_DUMP`, and with `NLM_F_ACK`.
pub(crate) const DUMP: u16 = 0x301;
pub(crate) const ACK: u16 = 0x5;

/// Sends a request of a kind, with flags, and passes the payload of each message in the answer to `read`.
pub(crate) fn exchange(
    socket: &Socket,
    (kind, flags): (u16, u16),
    body: &[u8],
    mut read: impl FnMut(&[u8]),
) -> io::Result<()> {
    let length = (HEADER + body.len()) as u32;
    let head = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]];
    socket.send(&[&head.concat(), body].concat(), 0)?;
    loop {
        let (answer, _) = socket.recv_from_full()?;
        let mut rest = answer.as_slice();
        while let Some(&[a, b, c, d, e, f]) = rest.first_chunk() {
            let length = (u32::from_ne_bytes([a, b, c, d]) as usize).next_multiple_of(4);
            let payload = rest.split_off(..length).and_then(|message| message.get(HEADER..));
            let payload = payload.ok_or(io::ErrorKind::InvalidData)?;
            if matches!(u16::from_ne_bytes([e, f]), ERROR | DONE) {
                return match payload.first_chunk().copied().map_or(0, i32::from_ne_bytes) {
                    0 => Ok(()),
                    errno => Err(io::Error::from_raw_os_error(-errno)),
                };
            }
            read(payload);
        }
    }
}

pub(super) fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NLA_F_NESTED, &parts.concat())
}

pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut bytes = [&(length as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(length.next_multiple_of(4), 0);
    bytes
}

/// Returns an attribute with its header and its padding.
pub(super) fn whole(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let found =
        NlasIterator::new(attributes).map_while(Result::ok).find(|one| one.kind() == kind)?;
    let length = usize::from(found.length()).next_multiple_of(4);
    found.into_inner().get(..length)
}

pub(super) fn value(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let whole = whole(attributes, kind)?;
    whole.get(4..usize::from(u16::from_ne_bytes(*whole.first_chunk()?)))
}
