//! The test of this node's published TCP ports, without I/O: what to try, what the answers mean, and which failures last.
//!
//! Another node plays the client, so that the test passes the network, the interface, the firewall and the gate. The fast path
//! carries it on to each task. Where the relay answers, this node tries the tasks on the relay's way.

mod judge;
mod lasting;
mod targets;

use std::sync::{Arc, Mutex};

use tokio::sync::watch;

pub(crate) use judge::{Answers, Step, Tested, Weight, Worked, judge};
pub(crate) use lasting::{BrokenPorts, Rounds};
pub(crate) use targets::{Obstacle, Target, TaskEnd, may_dial, targets};

/// The state of the tests that other parts of the agent use.
#[derive(Debug, Clone, Default)]
pub(crate) struct PortTests {
    pub broken: watch::Sender<BrokenPorts>,
    pub worked: Arc<Mutex<Worked>>,
}

#[cfg(test)]
mod tests;
