//! The reasons why a stream ends.

use std::io;

use portolan_model::Remedy;

use crate::keyring::KeyId;

/// The reason why a stream ended.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// This node does not have the peer's key.
    #[error("its key {0} is not in this node's ring")]
    UnknownKey(KeyId),
    /// The peer does not have this node's key.
    #[error("this node's key {0} is not in its ring")]
    OurKey(KeyId),
    /// The peer is no member by this node's roster.
    #[error("it has no admission to this cluster, or was removed")]
    NotAdmitted,
    /// This node is no member by the peer's roster.
    #[error("it does not accept this node's admission; {remedy}", remedy = Remedy::CompareIdentities)]
    Refused,
    /// The peer refuses the shared key.
    #[error(
        "its cluster has replaced the shared key with identities, so this node needs an admission"
    )]
    NeedsIdentity,
    /// The peer offers the shared key, which no longer counts. Each new node of a Swarm begins so.
    #[error("it has only the shared key and needs an admission")]
    SharedKey,
    /// The peer has only a shared key.
    #[error("its agent has no identity")]
    NoIdentity,
    /// The peer is not the node that a token names.
    #[error("it is not the node that issued the token")]
    NotIssuer,
    /// One address starts too many handshakes.
    #[error("there are too many handshakes from one address")]
    Busy,
    /// A message cannot be decrypted.
    #[error("its messages are damaged, forged, or from another cluster")]
    Decrypt,
    /// The peer has another version of the protocol.
    #[error("it uses protocol version {0}")]
    Version(u8),
    /// A message is longer than allowed.
    #[error("its message is too long")]
    TooLong,
    /// No connection came about in time.
    #[error("it does not answer")]
    Timeout,
    /// The connection came about, but the peer did not finish in time.
    #[error("it took too long")]
    Stalled,
    /// The peer closed the stream early.
    #[error("it closed the connection without answering")]
    Closed,
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<snow::Error> for StreamError {
    fn from(error: snow::Error) -> Self {
        match error {
            snow::Error::Rng => {
                Self::Io(io::Error::other("cannot get random bytes from the kernel"))
            }
            _ => Self::Decrypt,
        }
    }
}
