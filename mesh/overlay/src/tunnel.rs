//! The tunnel that encrypts the overlay: one WireGuard link, through which VXLAN packets go to the other nodes'
//! addresses in [`TUNNEL_RANGE`].
//!
//! The link's private key exists only in the kernel. A node that boots makes a new one, and so is a new peer for the
//! others: they wait for no session to time out, and do not mind a clock that went back.

pub(crate) mod docker;
mod endpoints;
pub(crate) mod napi;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Instant,
};

use portolan_model::{DockerWays, NodeId, Setting, Snapshot, TUNNEL_RANGE, TunnelEnd};
use rustix::io::Errno;

use crate::{
    OverlayError,
    error::Doing,
    names::{TUNNEL, TUNNEL_METRIC},
    netlink::{
        Address, Family, Hop, Kind, Link, MAIN_TABLE, Netlink, NewLink, Route, ignore_gone,
        wireguard::{Device, Key, WireGuard},
    },
    networks::links,
    sysctl,
};
use endpoints::Endpoints;

/// The desired state of the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tunnel {
    /// The cluster's state of encryption.
    pub setting: Setting,
    /// This node's end, once it has an address.
    pub own: Option<TunnelEnd>,
    /// The other nodes' ends. There are none in stages without a tunnel.
    pub peers: BTreeMap<NodeId, TunnelEnd>,
    /// The ways of Docker's own packets, if the tunnel carries them.
    pub docker: Option<DockerWays>,
}

/// The state of the way to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelPeer {
    /// The address to which the kernel sends.
    pub endpoint: Option<SocketAddr>,
    /// The time of the last handshake, in Unix seconds.
    pub handshake_s: Option<u64>,
    /// The bytes that came from the node.
    pub received: u64,
    /// The bytes that went to the node.
    pub sent: u64,
}

/// VXLAN packets that another program keeps out of the tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diversion {
    /// The addresses of other nodes, in the tunnel or in Docker.
    pub destinations: BTreeSet<Ipv4Addr>,
    /// The priorities of the routing rules that precede Portolan's.
    pub rules: BTreeSet<u32>,
}

impl Tunnel {
    pub(crate) fn new(snapshot: &Snapshot) -> Self {
        let setting = snapshot.encryption();
        let ends = setting.stage.has_tunnel().then(|| snapshot.tunnel_ends());
        let mut peers = ends.unwrap_or_default();
        Self { setting, own: peers.remove(&snapshot.me), peers, docker: snapshot.docker_ways() }
    }

    /// Returns the source and the destination of VXLAN packets to a node, or `None` if they go in clear text. Packets
    /// to a node without an end go to an address that nobody has.
    pub(crate) fn way_to(&self, node: &NodeId) -> Option<(Option<Ipv4Addr>, Ipv4Addr)> {
        let remote = self.peers.get(node).map_or(TUNNEL_RANGE.network(), |end| end.address);
        self.setting.stage.encrypts().then_some((self.own.map(|end| end.address), remote))
    }

    /// Returns the addresses of all nodes in the tunnel.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.own.iter().chain(self.peers.values()).map(|end| end.address.into())
    }
}

/// The WireGuard link, as it was last programmed.
#[derive(Debug, Default)]
pub(crate) struct TunnelLink {
    /// The link's public key.
    pub(crate) key: Option<Key>,
    /// The link's index and the node's addresses, at the last pass.
    seen: Option<(u32, Vec<Address>)>,
    endpoints: Endpoints,
}

impl TunnelLink {
    /// Reads the key of a link that an earlier agent left, so that the node's record never lacks it.
    pub(crate) fn adopt(present: &[Link]) -> Self {
        let device = find(present).and_then(|link| read(link.index).ok());
        Self { key: device.and_then(|(_, device)| device.key), ..Self::default() }
    }

    /// Creates or repairs the link, and adds the peers. `is_complete` also removes other peers.
    pub(crate) fn ensure(
        &mut self,
        netlink: &mut Netlink,
        (present, addresses): (&[Link], &[Address]),
        (tunnel, mtu): (&Tunnel, u32),
        is_complete: bool,
    ) -> Result<(), OverlayError> {
        let routes = netlink.routes(Family::V4).doing("list", || "routes".into())?;
        let set_route = |netlink: &mut Netlink, metric, hop| {
            let route = Route { table: MAIN_TABLE, destination: TUNNEL_RANGE.into(), metric, hop };
            let set = if routes.contains(&route) { Ok(()) } else { netlink.set_route(&route) };
            set.doing("set", || format!("route {TUNNEL_RANGE}"))
        };
        // Without this route, packets would take the default route in clear text while the link is down.
        set_route(netlink, TUNNEL_METRIC + 1, Hop::Unreachable)?;
        let Some(own) = tunnel.own else { return Ok(()) };
        if find(present).is_none() {
            *self = Self::default();
        }
        let link = ensure_link(netlink, present, mtu)?;
        let (mut wireguard, mut device) = read(link.index)?;
        if device.key.is_none() {
            let mut private = Key::default();
            getrandom::fill(&mut private).map_err(|error| OverlayError::Random(error.into()))?;
            wireguard.set_key(private).doing("set", || format!("the key of link {TUNNEL}"))?;
            device = read(link.index)?.1;
        }
        let port = own.endpoint.port();
        let set = if device.port == port { Ok(()) } else { wireguard.set_port(port) };
        let up = set.and_then(|()| if link.up { Ok(()) } else { netlink.set_up(link.index) });
        match up {
            Err(error) if error.errno() == Some(Errno::ADDRINUSE) => {
                return Err(OverlayError::TunnelPortInUse(port));
            }
            up => up.doing("bring up", || format!("link {TUNNEL}"))?,
        }
        let address = Address { link: link.index, ip: own.address.into(), prefix: 32 };
        if !addresses.contains(&address) {
            netlink.add_address(&address).doing("add", || format!("address {}", address.ip))?;
        }
        set_route(netlink, TUNNEL_METRIC, Hop::Link { link: link.index, source: address.ip })?;
        for old in addresses.iter().filter(|old| old.link == link.index && **old != address) {
            netlink.remove_address(old).doing("remove", || format!("address {}", old.ip))?;
        }
        self.key = device.key;
        let is_wanted = |key: &&Key| tunnel.peers.values().any(|end| end.key == Some(**key));
        for key in device.peers.keys().filter(|key| is_complete && !is_wanted(key)) {
            wireguard.remove_peer(*key).doing("remove", || format!("a peer of link {TUNNEL}"))?;
        }
        self.seen = Some((link.index, addresses.to_vec()));
        self.set_peers(&mut wireguard, &device, tunnel)
    }

    /// Tries other endpoints of peers that do not answer. Returns the state of all peers.
    pub(crate) fn follow(
        &mut self,
        tunnel: &Tunnel,
    ) -> Result<BTreeMap<NodeId, TunnelPeer>, OverlayError> {
        let Some((link, _)) = self.seen else { return Ok(BTreeMap::new()) };
        let (mut wireguard, device) = read(link)?;
        self.set_peers(&mut wireguard, &device, tunnel)?;
        let peers = tunnel.peers.iter().filter_map(|(node, end)| {
            let peer = device.peers.get(&end.key?)?;
            let (endpoint, received, sent) = (peer.endpoint, peer.received, peer.sent);
            let handshake_s = Some(peer.handshake_s).filter(|time| *time > 0);
            Some((*node, TunnelPeer { endpoint, handshake_s, received, sent }))
        });
        Ok(peers.collect())
    }

    /// Removes the link with its key, and the routes.
    pub(crate) fn remove(
        &mut self,
        netlink: &mut Netlink,
        present: &[Link],
    ) -> Result<(), OverlayError> {
        *self = Self::default();
        if let Some(link) = find(present) {
            ignore_gone(netlink.remove_link(link.index))
                .doing("remove", || format!("link {TUNNEL}"))?;
        }
        ignore_gone(netlink.remove_route(MAIN_TABLE, TUNNEL_RANGE.into(), TUNNEL_METRIC + 1))
            .doing("remove", || format!("route {TUNNEL_RANGE}"))
    }

    /// Returns true if another program has removed the link or its address, or has set it down.
    pub(crate) fn is_damaged(&self, present: &[Link], addresses: &[Address]) -> bool {
        let is_whole = |link: &Link| link.up && addresses.iter().any(|own| own.link == link.index);
        self.key.is_some() && !find(present).is_some_and(is_whole)
    }

    fn set_peers(
        &mut self,
        wireguard: &mut WireGuard,
        device: &Device,
        tunnel: &Tunnel,
    ) -> Result<(), OverlayError> {
        let addresses = self.seen.as_ref().map_or(&[][..], |(_, addresses)| addresses);
        let changes = self.endpoints.changes(tunnel, device, addresses, Instant::now());
        changes.into_iter().try_for_each(|(key, sources, endpoint)| {
            wireguard.set_peer(key, &sources, endpoint).doing("set", || format!("peer {endpoint}"))
        })
    }
}

/// Returns the differences between the kernel and the desired tunnel, worded for the user.
pub(crate) fn compare(present: &[Link], tunnel: &Tunnel) -> Result<Vec<String>, OverlayError> {
    let link = match find(present) {
        None if tunnel.own.is_none() => return Ok(Vec::new()),
        None => return Ok(vec![format!("link {TUNNEL} is missing")]),
        Some(link) if !link.up => return Ok(vec![format!("link {TUNNEL} is down")]),
        Some(link) => link,
    };
    let mut peers = read(link.index)?.1.peers;
    let ends = tunnel.peers.values().filter_map(|end| Some((end.key?, end)));
    let wrong = ends
        .filter(|(key, end)| peers.remove(key).is_none_or(|peer| peer.addresses != end.sources()));
    let mut differences: Vec<String> =
        wrong.map(|(_, end)| format!("link {TUNNEL} is missing peer {}", end.address)).collect();
    differences.extend(peers.values().map(|_| format!("link {TUNNEL} has an unknown peer")));
    Ok(differences)
}

fn find(present: &[Link]) -> Option<&Link> {
    present.iter().find(|link| link.name == TUNNEL && link.kind == Kind::WireGuard)
}

fn read(link: u32) -> Result<(WireGuard, Device), OverlayError> {
    let opened = WireGuard::open(link);
    let read = opened.and_then(|mut wireguard| wireguard.read().map(|device| (wireguard, device)));
    read.doing("read", || format!("link {TUNNEL}"))
}

fn ensure_link(netlink: &mut Netlink, present: &[Link], mtu: u32) -> Result<Link, OverlayError> {
    let link = if let Some(link) = find(present) {
        link.clone()
    } else {
        let kind = Kind::WireGuard;
        let new = NewLink { name: TUNNEL, mtu, mac: None, bridge: None, peer: None, kind };
        match netlink.add_link(&new) {
            Err(error) if error.errno() == Some(Errno::OPNOTSUPP) => {
                return Err(OverlayError::NoWireGuard);
            }
            added => added.doing("add", || format!("link {TUNNEL}"))?,
        }
        links::by_name(netlink, TUNNEL)?
    };
    sysctl::write(TUNNEL)?;
    if link.mtu != mtu {
        netlink.set_mtu(link.index, mtu).doing("set", || format!("MTU of link {TUNNEL}"))?;
    }
    Ok(link)
}
