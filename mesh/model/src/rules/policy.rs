//! Translates the rules of one container into addresses and ports.

use std::{collections::BTreeSet, net::IpAddr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{Directory, Peer, Ports, Side, Target, Workload, is_internet};
use crate::{Capability, INGRESS_NETWORK, PublishedPort, Scope, Snapshot};

const DNS: Ports = Ports { first: 53, last: 53, protocol: None };
/// The ports of the nodes' public addresses that `internet` includes, unless it names one port.
const WEB_PORTS: [u16; 2] = [80, 443];

/// A subnet of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    /// The scope of its addresses.
    pub scope: Scope,
    /// The container's address, with the subnet's prefix length.
    pub address: IpNetwork,
    /// The node's address in it.
    pub gateway: Option<IpAddr>,
    /// True if it only carries the clients of published ports.
    pub is_ingress: bool,
}

/// What only a container's own node knows of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkContext {
    /// The container's subnets.
    pub subnets: Vec<Subnet>,
    /// The published ports that lead to the container.
    pub published: Vec<PublishedPort>,
}

impl NetworkContext {
    /// Adds what the snapshot knows: Portolan's networks, and the ports of the workload's service.
    #[must_use]
    pub fn completed(&self, snapshot: &Snapshot, workload: &Workload) -> Self {
        let mut all = self.clone();
        let service = workload.service.as_ref().and_then(|id| snapshot.declaration(id));
        all.published.extend(service.iter().flat_map(|view| view.links.borrowed_ports()));
        let service = service.map(|view| &view.service);
        let task = workload.place.as_ref().and_then(|(id, _)| snapshot.tasks.get(id));
        let labels = task.and_then(|view| view.task.labels.as_ref());
        if let Some(service) = service {
            let ports = service.ports.iter().chain(&service.docker_ports);
            all.published.extend(ports.map(|it| service.port_in(labels, it)));
        }
        all.published.sort();
        all.published.dedup();
        for (scope, _) in &workload.addresses {
            let Scope::Own(name) = scope else { continue };
            let Some(view) = snapshot.networks.get(name) else { continue };
            all.subnets.extend(view.network.ranges().map(|range| Subnet {
                scope: scope.clone(),
                address: range.into(),
                gateway: view.gateway(&snapshot.me).map(IpAddr::from),
                is_ingress: name.as_str() == INGRESS_NETWORK,
            }));
        }
        all
    }

    /// Returns the container's ports to which published ones lead.
    pub fn targets(&self) -> BTreeSet<Ports> {
        self.published.iter().map(Ports::targets_of).collect()
    }

    /// Returns the subnet of an address that another container may have.
    pub fn of_neighbour(&self, ip: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|it| it.address.contains(ip) && it.gateway != Some(ip))
    }
}

/// The addresses outside a container's subnets that a [`Grant`] allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beyond {
    /// None.
    Nothing,
    /// The addresses in a range. It also counts within the subnets, except for [`CompiledPolicy::overlays`].
    Range(IpNetwork),
    /// The public ones.
    Internet,
    /// The public ones, except [`CompiledPolicy::public_nodes`].
    InternetWithoutNodes,
    /// All.
    All,
}

/// Addresses that are allowed for some ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The ports of the destination.
    pub ports: Ports,
    /// Single addresses.
    pub known: BTreeSet<IpAddr>,
    /// More addresses.
    pub beyond: Beyond,
}

/// All that a packet filter in a container needs to enforce its rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CompiledPolicy {
    /// The allowed callers. With `None`, all are.
    pub from: Option<Vec<Grant>>,
    /// The allowed destinations. With `None`, all are.
    pub to: Option<Vec<Grant>>,
    /// True if other calls are only counted.
    pub audit: bool,
    /// The container's subnets.
    pub subnets: BTreeSet<IpNetwork>,
    /// The subnets that connect nodes. Only known addresses are allowed in them, because another one may be that of a
    /// balancer, which stands for everybody.
    pub overlays: BTreeSet<IpNetwork>,
    /// The subnets and ports at which the clients of published ports arrive, with any address.
    pub ingress: BTreeSet<(IpNetwork, Ports)>,
    /// The public addresses of the cluster's nodes, if a grant leaves them out.
    pub public_nodes: BTreeSet<IpAddr>,
}

impl CompiledPolicy {
    /// Returns `None` if a workload of this node has no rules. `network` must be [completed](NetworkContext::completed).
    pub fn of(
        (snapshot, directory): (&Snapshot, &Directory),
        workload: &Workload,
        network: &NetworkContext,
    ) -> Option<Self> {
        let rules = workload.rules.as_ref()?;
        let [mut from, mut to] = Side::ALL.map(|side| {
            let grants = rules.of(side)?.into_iter().map(|rule| Grant {
                ports: rule.ports,
                known: directory.meant(workload, &rule.peer),
                beyond: match rule.peer {
                    Peer::Name(_) => Beyond::Nothing,
                    Peer::Range(range) => Beyond::Range(range),
                    Peer::Internet => Beyond::Internet,
                },
            });
            Some(grants.collect::<Vec<_>>())
        });
        let gateways: BTreeSet<IpAddr> =
            network.subnets.iter().filter_map(|it| it.gateway).collect();
        let outside = |ports| Grant { ports, known: gateways.clone(), beyond: Beyond::All };
        if let Some(from) = &mut from {
            from.extend(network.targets().into_iter().map(outside));
            let known = nodes(snapshot, network);
            from.push(Grant { ports: Ports::ALL, known, beyond: Beyond::Nothing });
        }
        // Docker's resolver asks the next one from within the container.
        let mut public_nodes = BTreeSet::new();
        if let Some(to) = &mut to {
            to.push(outside(DNS));
            public_nodes = leave_out_nodes(to, snapshot);
        }
        let range = |it: &Subnet| IpNetwork::new(it.address.network(), it.address.prefix()).ok();
        let overlays =
            network.subnets.iter().filter(|it| !matches!(it.scope, Scope::Node | Scope::Lan));
        let ingress = network.subnets.iter().filter(|it| it.is_ingress).filter_map(range);
        Some(Self {
            from,
            to,
            audit: rules.audit,
            subnets: network.subnets.iter().filter_map(range).collect(),
            overlays: overlays.filter_map(range).collect(),
            ingress: ingress
                .flat_map(|it| network.targets().into_iter().map(move |to| (it, to)))
                .collect(),
            public_nodes,
        })
    }

    /// Returns true if a list has the other end of a call that does not come through an ingress network. This follows the
    /// rules of the packet filter (`mesh/overlay/src/tasks/policy.rs`), and ignores `audit`.
    pub fn allows(&self, side: Side, peer: IpAddr, target: Target) -> bool {
        let Some(grants) = (if side == Side::From { &self.from } else { &self.to }) else {
            return true;
        };
        let is_outside = |ranges: &BTreeSet<IpNetwork>| !ranges.iter().any(|it| it.contains(peer));
        grants.iter().filter(|grant| grant.ports.allows(target)).any(|grant| {
            grant.known.contains(&peer)
                || match grant.beyond {
                    Beyond::Nothing => false,
                    Beyond::Range(range) => range.contains(peer) && is_outside(&self.overlays),
                    Beyond::Internet => is_internet(peer) && is_outside(&self.subnets),
                    Beyond::InternetWithoutNodes => {
                        is_internet(peer)
                            && is_outside(&self.subnets)
                            && !self.public_nodes.contains(&peer)
                    }
                    Beyond::All => is_outside(&self.subnets),
                }
        })
    }
}

/// Takes the nodes' public addresses out of the grants for `internet` with several ports, and returns them. A call from inside
/// passes no cloud's firewall, so it would reach ports that the internet does not. The cluster's own web sites stay reachable.
fn leave_out_nodes(grants: &mut Vec<Grant>, snapshot: &Snapshot) -> BTreeSet<IpAddr> {
    let is_wide = |it: &Grant| it.beyond == Beyond::Internet && it.ports.first != it.ports.last;
    let addresses = snapshot.all_nodes().flat_map(|(_, node)| node.own_addresses());
    let addresses = addresses.chain(snapshot.floating().map(|(ip, ..)| ip));
    let public: BTreeSet<IpAddr> = addresses.filter(|ip| is_internet(*ip)).collect();
    if public.is_empty() || !grants.iter().any(is_wide) {
        return BTreeSet::new();
    }
    let mut web = Vec::new();
    for grant in grants.iter_mut().filter(|it| is_wide(it)) {
        let ports =
            WEB_PORTS.into_iter().filter(|it| (grant.ports.first..=grant.ports.last).contains(it));
        web.extend(ports.map(|port| Grant {
            ports: Ports { first: port, last: port, ..grant.ports },
            ..grant.clone()
        }));
        grant.beyond = Beyond::InternetWithoutNodes;
    }
    grants.extend(web);
    public
}

/// Returns the addresses of nodes on Portolan's networks. Health checks come from them, and the calls through a relay, which
/// has judged them. The relay of an unsupported agent has not, and must not open a way around the rules.
fn nodes(snapshot: &Snapshot, network: &NetworkContext) -> BTreeSet<IpAddr> {
    let mut all = BTreeSet::new();
    for subnet in &network.subnets {
        let Scope::Own(name) = &subnet.scope else { continue };
        for (id, node) in snapshot.all_nodes() {
            if *id == snapshot.me || !subnet.is_ingress && node.has(Capability::Rules) {
                all.extend(snapshot.addresses_of_node(name.as_str(), id));
            }
        }
    }
    all
}
