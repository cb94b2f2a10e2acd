//! Finds the addresses at which clients reach the published ports of a container.
//!
//! Docker's bridge networks have a gateway mode for each IP version. With `nat`, a port of the node leads to the container.
//! With `routed`, clients dial the container's own address. With `nat-unprotected` both ways are open, and `isolated`
//! publishes nothing. Even with `nat`, the direct way is open before Docker 28, on the network's trusted interfaces, and
//! with the daemon's `allow-direct-routing`, which its API does not show.

use std::{collections::BTreeSet, net::IpAddr};

use portolan_model::{DirectPort, PortBindings, Ports, Restrictions};

use crate::observed::{Binding, Container, DockerNetwork};

const OPTION_PREFIX: &str = "com.docker.network.bridge.";
/// The most characters of a port that is only shown.
const MAX_SHOWN: usize = 32;

/// Returns the bindings of a container. None that the engine lists is dropped.
pub(super) fn of(container: &Container, networks: &[DockerNetwork]) -> PortBindings {
    let addresses = bridge_addresses(container, networks);
    let mut all =
        PortBindings { assigned: container.assigned_ports.clone(), ..PortBindings::default() };
    for binding in &container.bindings {
        match *binding {
            Binding::OnNode { binding, target } => {
                all.on_node.push(binding);
                // Podman lets the containers of different networks call each other at their own addresses.
                let direct = addresses.iter().filter(|_| !container.of_podman);
                all.direct.extend(direct.map(|&(address, is_open)| DirectPort {
                    protocol: binding.protocol,
                    port: target,
                    address,
                    is_open,
                }));
            }
            Binding::Routed { protocol, target, is_ipv6 } => {
                let known = all.direct.len();
                let routed = addresses
                    .iter()
                    .filter(|(address, is_open)| *is_open && address.is_ipv6() == is_ipv6);
                all.direct.extend(routed.map(|&(address, _)| DirectPort {
                    protocol,
                    port: target,
                    address,
                    is_open: true,
                }));
                // The engine does not list the address of a Swarm's task on `docker_gwbridge`.
                if all.direct.len() == known {
                    all.unknown.push(format!("{target}/{protocol}"));
                }
            }
            Binding::Unknown(ref port) => {
                all.unknown.push(port.escape_default().take(MAX_SHOWN).collect());
            }
        }
    }
    all.direct.sort();
    all.direct.dedup();
    all.unknown.dedup();
    all
}

/// Returns the container's ports that the engine publishes with an allow list, or only at loopback addresses.
pub(super) fn private_ports(container: &Container, restrictions: &Restrictions) -> Vec<Ports> {
    let mut private = BTreeSet::new();
    let mut public = BTreeSet::new();
    for binding in &container.bindings {
        let (protocol, target, address) = match *binding {
            Binding::OnNode { binding, target } => (binding.protocol, target, binding.address),
            Binding::Routed { protocol, target, .. } => (protocol, target, None),
            Binding::Unknown(_) => continue,
        };
        let port = Ports { first: target, last: target, protocol: Some(protocol) };
        if restrictions.allow.is_empty() && !address.is_some_and(|ip| ip.is_loopback()) {
            public.insert(port);
        } else {
            private.insert(port);
        }
    }

    let mut ports: Vec<Ports> = private.difference(&public).copied().collect();
    ports.sort_by_key(|port| (port.protocol, port.first));
    // The engine lists a range port by port.
    ports.dedup_by(|next, range| {
        let is_adjacent =
            next.protocol == range.protocol && range.last.checked_add(1) == Some(next.first);
        if is_adjacent {
            range.last = next.last;
        }
        is_adjacent
    });
    ports
}

/// Returns the container's addresses on bridges, each with true if the network's options let outside clients reach it.
fn bridge_addresses(container: &Container, networks: &[DockerNetwork]) -> Vec<(IpAddr, bool)> {
    let mut all = Vec::new();
    for endpoint in &container.networks {
        let network = networks.iter().find(|network| network.id == endpoint.id);
        if let Some(network) = network.filter(|network| network.driver == "bridge") {
            let addresses = endpoint.subnets.iter().map(|(subnet, _)| subnet.ip());
            all.extend(addresses.map(|address| (address, is_open(network, address))));
        }
    }
    all
}

fn is_open(network: &DockerNetwork, address: IpAddr) -> bool {
    let option =
        |name| network.options.get(&format!("{OPTION_PREFIX}{name}")).map_or("", String::as_str);
    let mode = option(if address.is_ipv6() { "gateway_mode_ipv6" } else { "gateway_mode_ipv4" });
    // A mode that is unknown here counts as open.
    let is_protected = ["", "nat", "isolated"].contains(&mode);
    !network.internal && (!is_protected || !option("trusted_host_interfaces").is_empty())
}
