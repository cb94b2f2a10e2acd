//! Floating addresses in the node's kernel: the link that can have one, and its lease. The agent decides which node holds it.

mod neighbours;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use ipnetwork::IpNetwork;
use portolan_model::{AddressMode, MacAddress};

pub use neighbours::Neighbours;

use crate::{
    OverlayError,
    error::Doing,
    host::{node_address::has_only_containers, underlay::underlay_link},
    names,
    netlink::{Address, Family, Framing, Link, Netlink},
    networks::program::ignore_gone,
};

/// Addresses for documentation (RFC 5737, RFC 3849). The routes to them are the default routes.
const FAR_AWAY: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, 254)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 1)),
];

/// The node's links and addresses at the last [`Self::read`], and a socket that changes them.
#[derive(Debug)]
pub struct Leases {
    netlink: Netlink,
    underlay: IpAddr,
    links: Vec<Link>,
    /// The addresses of other programs.
    fixed: Vec<Address>,
    leased: Vec<Address>,
    /// The default gateways, each with its link.
    gateways: Vec<(u32, IpAddr)>,
}

/// The link on which a node can hold an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// The link's index.
    pub link: u32,
    /// The node's own address on the subnet, and the link's Ethernet address. Only [`AddressMode::Arp`] has them.
    pub station: Option<(IpAddr, MacAddress)>,
    /// The default gateway, if it is on that link.
    pub gateway: Option<IpAddr>,
}

/// The reason why a node cannot hold an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Misfit {
    /// No link with a signal fits.
    #[error("no working link has its subnet")]
    NoLink,
    /// Another program has given the address to the node.
    #[error("link {0} has it already; choose a free address, or stop the program that added it")]
    Own(String),
    /// The address is the first or last one of its subnet.
    #[error("it is the network or broadcast address of {0}; choose one in between")]
    Edge(IpNetwork),
    /// The address belongs to the node's router.
    #[error("it is the default gateway; choose a free address")]
    Gateway,
    /// All nodes would answer ARP for a routed address.
    #[error(
        "it is in the subnet of link {0}; use mode arp, or an address that only routes lead to"
    )]
    OnLink(String),
}

impl Leases {
    /// Opens a socket in the namespace of the calling thread, and reads the node's links.
    pub fn open(underlay: IpAddr) -> Result<Self, OverlayError> {
        let netlink = Netlink::open().map_err(OverlayError::Open)?;
        let (links, fixed, leased, gateways) = Default::default();
        let mut leases = Self { netlink, underlay, links, fixed, leased, gateways };
        leases.read()?;
        Ok(leases)
    }

    /// Reads the links and addresses again. After an error the earlier ones stay.
    pub fn read(&mut self) -> Result<(), OverlayError> {
        let links = self.netlink.links().doing("list", || "links".into())?;
        // A lease that ends between the two lists must not count as another program's address.
        let leased = self.netlink.leases().doing("list", || "addresses".into())?;
        self.fixed = self.netlink.addresses().doing("list", || "addresses".into())?;
        self.fixed.retain(|address| !leased.contains(address));
        (self.links, self.leased) = (links, leased);
        self.gateways = FAR_AWAY.into_iter().filter_map(|ip| self.netlink.gateway_to(ip)).collect();
        Ok(())
    }

    /// Returns the floating addresses that the kernel had, each with the index of its link.
    pub fn found(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        self.leased.iter().map(|address| (address.ip, address.link))
    }

    /// Returns the place for an address.
    pub fn place(&self, ip: IpAddr, mode: AddressMode) -> Result<Place, Misfit> {
        let link = |address: &Address| self.links.iter().find(|link| link.index == address.link);
        if let Some(own) = self.fixed.iter().filter(|own| own.ip == ip).find_map(link) {
            return Err(Misfit::Own(own.name.clone()));
        }
        if self.gateways.iter().any(|(_, gateway)| *gateway == ip) {
            return Err(Misfit::Gateway);
        }
        let mut on_subnet = self.fixed.iter().filter_map(|own| {
            let subnet = IpNetwork::new(own.ip, own.prefix).ok().filter(|it| it.contains(ip))?;
            Some((link(own).filter(|link| self.leads_outside(link))?, subnet))
        });
        let bare = |link: &Link| Place { link: link.index, station: None, gateway: None };
        let place = match mode {
            AddressMode::Routed => {
                if let Some((link, _)) = on_subnet.next() {
                    return Err(Misfit::OnLink(link.name.clone()));
                }
                self.links.iter().find(|link| link.framing == Framing::Loopback).map(bare)
            }
            AddressMode::Command => underlay_link(&self.links, &self.fixed, self.underlay)
                .filter(|link| link.has_carrier)
                .map(bare),
            AddressMode::Arp => {
                let (link, subnet) =
                    on_subnet.find(|(link, _)| link.has_carrier).ok_or(Misfit::NoLink)?;
                let is_edge = ip == subnet.network() || (ip.is_ipv4() && ip == subnet.broadcast());
                if is_edge && subnet.prefix() + 1 < Family::of(ip).bits() {
                    return Err(Misfit::Edge(
                        IpNetwork::new(subnet.network(), subnet.prefix()).unwrap_or(subnet),
                    ));
                }
                let mut gateways = self.gateways.iter().filter(|(index, _)| *index == link.index);
                let gateway = gateways.find(|(_, gateway)| gateway.is_ipv4() == ip.is_ipv4());
                link.mac.map(|mac| Place {
                    station: Some((subnet.ip(), mac)),
                    gateway: gateway.map(|(_, ip)| *ip),
                    ..bare(link)
                })
            }
        };
        place.ok_or(Misfit::NoLink)
    }

    /// Gives the node an address for a time of whole seconds, or renews it.
    pub fn hold(&mut self, ip: IpAddr, link: u32, time: Duration) -> Result<(), OverlayError> {
        self.netlink.lease(&single(ip, link), time).doing("add", || format!("address {ip}"))
    }

    /// Takes an address away from the node, unless it is gone already.
    pub fn release(&mut self, ip: IpAddr, link: u32) -> Result<(), OverlayError> {
        ignore_gone(self.netlink.remove_address(&single(ip, link)))
            .doing("remove", || format!("address {ip}"))
    }

    fn leads_outside(&self, link: &Link) -> bool {
        link.framing == Framing::Ethernet
            && names::role(&link.name).is_none()
            && !names::is_gate(&link.name)
            && !has_only_containers(&self.links, &self.fixed, self.underlay, link.index)
    }
}

/// Removes all floating addresses.
pub(crate) fn clean(underlay: IpAddr) -> Result<(), OverlayError> {
    let mut leases = Leases::open(underlay)?;
    let found: Vec<_> = leases.found().collect();
    found.into_iter().try_for_each(|(ip, link)| leases.release(ip, link))
}

fn single(ip: IpAddr, link: u32) -> Address {
    Address { link, ip, prefix: Family::of(ip).bits() }
}
