//! Whether Docker can balance the connections of a Swarm on this node, and with what.

use std::path::Path;

use portolan_docker::observed::FirewallBackend;
use portolan_overlay::Balancer;

/// Returns the balancer that an engine uses, or `None` if the kernel lacks it. Docker's own mesh and virtual addresses need one.
pub fn engine_balancer(firewall: &FirewallBackend) -> Option<Balancer> {
    match firewall {
        FirewallBackend::Nftables => Some(Balancer::Nftables),
        FirewallBackend::Iptables | FirewallBackend::Other(_) => {
            has_ipvs().then_some(Balancer::Ipvs)
        }
    }
}

/// Returns true if the kernel has IPVS. Docker loads it if it needs it, and can. A user namespace shows the file too,
/// but nobody there can add services.
pub fn has_ipvs() -> bool {
    Path::new("/proc/thread-self/net/ip_vs").exists() && !portolan_overlay::in_user_namespace()
}
