//! The errors of identities.

use std::{io, path::PathBuf};

use portolan_identity::{RosterError, TokenError};
use portolan_model::{Remedy, with_causes};

/// A reason why a node cannot join, or why a command about identities fails. No message contains a secret.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum IdentityError {
    #[error(transparent)]
    Roster(#[from] RosterError),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("cannot {operation} {path}")]
    Disk { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "{0} is damaged; restore it, or move it aside and join as a reinstalled machine (docs/security.md)"
    )]
    Damaged(PathBuf),
    #[error(
        "{path} was written by a later version of portolan (format {found}); install that version"
    )]
    Newer { path: PathBuf, found: u32 },
    #[error("failed to get random bytes from the kernel")]
    Random(#[source] getrandom::Error),
    #[error(
        "the identity in the state directory belongs to node '{0}'; {remedy}", remedy = Remedy::RestoreName
    )]
    OtherName(String),
    #[error(
        "the join token is for a different cluster than this node's; remove the token, or leave the current cluster with `portolan leave --clean`"
    )]
    OtherCluster,
    #[error("this node has not been admitted; {remedy}", remedy = Remedy::GiveToken)]
    NoAdmission,
    /// A signer has refused this node. Contains the signer's words.
    #[error("{0}")]
    Refused(String),
    /// No signer has decided. Contains the reason.
    #[error("{0}")]
    Later(String),
    #[error("this cluster uses a shared key; `portolan identity on` gives each node its own")]
    SharedKey,
    #[error("the cluster is still moving to identities; `portolan identity` shows who is missing")]
    Moving,
    #[error(
        "gossip has no key, so anyone could pose as a member; give all nodes a --key-file first"
    )]
    Insecure,
    #[error("this node is a Swarm worker; run the command on a manager")]
    Worker,
    #[error(
        "the Swarm decides the role of node {0}; use `docker node promote` or `docker node demote`"
    )]
    RoleOfSwarm(String),
    #[error(
        "node {0} is unreachable, and any nodes it admitted without the cluster's knowledge would lose their admissions; try again when its agent is running, or add --force"
    )]
    Unheard(String),
    #[error("the same command is already running; wait for it to finish")]
    Running,
    /// Some nodes keep the cluster from moving to identities. Contains a line for each.
    #[error("{}", .0.join("\n"))]
    Obstacles(Vec<String>),
}

impl IdentityError {
    /// Returns the message with its causes.
    pub fn describe(&self) -> String {
        with_causes(self)
    }
}
