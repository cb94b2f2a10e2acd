//! Tasks, agents and nodes that fail, restart or lack a resource.

mod boot;
mod crashes;
mod degraded_nodes;
mod failing_nft;
mod reloads;
mod restarts;
mod restrictions;
mod silent_nodes;
