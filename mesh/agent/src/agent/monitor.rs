//! The parts that observe: the reach of the overlay, the silence of other nodes, the history of flows, and the clients of DNS.

pub(super) mod dns_clients;
pub(super) mod history;
pub(super) mod probes;
pub(super) mod reach;
pub(super) mod silence;
