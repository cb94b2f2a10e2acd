//! Reads the kernel, and asks the engine what the kernel should have. This is all of the crate's I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

use portolan_docker::{
    EngineError, EngineState, Observed,
    observed::{Container, ContainerState, DockerNetwork, FirewallBackend},
    overlay_endpoints, overlay_use,
};
use portolan_model::{DockerAddress, Snapshot};
use portolan_netfilter::Reading;
use portolan_overlay::{
    Balancer, BalancerTable, DockerLinks, LinkTable, NetnsRef, docker_peers, ingress_balancer,
    network_balancer,
};
use sandboxes::DockerNamespaces;
use tokio::task::block_in_place;

use crate::{
    disagreement::Disagreement,
    node::NodeEvidence,
    overlays::{Kernel, Overlay, Table},
};

/// The most overlay networks and cgroups that one check examines. An engine treats them all alike.
const SAMPLE_SIZE: usize = 8;

/// Both sides of every comparison.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    pub(crate) node: NodeEvidence,
    /// The overlay networks that the engine uses on this node.
    pub(crate) overlays: Vec<Overlay>,
    /// The data path ports that the managers report.
    pub(crate) swarm_ports: BTreeSet<u16>,
}

impl Evidence {
    /// `rules` is `None` if the node's firewall rules are unknown. Only an agent has a `snapshot`.
    pub(crate) async fn gather(
        socket: &Path,
        known: &EngineState,
        rules: Option<&Reading>,
        snapshot: Option<&Snapshot>,
    ) -> Result<Self, EngineError> {
        let observed = &known.observed;
        // These engines have no overlay networks, and Portolan reads nothing behind their API.
        if observed.engine.is_rootless || observed.containers.iter().any(|one| one.of_podman) {
            return Ok(Self::default());
        }

        let mut overlays = Vec::new();
        for network in sample(observed) {
            let usage = overlay_use(socket, &network.id).await?;
            let attached = running(observed).filter(|one| {
                let is_listed = usage.containers.as_ref().is_none_or(|ids| ids.contains(&one.id));
                is_listed && one.networks.iter().any(|endpoint| endpoint.id == network.id)
            });
            let mut overlay = Overlay::new(network, usage.has_peers, attached);
            if let Some(snapshot) = snapshot {
                overlay.tasks.retain(|address| has_vip(known, snapshot, network, *address));
            }
            if usage.containers.map_or(!overlay.sandboxes.is_empty(), |ids| !ids.is_empty()) {
                overlays.push(overlay);
            }
        }

        let node = block_in_place(|| {
            read_overlays(known, &mut overlays);
            read_node(observed, rules)
        });
        for overlay in &mut overlays {
            // The installer asks only once, and needs the data path even if the kernel does not show it.
            let lacks_data_path = overlay.has_peers && overlay.data_path_peers().is_empty();
            if overlay.needs_endpoints() || snapshot.is_none() && lacks_data_path {
                overlay.endpoints = overlay_endpoints(socket, &overlay.network.id).await?;
            }
        }
        let swarm_ports = snapshot.map(Snapshot::swarm_ports).unwrap_or_default();
        Ok(Self { node, overlays, swarm_ports })
    }

    /// Returns true if the engine shares an overlay network with another node.
    pub(crate) fn has_peers(&self) -> bool {
        self.overlays.iter().any(|overlay| overlay.has_peers)
    }

    pub(crate) fn judge(&self, observed: &Observed) -> BTreeSet<Disagreement> {
        let own_port = observed.engine.swarm.as_ref().and_then(|swarm| swarm.data_path_port);
        let ports = own_port.map_or_else(|| self.swarm_ports.clone(), |port| [port].into());
        let of_overlays = self.overlays.iter().flat_map(|overlay| overlay.judge(&ports));
        of_overlays.chain(self.node.judge(observed)).collect()
    }

    /// Returns the addresses to which Docker's networks send, or `None` if there are some that are unknown.
    pub(crate) fn data_path_peers(&self) -> Option<Vec<IpAddr>> {
        let mut all = BTreeSet::new();
        for overlay in &self.overlays {
            let peers = overlay.data_path_peers();
            if peers.is_empty() && overlay.has_peers {
                return None;
            }
            all.extend(peers);
        }
        Some(all.into_iter().collect())
    }
}

fn running(observed: &Observed) -> impl Iterator<Item = &Container> {
    observed.containers.iter().filter(|container| container.state == ContainerState::Running)
}

/// Returns true if the local task with an address is behind a virtual address on the network.
fn has_vip(
    known: &EngineState,
    snapshot: &Snapshot,
    network: &DockerNetwork,
    address: Ipv4Addr,
) -> bool {
    let task = known.wanted.tasks.iter().find(|task| {
        let is_here = |at: &DockerAddress| at.network == network.id && at.ip == address;
        if network.ingress {
            task.mesh_address == Some(address)
        } else {
            task.docker.iter().any(is_here)
        }
    });
    let service = task.and_then(|task| snapshot.declaration(task.service.as_ref()?));
    // Only a service with a virtual address can publish a port in Swarm's mesh.
    service.is_some_and(|view| {
        network.ingress || view.service.docker_vips.iter().any(|vip| vip.network == network.id)
    })
}

/// Returns `ingress`, which every node has, and some overlay networks with running containers.
fn sample(observed: &Observed) -> Vec<&DockerNetwork> {
    let attached = running(observed).flat_map(|container| &container.networks);
    let in_use: BTreeSet<&str> = attached.map(|network| network.id.as_str()).collect();
    let mut networks: Vec<&DockerNetwork> = (observed.networks.iter())
        .filter(|network| network.driver == "overlay")
        .filter(|network| network.ingress || in_use.contains(network.id.as_str()))
        .collect();
    networks.sort_by_key(|network| (!network.ingress, &network.id));
    networks.truncate(SAMPLE_SIZE);
    networks
}

/// Adds the kernel's side, unless this process cannot enter any of Docker's namespaces.
fn read_overlays(known: &EngineState, overlays: &mut [Overlay]) {
    let namespaces = DockerNamespaces::of(Some(known));
    let can_enter = |file: PathBuf| sandboxes::enter(&NetnsRef::Path(file)).is_ok();
    if overlays.is_empty() || !namespaces.files().into_iter().flatten().any(can_enter) {
        return;
    }
    let linked = match namespaces.on_overlays() {
        Ok(linked) => linked,
        Err(error) => return tracing::debug!(%error, "cannot list Docker's namespaces"),
    };

    let dir = namespaces.dir();
    let links = DockerLinks::read(dir);
    let neighbours = docker_peers(dir);
    let balancer = forwarding::engine_balancer(&known.observed.engine.firewall);
    for overlay in overlays {
        let id = &overlay.network.id;
        let is_own = |start: &String| id.starts_with(start);
        let linked = attached_to(&linked, is_own);
        let path =
            if overlay.network.ingress { ingress_balancer(dir) } else { network_balancer(dir, id) };
        overlay.kernel = Some(Kernel {
            links: links.of(id).cloned(),
            has_neighbours: neighbours.iter().any(|(start, all)| is_own(start) && !all.is_empty()),
            table: balancer.filter(|_| !overlay.tasks.is_empty()).map(|kind| {
                (
                    kind,
                    if linked.contains(&path) {
                        read_table(kind, &path)
                    } else {
                        Table::NoNamespace
                    },
                )
            }),
            linked,
        });
    }
}

fn attached_to(
    linked: &BTreeMap<PathBuf, BTreeSet<String>>,
    is_network: impl Fn(&String) -> bool,
) -> BTreeSet<PathBuf> {
    let attached = linked.iter().filter(|(_, networks)| networks.iter().any(&is_network));
    attached.map(|(netns, _)| netns.clone()).collect()
}

fn read_table(kind: Balancer, netns: &Path) -> Table {
    match kind.tables(vec![((), netns)]).pop().map(|((), table)| table) {
        Some(Ok(table)) => Table::Read(table),
        Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            Table::Read(BalancerTable::new())
        }
        // `docker_vips_left_to_ipvs` reports other errors.
        Some(Err(_)) | None => Table::Unknown,
    }
}

fn read_node(observed: &Observed, rules: Option<&Reading>) -> NodeEvidence {
    let rules = rules.and_then(|reading| match observed.engine.firewall {
        FirewallBackend::Iptables => Some(reading.docker_in_iptables()),
        FirewallBackend::Nftables => Some(reading.docker_in_nftables()),
        FirewallBackend::Other(_) => None,
    });
    let isolated = running(observed).filter(|container| !container.on_host_network);
    NodeEvidence {
        rules: rules.unwrap_or_default(),
        // The overlay reports a kernel that does not list its links.
        bridges: (LinkTable::open().ok())
            .and_then(|links| links.foreign_bridges(Ipv4Addr::UNSPECIFIED.into()).ok())
            .unwrap_or_default(),
        own_cgroups: isolated.take(SAMPLE_SIZE).filter_map(sandboxes::has_own_cgroup).collect(),
    }
}
