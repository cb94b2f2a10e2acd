//! The last failure of a stream to each address. It tells a stopped agent from a slow, a foreign or an unreachable one.

use std::{collections::BTreeMap, io::ErrorKind, net::SocketAddr, time::SystemTime};

use crate::StreamError;

/// The addresses at which this node's last stream has failed.
pub type Failures = BTreeMap<SocketAddr, Failure>;

/// A stream that this node has opened in vain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failure {
    /// The cause.
    pub kind: FailureKind,
    /// The time, by this node's clock.
    pub at: SystemTime,
}

/// The causes of failed streams. The other side has proven none of them, so a single one may be a lie.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The connection timed out, or a router reported that it cannot be made.
    Unreachable,
    /// The machine refused the connection.
    NoListener,
    /// The machine accepted the connection, but its agent did not answer in time, or was busy.
    Slow,
    /// The agent closed the connection without an answer, or gave one that this version cannot use.
    Closed,
    /// The agent does not have this node's shared key.
    OtherKey,
    /// The agent belongs to another cluster.
    OtherCluster,
    /// The agent does not accept this node as a member.
    Refused,
    /// This node does not accept the agent as a member.
    NotAdmitted,
}

impl FailureKind {
    /// Returns the cause of an error.
    pub fn of(error: &StreamError) -> Self {
        match error {
            StreamError::Timeout => Self::Unreachable,
            StreamError::Io(error) => match error.kind() {
                ErrorKind::ConnectionRefused => Self::NoListener,
                ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => {
                    Self::Closed
                }
                _ => Self::Unreachable,
            },
            StreamError::Stalled | StreamError::Busy => Self::Slow,
            StreamError::Closed | StreamError::Version(_) | StreamError::TooLong => Self::Closed,
            StreamError::OurKey(_) | StreamError::UnknownKey(_) => Self::OtherKey,
            StreamError::Decrypt => Self::OtherCluster,
            StreamError::Refused | StreamError::NeedsIdentity => Self::Refused,
            StreamError::NotAdmitted
            | StreamError::SharedKey
            | StreamError::NoIdentity
            | StreamError::NotIssuer => Self::NotAdmitted,
        }
    }

    /// Returns true if an agent has answered that this node does not belong to its cluster.
    pub const fn is_refusal(self) -> bool {
        matches!(self, Self::OtherKey | Self::OtherCluster | Self::Refused)
    }
}
