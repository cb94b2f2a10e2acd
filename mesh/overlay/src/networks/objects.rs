//! The kernel objects of the networks, except links. Keys identify them, so that desired and actual objects can be
//! compared.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use ipnetwork::IpNetwork;

use super::{
    desired::{DesiredNetwork, SliceLocation},
    links::{Pair, Settings},
};
use crate::{
    OverlayError,
    alias::Alias,
    error::Doing,
    names::{self, Role},
    netlink::{Address, Family, Hop, Link, MAIN_TABLE, Neighbour, Netlink, NetlinkError, Route},
};

/// A kernel object of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Object {
    Address(Address),
    Neighbour(Neighbour),
    Route(Route),
}

/// The identity of an object: the kernel has at most one object with this key.
///
/// The order of the variants is the order in which objects are added. A route can only be added after its source
/// address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Address(Address),
    Neighbour { link: u32, ip: IpAddr },
    Route { table: u32, to: IpNetwork, metric: u32 },
}

/// Objects by key, each with the VNI of its network, or 0 if it belongs to none.
#[derive(Debug, Default)]
pub(crate) struct Objects(pub(crate) BTreeMap<Key, (u32, Object)>);

impl Objects {
    /// Adds the desired objects of a network.
    ///
    /// The metric of a route is the network's VNI. So the overlay's routes are told apart, and a route of another
    /// program to the same addresses usually has precedence.
    pub(crate) fn want(
        &mut self,
        Settings { underlay, has_strict_arp, .. }: Settings,
        vni: u32,
        network: &DesiredNetwork,
        links: Pair,
    ) {
        let source = network.gateway.into();
        for ip in network.addresses() {
            let address = Address { link: links.bridge, ip: ip.into(), prefix: 32 };
            self.put(vni, Object::Address(address));
        }
        if has_strict_arp {
            // The kernel answers only if some prefix of the link has both the task and the gateway. This one gets no route.
            self.put(vni, Object::Address(Address { link: links.bridge, ip: source, prefix: 0 }));
            // Containers inherit the setting, and would not answer a gateway outside their subnet.
            for (&ip, &mac) in &network.apart {
                self.put(
                    vni,
                    Object::Neighbour(Neighbour { link: links.bridge, ip: ip.into(), mac }),
                );
            }
        }
        for (&ip, &mac) in &network.neighbours {
            let ip = ip.into();
            if let Some(link) = links.vxlan {
                self.put(vni, Object::Neighbour(Neighbour { link, ip, mac }));
            }
        }
        let hops = network.places.iter().filter_map(|(&to, place)| match *place {
            SliceLocation::Local => {
                let link = links.bridge;
                Some((to.into(), Hop::Link { link, source }))
            }
            SliceLocation::Remote { gateway, underlay: remote, tunnel } => {
                let (local, remote) = match tunnel {
                    Some((local, remote)) => (local.map(IpAddr::V4), remote.into()),
                    // If a node has several addresses, the other nodes accept only this one.
                    None => {
                        (Some(underlay).filter(|own| own.is_ipv4() == remote.is_ipv4()), remote)
                    }
                };
                let hop = Hop::Tunnel {
                    link: links.vxlan?,
                    gateway: gateway.into(),
                    source,
                    vni,
                    remote,
                    local,
                };
                Some((to.into(), hop))
            }
        });
        for (destination, hop) in hops {
            let route = Route { table: MAIN_TABLE, destination, metric: vni, hop };
            self.put(vni, Object::Route(route));
        }
    }

    /// Adds a neighbour for each task on a bridge whose address is hidden. With `rp_filter` or `arp_ignore`, it answers no ARP.
    pub(crate) fn want_hidden_tasks(&mut self, vni: u32, bridge: u32, present: &[Link]) {
        let ports = present.iter().filter(|link| link.master == Some(bridge));
        for alias in ports.filter_map(Alias::of) {
            if let Some(end) = alias.hidden_end() {
                let neighbour = Neighbour { link: bridge, ip: end.address.into(), mac: end.mac };
                self.put(vni, Object::Neighbour(neighbour));
            }
        }
    }

    /// Lists the overlay's objects in the kernel: those on the overlay's links, and those with the overlay's protocol
    /// number.
    pub(crate) fn dump(netlink: &mut Netlink, present: &[Link]) -> Result<Self, OverlayError> {
        let roles: BTreeMap<u32, Role> = present
            .iter()
            .filter_map(|link| Some((link.index, names::role(&link.name)?)))
            .collect();
        let mut found = Self::default();
        for address in netlink.addresses().doing("list", || "addresses".into())? {
            if let Some(Role::Bridge(vni)) = roles.get(&address.link)
                && address.ip.is_ipv4()
            {
                found.put(*vni, Object::Address(address));
            }
        }
        // A neighbour belongs to the network whose routes use it.
        let mut gateways = BTreeMap::new();
        for route in netlink.routes(Family::V4).doing("list", || "routes".into())? {
            let vni = route.metric;
            if route.table == MAIN_TABLE && vni < names::GATE_METRIC {
                if let Hop::Tunnel { gateway, .. } = route.hop {
                    gateways.insert(gateway, vni);
                }
                found.put(vni, Object::Route(route));
            }
        }
        for neighbour in netlink.neighbours().doing("list", || "neighbours".into())? {
            let vni = match roles.get(&neighbour.link) {
                Some(Role::Vxlan) => gateways.get(&neighbour.ip).copied().unwrap_or_default(),
                Some(Role::Bridge(vni)) => *vni,
                _ => continue,
            };
            found.put(vni, Object::Neighbour(neighbour));
        }
        Ok(found)
    }

    fn put(&mut self, vni: u32, object: Object) {
        self.0.insert(object.key(), (vni, object));
    }
}

impl Object {
    fn key(&self) -> Key {
        match self {
            Self::Address(address) => Key::Address(*address),
            &Self::Neighbour(Neighbour { link, ip, .. }) => Key::Neighbour { link, ip },
            &Self::Route(Route { table, destination: to, metric, .. }) => {
                Key::Route { table, to, metric }
            }
        }
    }

    /// Adds the object to the kernel, or replaces the one with the same key in one step.
    pub(crate) fn upsert(&self, netlink: &mut Netlink) -> Result<(), NetlinkError> {
        match self {
            Self::Address(address) => netlink.add_address(address),
            Self::Neighbour(neighbour) => netlink.set_neighbour(neighbour),
            Self::Route(route) => netlink.set_route(route),
        }
    }
}

impl Key {
    /// Removes the object with this key from the kernel.
    pub(crate) fn remove(&self, netlink: &mut Netlink) -> Result<(), NetlinkError> {
        match self {
            Self::Address(address) => netlink.remove_address(address),
            &Self::Neighbour { link, ip } => netlink.remove_neighbour(link, ip),
            &Self::Route { table, to, metric } => netlink.remove_route(table, to, metric),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "address {}", address.ip),
            Self::Neighbour { ip, .. } => write!(f, "neighbour {ip}"),
            Self::Route { to, .. } => write!(f, "route {to}"),
        }
    }
}
