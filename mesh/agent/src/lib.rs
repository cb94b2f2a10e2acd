//! The parts of the `portolan` binary. They are a library so that tests and fuzz targets can use
//! them. Nothing else depends on it.

pub mod agent;
pub mod api;
pub mod cli;
pub mod client;
pub mod config;
pub mod demo;
mod log;
pub mod reload;
mod terminal;
pub mod whoami;
