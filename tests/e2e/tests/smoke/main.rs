//! Portolan's main job, end to end on both planes.
//!
//! `make test` runs these tests on any contributor's machine. So they use only the programs that the demo needs, and
//! leave short deadlines to the other test programs.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

mod kernel;
mod published_ports;
mod service;
