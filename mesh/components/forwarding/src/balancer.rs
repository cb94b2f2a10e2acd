//! Whether Docker can balance the connections of a Swarm on this node, and with what.

use std::path::Path;

use portolan_docker::observed::FirewallBackend;
use portolan_model::{Snapshot, TaskState};
use portolan_overlay::{Balancer, docker_peers, lacks_nft_balancers};

/// Returns the balancer that an engine uses, or `None` if the kernel lacks it. Docker's own mesh and virtual addresses
/// need one.
pub fn engine_balancer(firewall: &FirewallBackend) -> Option<Balancer> {
    match firewall {
        FirewallBackend::Nftables => Some(Balancer::Nftables),
        FirewallBackend::Iptables | FirewallBackend::Other(_) => {
            has_ipvs().then_some(Balancer::Ipvs)
        }
    }
}

/// Returns true if Docker's nftables balancer did not load, although a network of this node has a task for it. `dir`
/// has Docker's namespaces. A balancer that `had_failed` counts as failed until it loads, even without a task. Blocks.
pub(crate) fn has_nft_balancer_failed(dir: &Path, snapshot: &Snapshot, had_failed: bool) -> bool {
    lacks_nft_balancers(dir) && (had_failed || has_balanced_task(dir, snapshot))
}

fn has_balanced_task(dir: &Path, snapshot: &Snapshot) -> bool {
    let networks = docker_peers(dir);
    snapshot.services.values().any(|view| {
        let mut vips = view.service.docker_vips.iter();
        vips.any(|vip| networks.keys().any(|start| vip.network.starts_with(start)))
            && snapshot.tasks_of(&view.service.id).any(|view| view.task.state == TaskState::Healthy)
    })
}

/// Returns true if the kernel has IPVS. Docker loads it if it needs it, and can. A user namespace shows the file too,
/// but nobody there can add services.
pub fn has_ipvs() -> bool {
    Path::new("/proc/thread-self/net/ip_vs").exists() && !portolan_overlay::in_user_namespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_balancer_stays_failed_between_two_tasks() {
        let dir = tempfile::tempdir().unwrap();
        for had_failed in [false, true] {
            let snapshot = portolan_fixtures::context().snapshot;
            assert_eq!(has_nft_balancer_failed(dir.path(), &snapshot, had_failed), had_failed);
        }
    }
}
