//! The work in a node's kernel before its first agent starts, and after its last one has ended.

use std::net::IpAddr;

use portolan_api::{ClosedPorts, Code, Problem};
use portolan_config::Config;
use portolan_model::{PlaneChoice, Protocol, with_causes};
use portolan_netfilter::Watch;
use portolan_overlay::LinkTable;

pub use crate::balancer::has_ipvs;
use crate::{fast_path::pins, firewall::Watcher, gate};

/// The port of Swarm's own gossip, which the nodes of a working Swarm let through.
const SWARM_GOSSIP: u16 = 7946;

/// Evaluates the node's firewall for gossip and overlay packets from other nodes.
pub fn closed_ports(config: &Config, peers: &[IpAddr]) -> ClosedPorts {
    let watcher = LinkTable::open().map(|links| Watcher::start(Watch::default(), links));
    let firewall = watcher.ok().and_then(|mut watcher| watcher.changed(None)).unwrap_or_default();
    let mut closed = ClosedPorts::default();
    let ports = [
        (Protocol::Tcp, config.gossip_port),
        (Protocol::Udp, config.gossip_port),
        (Protocol::Udp, config.data_path_port),
        (Protocol::Udp, config.wireguard_port),
    ];
    for (protocol, port) in ports {
        // The agents work without WireGuard's port, so it only joins a list that the operator gets anyway.
        if port == config.wireguard_port && closed == ClosedPorts::default() {
            continue;
        }
        let (verdict, of_swarm) =
            (firewall.verdict(protocol, port), firewall.verdict(protocol, SWARM_GOSSIP));
        let stubborn = verdict.closing.iter().find(|rule| !firewall.opener_overrides(rule));
        for &peer in peers.iter().filter(|peer| !verdict.let_in.contains(**peer)) {
            let command = match stubborn {
                Some(rule) => {
                    format!("# let {peer} reach {port}/{protocol} before the rule: {rule}")
                }
                None => firewall.opener_to(peer, protocol, port),
            };
            if of_swarm.let_in.contains(peer) || verdict.closed_beside_docker.contains(peer) {
                closed.commands.push(command);
            } else {
                closed.doubtful.push(command);
            }
        }
    }
    closed
}

/// Returns what a node in a user namespace cannot do, unless its operator has settled for the relay.
pub fn user_namespace_warning(config: &Config) -> Option<Problem> {
    let observed = "the node runs in a user namespace, such as an unprivileged Proxmox or Incus container, where \
        the kernel allows neither eBPF nor IPVS: there is no fast path, tasks do not see their clients' addresses, \
        and Swarm's virtual addresses need Docker's nftables back end";
    let is_limited = portolan_overlay::in_user_namespace() && config.plane != PlaneChoice::Relay;
    is_limited.then(|| Problem::of_node(Code::UserNamespace, observed))
}

/// Loads the fast path's programs and removes them again.
///
/// # Errors
/// Returns why an agent would have no fast path.
pub fn probe_fast_path(config: &Config) -> Result<(), String> {
    pins::probe(&config.bpf_dir)
}

/// Leaves new flows to Swarm's mesh. The fast path keeps its open flows. Call this only if no agent runs.
///
/// # Errors
/// Fails if the fast path takes new flows until its lease runs out.
pub fn release_ports(config: &Config) -> Result<(), String> {
    gate::end_lease()?;
    match portolan_ebpf::pins::end_lease(&config.bpf_dir) {
        Ok(true) => Ok(()),
        Ok(false) => Err("the fast path belongs to a different version".to_owned()),
        Err(error) => Err(with_causes(&error)),
    }
}
