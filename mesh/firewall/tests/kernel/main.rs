//! Compares verdicts with the kernel. The tests need root, `nft` and both back ends of iptables.

mod cases;
mod generate;
mod host;
mod random;
