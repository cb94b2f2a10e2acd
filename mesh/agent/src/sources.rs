//! The inputs of the node: gossip, the members to join, Docker, the machine, and the hosts that it talks to.

#[path = "sources/docker.rs"]
pub(super) mod docker;
#[path = "sources/gossip.rs"]
pub(super) mod gossip;
#[path = "sources/join.rs"]
pub(super) mod join;
#[path = "sources/machine.rs"]
pub(super) mod machine;
#[path = "sources/task_ends.rs"]
pub(super) mod task_ends;
#[path = "sources/used_ranges.rs"]
pub(super) mod used_ranges;
