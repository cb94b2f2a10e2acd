//! Compares one overlay network in the kernel with the engine's description of it.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use portolan_docker::{
    OverlayEndpoints,
    observed::{Container, DockerNetwork, Health},
};
use portolan_overlay::{Balancer, BalancerTable, OverlayLinks};

use crate::disagreement::Disagreement;

/// An overlay network that the engine uses on this node.
#[derive(Debug, Clone)]
pub(crate) struct Overlay {
    pub(crate) network: DockerNetwork,
    /// True if the engine knows of another node on the network.
    pub(crate) has_peers: bool,
    /// The namespaces of the running containers on it.
    pub(crate) sandboxes: BTreeSet<PathBuf>,
    /// The addresses of those that are a Swarm's tasks, and may be in Docker's balancer.
    pub(crate) tasks: BTreeSet<Ipv4Addr>,
    /// Empty unless the kernel lacks something.
    pub(crate) endpoints: OverlayEndpoints,
    /// `None` if Docker's namespaces are hidden from this process.
    pub(crate) kernel: Option<Kernel>,
}

/// What the other components find of the network.
#[derive(Debug, Clone, Default)]
pub(crate) struct Kernel {
    /// `None` without a namespace.
    pub(crate) links: Option<OverlayLinks>,
    /// The namespaces to which its links lead.
    pub(crate) linked: BTreeSet<PathBuf>,
    pub(crate) has_neighbours: bool,
    /// `None` if Docker has no balancer on this kernel, or the network has no tasks here.
    pub(crate) table: Option<(Balancer, Table)>,
}

#[derive(Debug, Clone)]
pub(crate) enum Table {
    NoNamespace,
    Unknown,
    Read(BalancerTable),
}

impl Overlay {
    pub(crate) fn new<'a>(
        network: &DockerNetwork,
        has_peers: bool,
        containers: impl Iterator<Item = &'a Container>,
    ) -> Self {
        let mut sandboxes = BTreeSet::new();
        let mut tasks = BTreeSet::new();
        for container in containers {
            sandboxes.extend(container.sandbox.clone());
            let is_healthy = matches!(container.health, None | Some(Health::Healthy));
            if container.of_swarm && !container.stopping && is_healthy {
                let endpoint = container.networks.iter().find(|endpoint| endpoint.id == network.id);
                tasks.extend(endpoint.and_then(|endpoint| endpoint.address));
            }
        }
        let endpoints = OverlayEndpoints::default();
        Self { network: network.clone(), has_peers, sandboxes, tasks, endpoints, kernel: None }
    }

    /// Returns true if the kernel lacks something, and only the network's endpoints show whether it should have it.
    pub(crate) fn needs_endpoints(&self) -> bool {
        let Some(Kernel { links: Some(links), has_neighbours, table, .. }) = &self.kernel else {
            return false;
        };
        let lacks_peers = self.has_peers && (links.remotes.is_empty() || !has_neighbours);
        let lacks_tasks = match table {
            Some((_, Table::Read(table))) => {
                table.iter().all(|active| active.is_disjoint(&self.tasks))
            }
            Some((_, Table::NoNamespace)) => true,
            Some((_, Table::Unknown)) | None => false,
        };
        lacks_peers || lacks_tasks
    }

    /// Returns the addresses to which the network sends. If they come from the engine, this node's own is among them.
    pub(crate) fn data_path_peers(&self) -> BTreeSet<IpAddr> {
        let links = self.kernel.as_ref().and_then(|kernel| kernel.links.as_ref());
        match links.filter(|links| !links.remotes.is_empty()) {
            Some(links) => links.remotes.clone(),
            None if self.has_remote_endpoints() => self.endpoints.nodes.clone(),
            None => BTreeSet::new(),
        }
    }

    /// `swarm_ports` are the data path ports that the managers report.
    pub(crate) fn judge(&self, swarm_ports: &BTreeSet<u16>) -> Vec<Disagreement> {
        let network = || self.network.name.clone();
        let Some(kernel) = &self.kernel else {
            return Vec::from_iter(self.has_peers.then_some(Disagreement::Hidden));
        };
        let Some(links) = &kernel.links else {
            return vec![Disagreement::NoNamespace { network: network() }];
        };

        let mut found = Vec::new();
        // A single container may have moved its interface elsewhere, as some VPN clients do.
        if !self.sandboxes.is_empty() && self.sandboxes.is_disjoint(&kernel.linked) {
            found.push(Disagreement::NoContainerLink { network: network() });
        }
        let is_own = |subnet| self.network.gateways.iter().any(|ip| is_in(subnet, *ip));
        if !self.network.gateways.is_empty() && !links.subnets.iter().copied().any(is_own) {
            found.push(Disagreement::NoSubnet { network: network() });
        }
        found.extend(self.judge_vxlan(links, kernel.has_neighbours, swarm_ports));
        found
            .extend(kernel.table.as_ref().and_then(|(kind, table)| self.judge_table(*kind, table)));
        found
    }

    fn judge_vxlan(
        &self,
        links: &OverlayLinks,
        has_neighbours: bool,
        swarm_ports: &BTreeSet<u16>,
    ) -> Vec<Disagreement> {
        let network = || self.network.name.clone();
        if links.ports.is_empty() {
            return vec![Disagreement::NoVxlan { network: network() }];
        }

        let mut found = Vec::new();
        if let Some((port, reported)) =
            links.ports.difference(swarm_ports).next().zip(swarm_ports.first())
        {
            found.push(Disagreement::OtherPort {
                network: network(),
                port: *port,
                reported: *reported,
            });
        }
        if self.has_remote_endpoints() && links.remotes.is_empty() {
            found.push(Disagreement::NoRemotes { network: network() });
        }
        if self.has_remote_endpoints() && !has_neighbours {
            found.push(Disagreement::NoNeighbours { network: network() });
        }
        found
    }

    /// Docker programs its links from the same gossip that lists the endpoints, so a slow gossip delays both.
    fn has_remote_endpoints(&self) -> bool {
        self.has_peers && self.endpoints.nodes.len() > 1
    }

    fn judge_table(&self, balancer: Balancer, table: &Table) -> Option<Disagreement> {
        let balanced = &self.endpoints.balanced;
        if balanced.is_disjoint(&self.tasks) {
            return None;
        }

        let network = self.network.name.clone();
        match table {
            Table::NoNamespace => Some(Disagreement::NoBalancer { network }),
            Table::Unknown => None,
            Table::Read(table) => {
                // The engine still lists a task that is stopping, so a table without active tasks proves nothing.
                let active: BTreeSet<Ipv4Addr> = table.iter().flatten().copied().collect();
                let is_wrong =
                    table.is_empty() || !active.is_empty() && active.is_disjoint(balanced);
                is_wrong.then_some(Disagreement::NoTasksInBalancer { network, balancer })
            }
        }
    }
}

fn is_in(subnet: ipnetwork::Ipv4Network, ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(ip) if subnet.contains(ip))
}
