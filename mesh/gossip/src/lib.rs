//! Membership and record replication by gossip.
//!
//! A node publishes its records with [`Gossip::set_records`] and reads all nodes' records from
//! [`Gossip::view`]. Only the owner of a record writes it, so there are no conflicts. Records are
//! opaque bytes here, so a node also passes on records that only later versions understand.
//!
//! The protocol is a pure core, a step function `(now, input) -> outputs`. A [`Driver`] runs it on
//! UDP and TCP. The core has no socket and no clock, and does not depend on the order of a hash
//! map. The simulator runs hundreds of cores on a virtual clock.
//!
//! Membership and failure detection use SWIM (crate `foca`). Changed records spread in datagrams.
//! Push/pull anti-entropy, here called a "pull", repairs losses: two nodes compare hashes and
//! exchange the differences over TCP.
//!
//! Nodes are members by a shared key ([`Keyring`]), or by their own keys and admissions ([`Trust`]).
//!
//! This crate does *not* interpret records, elect leaders or reach consensus. It does not protect
//! against a member.

mod boot;
mod codec;
mod config;
mod core;
mod driver;
mod encryption;
mod failure;
mod handle;
mod identity;
mod keyring;
mod membership;
mod question;
mod queue;
#[cfg(feature = "sim")]
pub mod sim;
mod stats;
mod table;
mod trust;
mod view;

pub use codec::records::{MAX_KEY, MAX_VALUE};
pub use config::{Config, Limits, Timing};
pub use driver::{Driver, DriverError, StartError, StreamError, Tunnel};
pub use failure::{Failure, FailureKind, Failures};
pub use handle::{Gossip, RecordError, Rejection, call_issuer};
pub use keyring::{Key, KeyEntry, KeyError, KeyId, Keyring, MAX_KEYS};
pub use question::{Answer, Question};
pub use stats::{Drops, Pings, Pulls, Stats};
pub use trust::{Call, Caller, Credentials, Trust};
pub use view::{Admitted, Blocked, Member, MemberState, Owner, View};

/// Decodes an unencrypted message, for a fuzz target. No input may cause a panic.
#[cfg(feature = "fuzzing")]
pub fn fuzz_datagram(bytes: &[u8]) {
    let _ = codec::datagram::decode(bytes::Bytes::copy_from_slice(bytes));
    let _ = codec::stream::Message::decode(bytes::Bytes::copy_from_slice(bytes));
}
