//! Commands, diagnosis, monitoring and stored state, as an operator uses them.

mod commands;
mod diagnosis;
mod events;
mod examples;
mod http;
mod monitoring;
mod outcomes;
mod port_tests;
mod problems;
mod stored_state;
mod top;
