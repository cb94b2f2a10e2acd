//! The ways to members behind NAT, which cannot be reached at the address that they advertise.
//!
//! Datagrams go to the address from which the member's own datagrams come. A router lets no connection in, so streams
//! take the tunnel that the program provides.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use portolan_model::NodeId;

/// The time after which a router has certainly forgotten a member that sends nothing.
const LIFETIME: Duration = Duration::from_mins(30);

/// The addresses of the nodes inside a tunnel that connects them all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tunnel {
    /// This node's address. Gossip accepts streams there too.
    pub own: Option<IpAddr>,
    /// The addresses of the other nodes.
    pub peers: BTreeMap<NodeId, IpAddr>,
}

/// The sources of members' datagrams, where these differ from the advertised addresses.
#[derive(Debug)]
pub(super) struct Paths {
    /// The source and its time, by advertised address and node. Nodes behind different routers may advertise the same
    /// address.
    sources: BTreeMap<SocketAddr, BTreeMap<NodeId, (SocketAddr, Duration)>>,
    limit: usize,
    pub(super) tunnel: Tunnel,
}

impl Paths {
    pub(super) fn new(limit: usize) -> Self {
        Self { sources: BTreeMap::new(), limit, tunnel: Tunnel::default() }
    }

    /// Returns true if a datagram needs no [`Self::note`], because it comes from the address that its sender advertises.
    pub(super) fn is_direct(&self, advertised: Option<SocketAddr>, from: SocketAddr) -> bool {
        advertised == Some(from) && !self.sources.contains_key(&from)
    }

    /// Notes the source of an authentic datagram.
    pub(super) fn note(
        &mut self,
        (node, advertised): (NodeId, SocketAddr),
        from: SocketAddr,
        now: Duration,
    ) {
        if self.sources.len() >= self.limit && !self.sources.contains_key(&advertised) {
            // Living members get a new entry with their next datagram.
            self.sources.clear();
        }
        let nodes = self.sources.entry(advertised).or_default();
        nodes.insert(node, (from, now));
        nodes.retain(|_, (_, at)| now.saturating_sub(*at) < LIFETIME);
        if nodes.values().all(|(source, _)| *source == advertised) {
            self.sources.remove(&advertised);
        }
    }

    /// Returns the destinations of a datagram for an advertised address.
    pub(super) fn of_datagram(&self, to: SocketAddr) -> impl Iterator<Item = SocketAddr> {
        let nodes = self.sources.get(&to);
        let sources = nodes.into_iter().flat_map(|nodes| nodes.values().map(|(source, _)| *source));
        sources.chain(nodes.is_none().then_some(to))
    }

    /// Returns the destination of a stream for an advertised address. Without a node, any at that address will do.
    pub(super) fn of_stream(&self, node: Option<NodeId>, to: SocketAddr) -> SocketAddr {
        let nodes = self.sources.get(&to).into_iter().flatten();
        let mut behind_nat =
            nodes.filter(|(id, (source, _))| *source != to && node.is_none_or(|node| node == **id));
        let inside = behind_nat.find_map(|(id, _)| self.tunnel.peers.get(id));
        inside.map_or(to, |ip| SocketAddr::new(*ip, to.port()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_behind_routers_are_reached_where_they_send_from() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (home, one, two) = (at("192.168.1.5:7946"), at("203.0.113.1:4"), at("203.0.113.2:5"));
        let [a, b] = ["a", "b"].map(NodeId::of_name);
        let mut paths = Paths::new(8);
        let sent = |paths: &Paths| paths.of_datagram(home).collect::<Vec<_>>();
        assert_eq!(sent(&paths), [home]);
        paths.note((a, home), one, Duration::ZERO);
        assert_eq!((sent(&paths), paths.of_stream(Some(a), home)), (vec![one], home));

        paths.note((b, home), two, Duration::ZERO);
        paths.tunnel.peers = [(a, [247, 0, 0, 1].into()), (b, [247, 0, 0, 2].into())].into();
        assert_eq!(sent(&paths).len(), 2);
        assert_eq!(paths.of_stream(Some(b), home), at("247.0.0.2:7946"));

        // One has left, and the other has moved into this node's network.
        paths.note((a, home), home, LIFETIME);
        assert!(paths.is_direct(Some(home), home));
        assert_eq!((sent(&paths), paths.of_stream(None, home)), (vec![home], home));
    }
}
