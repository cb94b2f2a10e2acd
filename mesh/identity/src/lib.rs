//! The identities of nodes: who belongs to a cluster, and who says so.
//!
//! Each node has a [`NodeKey`] that never leaves it. Signers make [`Statement`]s, which admit and remove keys. A
//! [`Roster`] holds the statements that one node has accepted, and derives the members from them. A [`Token`] lets one
//! new node ask a signer for its admission. [`message`] has what agents tell each other about all this, and [`repair`] mends a
//! Swarm whose nodes have lost their keys or disagree.
//!
//! This crate does no I/O, and gets time and randomness as arguments. It has no handshake: gossip runs that.

mod key;
pub mod message;
pub mod repair;
mod roster;
mod statement;
mod token;
mod wire;

pub use key::{Digest, NodeKey, PublicKey, Secret};
pub use roster::{MAX_ADMISSIONS, MAX_CHAIN, Member, Merged, Roster, RosterError};
pub use statement::{Admission, Content, Role, Statement, SwarmNode};
pub use token::{Invitation, Invitations, Token, TokenError};
pub use wire::Malformed;
