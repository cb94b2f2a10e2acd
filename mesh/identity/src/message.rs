//! The messages between agents about identities. They travel as JSON.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    key::{Digest, PublicKey, Secret},
    statement::Statement,
};

/// The progress of a node from a shared key to identities. It never goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The node sends with the shared key, and accepts both kinds of keys.
    Accepting,
    /// The node sends with its own key, and accepts both kinds.
    Sending,
    /// The node refuses the shared key.
    Required,
}

impl Stage {
    /// Returns the stage that a node may enter, given the stages of all members. `None` stands for a member whose stage
    /// is not known. No node gets more than one stage ahead of another, so every pair can always talk.
    #[must_use]
    pub fn next(self, members: &[Option<Self>]) -> Self {
        let furthest = members.iter().flatten().copied().fold(self, Self::max);
        let allowed = match members.iter().min().copied().flatten() {
            None => Self::Accepting,
            Some(Self::Accepting) => Self::Sending,
            Some(Self::Sending | Self::Required) => Self::Required,
        };
        furthest.max(allowed)
    }
}

/// The last command about the powers of workers. Of two, the greater one counts.
///
/// It is no statement of the roster. A node takes it only from a signer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Restriction {
    /// The time of the command in Unix milliseconds, and more than that of any earlier one.
    pub number: u64,
    /// True if workers are restricted.
    pub is_on: bool,
}

impl Restriction {
    /// Returns true if there has been no command.
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }
}

/// A node's note to all members, which gossip spreads with its records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Note {
    /// The node wants to move the cluster to identities, and asks for everybody's key.
    Call {
        /// A random number that tells this call from others.
        attempt: u64,
    },
    /// The answer to a call.
    Offer {
        /// The number of the call.
        attempt: u64,
        /// The node's key, or `None` if it cannot save one.
        key: Option<PublicKey>,
    },
    /// The node has a roster.
    Roster(Standing),
}

/// The state of a node's roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The id of the cluster.
    pub cluster: Digest,
    /// The digest of the roster that the node obeys.
    pub digest: Digest,
    /// True if that roster is on the node's disk.
    pub is_saved: bool,
    /// The stage on the node's disk.
    pub stage: Option<Stage>,
    /// The restriction on the node's disk.
    #[serde(default, skip_serializing_if = "Restriction::is_unset")]
    pub restriction: Restriction,
}

/// A request to another agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Offers statements to a member, and asks for those that the sender lacks.
    Exchange(Exchange),
    /// Redeems a token for the key with which the sender has connected.
    Join {
        /// The sender's name.
        name: String,
        /// The token's secret.
        secret: Secret,
    },
    /// Asks a manager to admit the sender because the Swarm lists it.
    JoinSwarm {
        /// The sender's name.
        name: String,
        /// Docker's id of the sender.
        node: String,
    },
    /// Asks for the whole log, which only a key whose root the receiver awaits gets.
    Log,
}

/// One side's part of an exchange of statements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// The ids of the statements that this side has.
    pub ids: BTreeSet<Digest>,
    /// Statements that the other side lacks.
    pub statements: Vec<Statement>,
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The other side's part of an exchange.
    Exchange(Exchange),
    /// The sender is a member, or is about to become a signer. Contains the whole log.
    Admitted(Vec<Statement>),
    /// The same in a cluster that restricts its workers.
    AdmittedWithRestriction(Vec<Statement>, Restriction),
    /// The sender's key was removed. Another key may be admitted.
    Removed,
    /// The signer refuses, for this reason.
    Refused(String),
    /// The signer cannot decide now, for this reason.
    Later(String),
}

#[cfg(test)]
mod tests {
    use super::Stage::{Accepting, Required, Sending};

    #[test]
    fn no_node_leaves_another_two_stages_behind() {
        assert_eq!(Accepting.next(&[Some(Accepting), None]), Accepting);
        assert_eq!(Accepting.next(&[Some(Accepting), Some(Accepting)]), Sending);
        assert_eq!(Sending.next(&[Some(Sending), Some(Accepting)]), Sending);
        assert_eq!(Sending.next(&[Some(Sending), Some(Sending)]), Required);
        // Another node has seen all members, some of which are away now.
        assert_eq!(Accepting.next(&[Some(Accepting), Some(Sending), None]), Sending);
        assert_eq!(Required.next(&[None]), Required);
    }
}
