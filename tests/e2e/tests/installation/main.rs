//! Portolan on a machine: the systemd unit, the packages, and upgrades from released versions.

#![expect(
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "what is not there fails the test, and the long ones report their progress"
)]

mod booted;
mod installer;
mod instructions;
mod machines;
mod packages;
mod stored_state;
mod systemd;
mod upgrade;
mod wire;
