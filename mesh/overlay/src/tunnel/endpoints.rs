//! Chooses the address at which the kernel dials each peer. It does no I/O.
//!
//! WireGuard answers to the source of a peer's last authentic packet. So one side of a pair has to reach the other, and
//! a peer behind a router may change its public address. An endpoint that works is never replaced.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use ipnetwork::IpNetwork;
use portolan_model::TunnelEnd;

use super::Tunnel;
use crate::netlink::{
    Address,
    wireguard::{Device, Key},
};

/// The silence after which the next endpoint is tried. The kernel repeats a handshake after 5 s, and agents send each
/// other packets as often.
const SILENCE: Duration = Duration::from_secs(7);

/// The attempts to reach the peers.
#[derive(Debug, Default)]
pub(super) struct Endpoints(BTreeMap<Key, Attempt>);

#[derive(Debug, Clone, Copy)]
struct Attempt {
    /// The number of endpoints that were given up.
    failures: usize,
    /// The bytes that had come from the peer at the last look.
    received: u64,
    /// The time of the last change of these two.
    since: Instant,
}

impl Endpoints {
    /// Returns the peers to add or change, each with its addresses in the tunnel and its endpoint. `own` are the
    /// addresses of this node.
    pub(super) fn changes(
        &mut self,
        tunnel: &Tunnel,
        device: &Device,
        own: &[Address],
        now: Instant,
    ) -> Vec<(Key, Vec<Ipv4Addr>, SocketAddr)> {
        let before = std::mem::take(&mut self.0);
        let mut changes = Vec::new();
        for (key, end) in tunnel.peers.values().filter_map(|end| Some((end.key?, end))) {
            let peer = device.peers.get(&key);
            let received = peer.map_or(0, |peer| peer.received);
            let fresh = Attempt { failures: 0, received, since: now };
            let mut attempt = before.get(&key).copied().unwrap_or(fresh);
            let is_silent = now.duration_since(attempt.since) >= SILENCE;
            let mut present = peer.and_then(|peer| peer.endpoint);
            if attempt.received != received {
                attempt = Attempt { failures: attempt.failures, ..fresh };
            } else if is_silent {
                attempt = Attempt { failures: attempt.failures.wrapping_add(1), ..fresh };
                present = None;
            }
            let nearby = end.local.filter(|local| is_nearby(local.ip(), own));
            let endpoint = present.unwrap_or_else(|| candidate(end, nearby, attempt.failures));
            let is_right = peer.is_some_and(|peer| {
                peer.endpoint == Some(endpoint) && peer.addresses == end.sources()
            });
            if !is_right {
                changes.push((key, end.sources(), endpoint));
            }
            self.0.insert(key, attempt);
        }
        changes
    }
}

/// Returns the endpoint to try. A private address on this node's own subnet comes first, but may belong to a network of
/// another provider that has the same numbers.
fn candidate(end: &TunnelEnd, nearby: Option<SocketAddr>, failures: usize) -> SocketAddr {
    nearby.filter(|_| failures.is_multiple_of(2)).unwrap_or(end.endpoint)
}

fn is_nearby(ip: IpAddr, own: &[Address]) -> bool {
    let mut subnets = own.iter().filter_map(|own| IpNetwork::new(own.ip, own.prefix).ok());
    own.iter().all(|own| own.ip != ip) && subnets.any(|subnet| subnet.contains(ip))
}

#[cfg(test)]
mod tests {
    use portolan_model::NodeId;

    use super::*;
    use crate::netlink::wireguard::Peer;

    #[test]
    fn the_own_network_comes_first_and_an_endpoint_that_works_stays() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (public, local, moved) = (at("203.0.113.2:1"), at("10.0.0.6:1"), at("198.51.100.9:5"));
        let (key, address) = ([7; 32], Ipv4Addr::new(247, 0, 0, 2));
        let end = TunnelEnd {
            address,
            key: Some(key),
            endpoint: public,
            local: Some(local),
            docker: None,
        };
        let tunnel = Tunnel { peers: [(NodeId::of_name("n2"), end)].into(), ..Tunnel::default() };
        let own = |ip: &str| [Address { link: 2, ip: ip.parse().unwrap(), prefix: 24 }];
        let begin = Instant::now();
        let first = |ip| Endpoints::default().changes(&tunnel, &Device::default(), &own(ip), begin);
        assert_eq!(first("10.0.0.5"), [(key, vec![address], local)]);
        assert_eq!(first("10.0.1.5"), [(key, vec![address], public)]);
        assert_eq!(first("10.0.0.6"), [(key, vec![address], public)]);

        let mut endpoints = Endpoints::default();
        let mut look = |endpoint, received, turns| {
            let addresses = vec![address.into()];
            let peer = Peer { addresses, endpoint: Some(endpoint), received, ..Peer::default() };
            let device = Device { peers: [(key, peer)].into(), ..Device::default() };
            let changes =
                endpoints.changes(&tunnel, &device, &own("10.0.0.5"), begin + SILENCE * turns);
            changes.first().map(|(.., endpoint)| *endpoint)
        };
        assert_eq!(look(local, 0, 0), None);
        assert_eq!(look(local, 0, 1), Some(public));
        assert_eq!(look(moved, 92, 2), None);
        assert_eq!(look(moved, 200, 3), None);
        assert_eq!(look(moved, 200, 4), Some(local));
    }
}
