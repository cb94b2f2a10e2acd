//! The content of a UDP datagram.

use bytes::{Buf, BufMut, Bytes};

use super::{
    DecodeError, Result, finish, get_u8, get_u16, get_u64,
    members::{MembershipMessage, get_identity, put_identity},
    records::{Change, Delta, get_group, put_group},
};
use crate::identity::Identity;
use portolan_model::NodeId;

/// The maximum size of a datagram before encryption. With all headers it fits into an MTU of 1400.
pub(crate) const MAX_BODY: usize = 1290;

/// The size of the message type and the [`Header`].
pub(crate) const HEAD: usize = 1 + 8 + 8 + 8 + 2;

/// The sender's state, which is part of every datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) boot: u64,
    pub(crate) table: u64,
    pub(crate) members: u64,
    /// The milliseconds since either hash changed, at most `u16::MAX`.
    pub(crate) quiet: u16,
}

/// The body of a datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Body {
    /// A message of the membership protocol.
    Membership(MembershipMessage),
    /// Changed records.
    Deltas(Vec<Delta>),
    /// The latest identity that the sender knows for the receiver's node. Sent to a node that uses
    /// an older one.
    Notice(Identity),
}

const MEMBERSHIP: u8 = 1;
const DELTAS: u8 = 2;
const NOTICE: u8 = 3;

fn put_head(kind: u8, header: Header) -> Vec<u8> {
    let mut buf = Vec::with_capacity(MAX_BODY);
    buf.put_u8(kind);
    buf.put_u64(header.boot);
    buf.put_u64(header.table);
    buf.put_u64(header.members);
    buf.put_u16(header.quiet);
    buf
}

pub(crate) fn membership(header: Header, message: &[u8]) -> Bytes {
    let mut buf = put_head(MEMBERSHIP, header);
    buf.put_slice(message);
    buf.into()
}

pub(crate) fn deltas<'a>(
    header: Header,
    groups: impl IntoIterator<Item = (NodeId, u64, &'a [Change])>,
) -> Bytes {
    let mut buf = put_head(DELTAS, header);
    for (owner, boot, changes) in groups {
        put_group(&mut buf, owner, boot, changes);
    }
    buf.into()
}

pub(crate) fn notice(header: Header, known: &Identity) -> Bytes {
    let mut buf = put_head(NOTICE, header);
    put_identity(&mut buf, known);
    buf.into()
}

/// Returns the identity of a datagram's sender. Only messages of the membership protocol have it.
pub(crate) fn source(buf: Bytes) -> Option<Identity> {
    match decode(buf).ok()?.1 {
        Body::Membership(message) => Some(message.header.src),
        Body::Deltas(_) | Body::Notice(_) => None,
    }
}

pub(crate) fn decode(mut buf: Bytes) -> Result<(Header, Body)> {
    let kind = get_u8(&mut buf)?;
    let header = Header {
        boot: get_u64(&mut buf)?,
        table: get_u64(&mut buf)?,
        members: get_u64(&mut buf)?,
        quiet: get_u16(&mut buf)?,
    };
    let body = match kind {
        MEMBERSHIP => Body::Membership(MembershipMessage::decode(buf)?),
        DELTAS => {
            let mut deltas = Vec::new();
            while buf.has_remaining() {
                get_group(&mut buf, &mut deltas)?;
            }
            Body::Deltas(deltas)
        }
        NOTICE => {
            let known = get_identity(&mut buf)?;
            finish(&buf, Body::Notice(known))?
        }
        value => {
            return Err(DecodeError::Unknown { what: "datagram", value });
        }
    };
    Ok((header, body))
}
