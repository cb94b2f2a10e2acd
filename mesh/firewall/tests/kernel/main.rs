//! Compares verdicts with the kernel. The tests need root, `nft` and both back ends of iptables.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    clippy::format_push_string,
    reason = "a test that cannot set up has failed, and the seed has to be in its output"
)]

mod cases;
mod generate;
mod host;
mod random;
