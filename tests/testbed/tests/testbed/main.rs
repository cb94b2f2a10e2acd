//! Tests of the testbed on the real kernel. They need root.

mod lab;
mod sweep;
mod traffic;
