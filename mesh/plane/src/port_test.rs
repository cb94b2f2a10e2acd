//! The test of a published port: a SYN whose handshake is never completed, so that no application sees a connection.
//!
//! A test has [`MARK`] as its acknowledgement number, which TCP ignores in a SYN, and a task's address as its sequence
//! number. The fast path sends it to that task, and neither counts it nor gives it a turn.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
};

/// The acknowledgement number of a test.
pub const MARK: u32 = u32::from_be_bytes(*b"ptpt");

/// The last place at which the fast path has seen a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passage {
    /// The test came by a network card, and the fast path left it to the kernel.
    Arrived,
    /// The fast path sent the test to the task.
    Forwarded,
    /// The fast path sent the task's answer back.
    Answered,
}

/// The passages by the dialled address and the task's address.
pub type Passages = BTreeMap<(SocketAddr, Ipv4Addr), Passage>;
