//! The inputs of the node: gossip, the members to join, Docker, and the hosts that it talks to.

pub(super) mod docker;
pub(super) mod gossip;
pub(super) mod join;
pub(super) mod peers;
