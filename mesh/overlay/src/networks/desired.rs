//! The desired state of the overlay: a pure function of the snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::Ipv4Network;
use portolan_model::{
    EndpointMode, INGRESS_NETWORK, MacAddress, NetworkName, NetworkView, NodeId, Protocol,
    Snapshot, UdpTimeout, claims,
};

use crate::{AttachEndpoint, Tunnel, error::Conflict, names, packet_filter};

/// The desired state of a node's overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Desired {
    /// The networks of this node, by VNI.
    pub(crate) networks: BTreeMap<u32, DesiredNetwork>,
    /// The underlay addresses of the other members, including those that are away.
    pub(crate) members: BTreeSet<IpAddr>,
    /// The tunnel that encrypts the packets between nodes.
    pub(crate) tunnel: Tunnel,
}

/// One network on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DesiredNetwork {
    pub(crate) name: NetworkName,
    pub(crate) subnet: Ipv4Network,
    /// The range of the nodes' own addresses, if they are not in the subnet.
    pub(crate) own_range: Option<Ipv4Network>,
    /// This node's address on the network. The bridge's MAC address is derived from it.
    pub(crate) gateway: Ipv4Addr,
    /// The virtual addresses of services.
    pub(crate) vips: BTreeSet<Ipv4Addr>,
    /// Further addresses from which the node connects to tasks, on `ingress`.
    pub(crate) sources: BTreeSet<Ipv4Addr>,
    /// The addresses of the node's own processes that are tasks.
    pub(crate) processes: BTreeSet<Ipv4Addr>,
    /// The gateways of other nodes, and the MAC addresses of these nodes' VXLAN links.
    pub(crate) neighbours: BTreeMap<Ipv4Addr, MacAddress>,
    /// This node's tasks on a network whose gateway is outside the subnet, with their MAC addresses.
    pub(crate) apart: BTreeMap<Ipv4Addr, MacAddress>,
    /// The location of each used part of the subnet. Other hosts may have the remaining addresses, so the node's own
    /// packets to them take the node's own routes.
    pub(crate) places: BTreeMap<Ipv4Network, SliceLocation>,
}

/// The location of a part of a subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SliceLocation {
    /// On this node's bridge.
    Local,
    /// On another node.
    Remote {
        /// The other node's gateway on the network.
        gateway: Ipv4Addr,
        /// The other node's underlay address.
        underlay: IpAddr,
        /// The source and the destination of VXLAN packets, if these are encrypted.
        tunnel: Option<(Option<Ipv4Addr>, Ipv4Addr)>,
    },
}

impl Desired {
    pub(crate) fn new(snapshot: &Snapshot) -> Self {
        let tunnel = Tunnel::new(snapshot);
        let networks = snapshot
            .own_networks()
            // A network with problems has the same VNI or addresses as an older one. A node has room for only one of
            // them.
            .filter(|(view, _)| view.problems.is_empty())
            .map(|(view, gateway)| {
                (view.network.vni, DesiredNetwork::new(snapshot, &tunnel, view, gateway))
            })
            .collect();
        let members = snapshot
            .nodes
            .iter()
            .chain(&snapshot.away)
            .filter(|(id, _)| **id != snapshot.me)
            .map(|(_, node)| node.underlay)
            .collect();
        Self { networks, members, tunnel }
    }

    /// Returns minimal networks for a task that is attached before its networks are reconciled. They have a gateway,
    /// but no connection to other nodes.
    pub(crate) fn minimal<'a>(endpoints: impl Iterator<Item = &'a AttachEndpoint>) -> Self {
        let networks = endpoints.map(|endpoint| {
            let network = DesiredNetwork {
                name: endpoint.network.clone(),
                subnet: endpoint.subnet,
                own_range: endpoint.own_range,
                gateway: endpoint.gateway,
                vips: BTreeSet::new(),
                sources: BTreeSet::new(),
                processes: BTreeSet::new(),
                neighbours: BTreeMap::new(),
                apart: BTreeMap::new(),
                places: BTreeMap::new(),
            };
            (endpoint.vni, network)
        });
        Self { networks: networks.collect(), ..Self::default() }
    }

    /// Removes the places that contain an address of the node outside the overlay, or another node's underlay address.
    pub(crate) fn remove_conflicts(&mut self, elsewhere: &BTreeSet<Ipv4Addr>) -> Vec<Conflict> {
        let nodes = self.members.iter().filter_map(|member| match member {
            IpAddr::V4(ip) => Some(*ip),
            IpAddr::V6(_) => None,
        });
        let needed: BTreeSet<Ipv4Addr> = nodes.chain(elsewhere.iter().copied()).collect();
        let mut conflicts = Vec::new();
        for network in self.networks.values_mut() {
            network.places.retain(|slice, _| {
                let mut within = needed.range(slice.network()..=slice.broadcast());
                let Some(address) = within.next() else {
                    return true;
                };
                conflicts.push(Conflict {
                    network: network.name.clone(),
                    slice: *slice,
                    address: *address,
                });
                false
            });
        }
        conflicts
    }
}

impl DesiredNetwork {
    fn new(snapshot: &Snapshot, tunnel: &Tunnel, view: &NetworkView, gateway: Ipv4Addr) -> Self {
        let name = &view.network.name;
        let mut network = Self {
            name: name.clone(),
            subnet: view.network.subnet,
            own_range: view.network.own_range,
            gateway,
            vips: vips(snapshot, name).collect(),
            sources: BTreeSet::new(),
            processes: BTreeSet::new(),
            neighbours: BTreeMap::new(),
            apart: BTreeMap::new(),
            places: BTreeMap::new(),
        };
        if name.as_str() == INGRESS_NETWORK {
            let first = view.slices.get(&snapshot.me).and_then(|s| s.first());
            network.sources.extend(first.into_iter().flat_map(claims::source_addresses));
            network.sources.remove(&gateway);
        }
        network.processes = processes(snapshot, name)
            .filter(|ip| network.addresses().any(|own| own == *ip))
            .collect();
        if network.own_range.is_some() {
            let own = snapshot.tasks.values().filter(|task| task.node == snapshot.me);
            let endpoints = own.filter_map(|task| task.endpoint(name.as_str()));
            network.apart.extend(endpoints.filter_map(|endpoint| match endpoint.ip {
                IpAddr::V4(ip) => Some((ip, endpoint.mac?)),
                IpAddr::V6(_) => None,
            }));
        }
        for (node, slices) in &view.slices {
            let Some(place) = place(snapshot, tunnel, view, node) else {
                continue;
            };
            if let SliceLocation::Remote { gateway, underlay, .. } = place {
                let mac = names::vxlan_mac(underlay);
                network.neighbours.insert(gateway, mac);
            }
            let slices = slices.iter().map(|slice| (slice.prefix, place));
            network.places.extend(slices);
        }
        network.places.extend(
            tasks_outside_slices(snapshot, tunnel, view)
                .map(|(ip, place)| (Ipv4Network::from(ip), place)),
        );
        network
    }

    /// Returns the parts of the subnet that are in use. If Docker assigns the network's addresses, that is the whole
    /// subnet.
    pub(crate) fn used_ranges(&self) -> BTreeSet<Ipv4Network> {
        let own = self.places.iter().filter(|(_, place)| **place == SliceLocation::Local);
        let own: Vec<&Ipv4Network> = own.map(|(slice, _)| slice).collect();
        let beside = |ip: &Ipv4Addr| own.iter().all(|slice| !slice.contains(*ip));
        let virtuals = self.addresses().filter(beside).map(Ipv4Network::from);
        let given = self.own_range.map(|_| self.subnet);
        let slices = self.places.keys().copied();
        slices.chain(virtuals).chain(given).collect()
    }

    /// Returns the subnet and, if the nodes' own addresses are outside it, their range.
    pub(crate) fn subnets(&self) -> impl Iterator<Item = Ipv4Network> + use<> {
        [self.subnet].into_iter().chain(self.own_range)
    }

    /// Returns the MAC address of the network's bridge on this node.
    pub(crate) fn mac(&self) -> MacAddress {
        MacAddress::of_address(self.gateway)
    }

    /// Returns all addresses of the node on the network.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        std::iter::once(self.gateway).chain(self.vips.iter().chain(&self.sources).copied())
    }
}

/// Returns the tasks behind published UDP ports whose flows the packet filter has to remember longer than others, by their
/// timeout.
pub(crate) fn lasting_flows(snapshot: &Snapshot) -> BTreeMap<UdpTimeout, BTreeSet<Ipv4Addr>> {
    let mut lasting: BTreeMap<UdpTimeout, BTreeSet<Ipv4Addr>> = BTreeMap::new();
    for view in snapshot.services.values() {
        let timeout = view.service.udp_timeout();
        if packet_filter::flow_seconds(timeout.conversation_ms()) > packet_filter::FLOW_SECONDS
            && view.ports.iter().any(|port| port.protocol == Protocol::Udp)
        {
            let tasks = snapshot.tasks_of(&view.service.id);
            let addresses = tasks.filter_map(|task| match task.endpoint(INGRESS_NETWORK)?.ip {
                IpAddr::V4(ip) => Some(ip),
                IpAddr::V6(_) => None,
            });
            lasting.entry(timeout).or_default().extend(addresses);
        }
    }
    lasting
}

/// Returns the virtual addresses of a network's services.
fn vips(snapshot: &Snapshot, network: &NetworkName) -> impl Iterator<Item = Ipv4Addr> {
    snapshot
        .services
        .values()
        .map(|view| &view.service)
        .filter(|service| service.endpoint_mode == EndpointMode::Vip)
        .flat_map(|service| &service.networks)
        .filter(move |on| on.name == *network)
        .filter_map(|on| on.vip)
}

/// Returns the addresses of this node's own processes that are tasks. Such tasks have no Ethernet address of their own.
fn processes(snapshot: &Snapshot, network: &NetworkName) -> impl Iterator<Item = Ipv4Addr> {
    let own = snapshot.tasks.values();
    let own = own.filter(|task| task.node == snapshot.me);
    let endpoints = own.filter_map(|task| task.endpoint(network.as_str()));
    let processes = endpoints.filter(|endpoint| endpoint.mac.is_none());
    processes.filter_map(|endpoint| match endpoint.ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    })
}

/// Returns the location of a node's slices; `None` until the node and its gateway are known.
fn place(
    snapshot: &Snapshot,
    tunnel: &Tunnel,
    view: &NetworkView,
    node: &NodeId,
) -> Option<SliceLocation> {
    if *node == snapshot.me {
        return Some(SliceLocation::Local);
    }
    Some(SliceLocation::Remote {
        gateway: view.gateway(node)?,
        underlay: snapshot.underlay(node)?,
        tunnel: tunnel.way_to(node),
    })
}

/// Returns the tasks whose addresses are not in their node's slices, for example because Docker's IPAM assigned them.
fn tasks_outside_slices(
    snapshot: &Snapshot,
    tunnel: &Tunnel,
    view: &NetworkView,
) -> impl Iterator<Item = (Ipv4Addr, SliceLocation)> {
    snapshot.tasks.values().filter_map(move |task| {
        let endpoint = task.endpoint(view.network.name.as_str())?;
        // An endpoint without a MAC address is a process of the node itself, at an address of the node.
        endpoint.mac?;
        let IpAddr::V4(ip) = endpoint.ip else {
            return None;
        };
        let mut slices = view.slices.get(&task.node).into_iter().flatten();
        let stray =
            view.network.subnet.contains(ip) && !slices.any(|slice| slice.prefix.contains(ip));
        stray.then_some((ip, place(snapshot, tunnel, view, &task.node)?))
    })
}

#[cfg(test)]
mod tests;
