//! The parts that observe: the reach of the overlay, the silence of other nodes, the ports of tasks and of the node, the fate
//! and the history of flows, and the clients of DNS.

pub(super) mod dns_clients;
pub(super) mod half_open;
pub(super) mod history;
pub(super) mod listening;
pub(super) mod outcomes;
pub(super) mod ports;
pub(super) mod probes;
pub(super) mod reach;
pub(super) mod silence;
