//! The addresses that no ban affects, and the networks that block lists skip.
//!
//! Behind the relay or Swarm's mesh, a log shows one of the cluster's own addresses as the client.

use std::{
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use ipnetwork::IpNetwork;
use portolan_model::Node;
use portolan_plane::Clients as Addresses;

use crate::{
    Clients,
    ledger::{Ledger, OwnRanges},
};

/// The time for which a new agent also exempts the addresses that the last one did.
const JOIN_PERIOD: Duration = Duration::from_secs(30);

/// The addresses that some or all bans spare.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Spared {
    /// The cluster's own addresses.
    pub own: Addresses,
    /// The operator's exemptions.
    pub exemptions: Addresses,
    /// The networks of the nodes' links, and the private ranges to which their routes lead.
    pub networks: Addresses,
}

impl Spared {
    /// Returns the addresses that the last agent has spared.
    pub(crate) fn stored(ledger: &Ledger) -> Self {
        Self {
            own: ledger.own.exempt.iter().copied().collect(),
            exemptions: ledger.exemptions().map(|exemption| exemption.range).collect(),
            networks: ledger.own.networks.iter().copied().collect(),
        }
    }

    /// Returns the addresses that are never banned.
    pub(crate) fn exempt(&self) -> Addresses {
        self.own.or(&self.exemptions)
    }

    pub(crate) fn to_store(&self) -> OwnRanges {
        OwnRanges { exempt: self.own.prefixes(), networks: self.networks.prefixes() }
    }
}

impl Clients {
    pub(crate) fn spared(&self, ledger: &Ledger) -> Spared {
        let snapshot = self.inputs.snapshot();
        let mut hosts: Vec<IpAddr> = vec![Ipv6Addr::LOCALHOST.into()];
        let mut networks: Vec<IpNetwork> = Vec::new();
        for (id, node) in snapshot.all_nodes() {
            hosts.extend(node.own_addresses());
            if *id == snapshot.me || snapshot.roles.trusts(*id) {
                networks.extend(networks_of(node));
            }
        }
        hosts.extend(snapshot.floating().map(|(ip, ..)| ip));
        // Hosts outside may have addresses in the rest of a network's subnet.
        let mut ranges: Vec<_> =
            snapshot.claimed.values().flatten().map(|(_, slice)| slice.prefix).collect();
        if let Some(node) = &self.forwarding.overlay.status().borrow().node_network {
            hosts.extend(&node.own);
            ranges.extend(&node.containers);
        }
        let mut own: Vec<IpNetwork> = hosts.into_iter().map(IpNetwork::from).collect();
        own.extend(ranges.into_iter().map(IpNetwork::V4));
        own.extend(IpNetwork::new([127, 0, 0, 0].into(), 8));
        if self.started.elapsed() < JOIN_PERIOD {
            own.extend(&ledger.own.exempt);
            networks.extend(&ledger.own.networks);
        }
        Spared {
            own: own.into_iter().collect(),
            exemptions: ledger.exemptions().map(|it| it.range).collect(),
            networks: networks.into_iter().collect::<Addresses>().or(&self.swarm_subnets()),
        }
    }

    /// Returns true if an address is in a network that block lists skip on all nodes. A restricted worker's do not count.
    pub(crate) fn is_in_trusted_network(&self, ip: IpAddr) -> bool {
        let snapshot = self.inputs.snapshot();
        let mut trusted = snapshot.all_nodes().filter(|(id, _)| snapshot.roles.trusts(**id));
        trusted.any(|(_, node)| networks_of(node).any(|network| network.contains(ip)))
    }

    /// Returns the subnets of the Swarm's networks. A client outside may have such an address too.
    pub(crate) fn swarm_subnets(&self) -> Addresses {
        let cx = self.inputs.context();
        let networks = cx
            .known()
            .into_iter()
            .flat_map(|engine| &engine.observed.networks)
            .filter(|it| it.swarm);
        networks.filter_map(|network| network.subnet).map(IpNetwork::V4).collect()
    }
}

/// Returns the networks of a node's links, and the private ranges to which its routes lead.
fn networks_of(node: &Node) -> impl Iterator<Item = IpNetwork> {
    node.addresses.iter().copied().chain(node.ranges.iter().copied().map(IpNetwork::V4))
}
