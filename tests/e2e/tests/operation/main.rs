//! Commands, diagnosis, monitoring and Podman, as an operator uses them.

mod commands;
mod diagnosis;
mod http;
mod monitoring;
mod outcomes;
mod podman;
mod port_tests;
mod problems;
