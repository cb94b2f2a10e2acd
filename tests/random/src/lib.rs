//! A random test that holds real agents to the manual. `README.md` explains how to run it and how to extend it.
//!
//! `draw` turns a seed into a trace of steps. `world` carries them out on three agents, and `probe` sends clients before,
//! during and after each. `check` compares the results with `model`, which is the manual as a program. `known` excuses the
//! faults that are not mended yet, and `shrink` shortens a trace that fails.

#![expect(
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "what is not there fails the test, which prints its report"
)]

mod check;
mod coverage;
mod draw;
mod known;
mod model;
mod novelty;
mod places;
mod probe;
mod run;
mod search;
mod shrink;
#[cfg(test)]
mod tests;
mod trace;
mod violation;
mod world;

pub use search::from_environment;
