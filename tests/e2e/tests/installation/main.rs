//! Portolan on a machine: the systemd unit, the installer and the packages.

mod installer;
mod instructions;
mod packages;
mod systemd;
