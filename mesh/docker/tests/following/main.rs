//! Tests the watcher with a fake engine, which replays the answers of a real one and follows the
//! test's instructions.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "what a test calls fails the test, as the test itself would"
)]

mod away;
mod changes;
mod fake;
mod labels;
mod nodes;
mod slow;
