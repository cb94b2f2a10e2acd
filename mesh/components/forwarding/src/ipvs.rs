//! IPVS, with which Docker balances the connections of a Swarm.

use std::path::Path;

/// Returns true if the kernel has IPVS. Docker loads it if it can. With IPVS, Docker's own mesh and
/// virtual addresses work.
pub fn has_ipvs() -> bool {
    Path::new("/proc/thread-self/net/ip_vs").exists()
}
