//! The parts that observe: the reach of the overlay, the history of flows, and the clients of DNS.

pub(super) mod askers;
pub(super) mod history;
pub(super) mod reach;
