//! The inputs of the node: gossip, the members to join, Docker, the machine, and the hosts that it talks to.

pub(super) mod docker;
pub(super) mod gossip;
pub(super) mod join;
pub(super) mod machine;
pub(super) mod task_ends;
pub(super) mod used_ranges;
