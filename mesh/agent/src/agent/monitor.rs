//! The parts that observe: the reach of the overlay, the silence of other nodes, the ports of tasks and of the node, and the
//! fate and the history of flows, and the calls of containers.

pub(super) mod half_open;
pub(super) mod history;
pub(super) mod listening;
pub(super) mod map;
pub(super) mod outcomes;
pub(super) mod ports;
pub(super) mod probes;
pub(super) mod reach;
pub(super) mod silence;
