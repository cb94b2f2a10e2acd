//! The cluster's own addresses, which no ban affects. Behind the relay or Swarm's mesh, a log shows one of them as the client.

use std::{
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use ipnetwork::IpNetwork;
use portolan_plane::Clients as Addresses;

use crate::Clients;

/// The time for which a new agent also exempts the addresses that the last one did.
const JOIN_PERIOD: Duration = Duration::from_secs(30);

impl Clients {
    pub(crate) fn exempt(&self) -> Addresses {
        let snapshot = self.inputs.snapshot();
        let nodes = snapshot.nodes.values().chain(snapshot.away.values());
        let mut hosts: Vec<IpAddr> =
            nodes.flat_map(|node| [Some(node.underlay), node.local]).flatten().collect();
        hosts.extend(snapshot.floating().map(|(ip, ..)| ip).chain([Ipv6Addr::LOCALHOST.into()]));
        // Hosts outside may have addresses in the rest of a network's subnet.
        let mut ranges: Vec<_> =
            snapshot.claimed.values().flatten().map(|(_, slice)| slice.prefix).collect();
        if let Some(node) = &self.forwarding.overlay.status().borrow().node_network {
            hosts.extend(&node.own);
            ranges.extend(&node.containers);
        }
        let all =
            hosts.into_iter().map(IpNetwork::from).chain(ranges.into_iter().map(IpNetwork::V4));
        let stored =
            (self.started.elapsed() < JOIN_PERIOD).then(|| self.ledger.borrow().exempt.clone());
        all.chain(stored.into_iter().flatten())
            .chain(IpNetwork::new([127, 0, 0, 0].into(), 8))
            .collect()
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
