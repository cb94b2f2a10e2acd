//! The parts that observe: the reach of the overlay, the silence of other nodes, the ports of tasks and of the node, and the
//! fate and the history of flows, and the calls of containers.

#[path = "half_open.rs"]
pub(super) mod half_open;
#[path = "history.rs"]
pub(super) mod history;
#[path = "listening.rs"]
pub(super) mod listening;
#[path = "../../service_map/src/lib.rs"]
pub(super) mod map;
#[path = "outcomes.rs"]
pub(super) mod outcomes;
#[path = "ports.rs"]
pub(super) mod ports;
#[path = "liveness.rs"]
pub(super) mod probes;
#[path = "reach.rs"]
pub(super) mod reach;
#[path = "silence.rs"]
pub(super) mod silence;
