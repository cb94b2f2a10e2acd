//! Portolan on a machine: the systemd unit, the packages, and upgrades from released versions.

mod booted;
mod installer;
mod instructions;
mod machines;
mod packages;
mod stored_state;
mod systemd;
mod upgrade;
mod wire;
