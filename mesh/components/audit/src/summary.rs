//! The record in which a manager says which tasks of one worker it has found right.

use bytes::{BufMut as _, Bytes};
use portolan_model::NodeId;

/// The start of the records' keys. The catalog ignores them.
pub const KEY_PREFIX: &[u8] = b"~tasks ";

/// A manager's finding about one worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Summary {
    /// The [`portolan_model::Roles::restriction`] under which it counts.
    pub restriction: u64,
    /// The hash of the confirmed tasks, with their services and weights.
    pub hash: [u8; 32],
    pub is_distrusted: bool,
}

impl Summary {
    pub(crate) fn key(worker: NodeId) -> Bytes {
        [KEY_PREFIX, worker.to_string().as_bytes()].concat().into()
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = self.restriction.to_be_bytes().to_vec();
        bytes.put_slice(&self.hash);
        bytes.put_u8(self.is_distrusted.into());
        bytes.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (restriction, rest) = bytes.split_first_chunk()?;
        let (hash, rest) = rest.split_first_chunk()?;
        Some(Self {
            restriction: u64::from_be_bytes(*restriction),
            hash: *hash,
            is_distrusted: *rest.first()? != 0,
        })
    }
}
