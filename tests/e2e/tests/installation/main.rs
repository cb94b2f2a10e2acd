//! Portolan on a machine: the systemd unit, the packages, and upgrades from released versions.

mod instructions;
mod stored_state;
mod systemd;
mod upgrade;
