//! Links: bridges, VXLAN links in collect-metadata mode, veth pairs.

use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST, Parseable};
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{
        InfoBridge, InfoData, InfoKind, InfoVeth, InfoVxlan, LinkAttribute, LinkExtentMask,
        LinkFlags, LinkInfo, LinkLayerType, LinkMessage,
    },
};
use portolan_model::MacAddress;
use rustix::io::Errno;

use super::{Netlink, NetlinkError, port};

const NEW_LINK: u16 = 16;

/// The kind of a link, as far as the overlay distinguishes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Bridge,
    /// A VXLAN link. If `external` is true, the link takes the VNI and the remote address from each packet's route
    /// (collect-metadata mode).
    Vxlan {
        port: u16,
        external: bool,
    },
    Veth,
    /// The network card of a virtual machine.
    Tap,
    /// A routing domain. Its members are routed links, not ports.
    Vrf,
    WireGuard,
    Other,
}

/// The header before the IP header on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    Ethernet,
    Loopback,
    /// No header, or one that only this kind of link has. Examples are tunnels such as `wg0` and `ppp0`.
    Other,
}

/// An existing link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) framing: Framing,
    pub(crate) mtu: u32,
    pub(crate) mac: Option<MacAddress>,
    pub(crate) up: bool,
    /// True if the link is up and has a signal.
    pub(crate) has_carrier: bool,
    /// The link's group, a number that packet filters compare faster than a name.
    pub(crate) group: u32,
    /// The index of the bridge, bond or VRF to which the link belongs.
    pub(crate) master: Option<u32>,
    pub(crate) alias: Option<String>,
    /// True if the link is a bridge port that exchanges no frames with other isolated ports.
    pub(crate) isolated: bool,
}

/// A link to create.
#[derive(Debug)]
pub(crate) struct NewLink<'a> {
    pub(crate) name: &'a str,
    pub(crate) mtu: u32,
    pub(crate) mac: Option<MacAddress>,
    /// The index of the bridge of which the link becomes a port.
    pub(crate) bridge: Option<u32>,
    pub(crate) peer: Option<Peer<'a>>,
    pub(crate) kind: Kind,
}

/// The other end of a veth pair.
#[derive(Debug)]
pub(crate) struct Peer<'a> {
    pub(crate) name: &'a str,
    pub(crate) mac: MacAddress,
    /// The namespace in which the kernel creates this end. `None` means the namespace of the node's end.
    pub(crate) netns: Option<BorrowedFd<'a>>,
}

impl NewLink<'_> {
    fn message(&self) -> LinkMessage {
        let mut message = LinkMessage::default();
        message.attributes =
            vec![LinkAttribute::IfName(self.name.to_owned()), LinkAttribute::Mtu(self.mtu)];
        if let Some(mac) = self.mac {
            message.attributes.push(LinkAttribute::Address(mac.0.to_vec()));
        }
        if let Some(bridge) = self.bridge {
            message.attributes.push(LinkAttribute::Controller(bridge));
        }
        message.attributes.push(LinkAttribute::LinkInfo(self.info()));
        message
    }

    fn info(&self) -> Vec<LinkInfo> {
        match self.kind {
            Kind::Bridge => vec![
                LinkInfo::Kind(InfoKind::Bridge),
                // ARP broadcasts are the only multicast frames on the bridge.
                LinkInfo::Data(InfoData::Bridge(vec![InfoBridge::MulticastSnooping(false)])),
            ],
            Kind::Vxlan { port, external } => vec![
                LinkInfo::Kind(InfoKind::Vxlan),
                LinkInfo::Data(InfoData::Vxlan(vec![
                    InfoVxlan::Port(port),
                    InfoVxlan::Learning(false),
                    InfoVxlan::CollectMetadata(external),
                ])),
            ],
            Kind::WireGuard => vec![LinkInfo::Kind(InfoKind::Wireguard)],
            Kind::Veth | Kind::Tap | Kind::Vrf | Kind::Other => {
                let mut info = vec![LinkInfo::Kind(InfoKind::Veth)];
                if let Some(peer) = &self.peer {
                    let mut message = LinkMessage::default();
                    message.attributes = vec![
                        LinkAttribute::IfName(peer.name.to_owned()),
                        LinkAttribute::Mtu(self.mtu),
                        LinkAttribute::Address(peer.mac.0.to_vec()),
                    ];
                    let netns = peer.netns.map(|fd| LinkAttribute::NetNsFd(fd.as_raw_fd()));
                    message.attributes.extend(netns);
                    info.push(LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(message))));
                }
                info
            }
        }
    }
}

impl Link {
    fn parse(kind: u16, payload: &[u8]) -> Option<Self> {
        let message = (kind == NEW_LINK).then(|| parse_briefly(payload)).flatten()?;
        let mut link = Self {
            index: message.header.index,
            name: String::new(),
            kind: Kind::Other,
            framing: match message.header.link_layer_type {
                LinkLayerType::Ether => Framing::Ethernet,
                LinkLayerType::Loopback => Framing::Loopback,
                _ => Framing::Other,
            },
            mtu: 0,
            mac: None,
            up: message.header.flags.contains(LinkFlags::Up),
            has_carrier: message.header.flags.contains(LinkFlags::LowerUp),
            group: 0,
            master: None,
            alias: None,
            isolated: false,
        };
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::Address(bytes) => link.mac = bytes.try_into().ok().map(MacAddress),
                LinkAttribute::Group(group) => link.group = group,
                LinkAttribute::Controller(index) => link.master = Some(index),
                LinkAttribute::IfAlias(alias) => link.alias = Some(alias),
                LinkAttribute::LinkInfo(info) => {
                    (link.kind, link.isolated) = (kind_of(&info), port::is_isolated(&info));
                }
                _ => {}
            }
        }
        Some(link)
    }
}

/// Parses a link without the settings of each address family. They are half of the message, and nothing here needs them.
pub(super) fn parse_briefly(payload: &[u8]) -> Option<LinkMessage> {
    /// The size of `struct ifinfomsg`.
    const HEADER: usize = 16;
    let (header, mut rest) = payload.split_at_checked(HEADER)?;
    let mut brief = Vec::with_capacity(payload.len());
    brief.extend(header);
    while let Ok(attribute) = netlink_packet_core::NlaBuffer::new_checked(rest) {
        let (whole, next) =
            rest.split_at(usize::from(attribute.length()).next_multiple_of(4).min(rest.len()));
        if attribute.kind() != libc::IFLA_AF_SPEC {
            brief.extend(whole);
        }
        rest = next;
    }
    LinkMessage::parse(&brief[..]).ok()
}

fn kind_of(info: &[LinkInfo]) -> Kind {
    for part in info {
        match part {
            LinkInfo::Kind(InfoKind::Bridge) => return Kind::Bridge,
            LinkInfo::Kind(InfoKind::Veth) => return Kind::Veth,
            LinkInfo::Kind(InfoKind::Tun) => return Kind::Tap,
            LinkInfo::Kind(InfoKind::Vrf) => return Kind::Vrf,
            LinkInfo::Kind(InfoKind::Wireguard) => return Kind::WireGuard,
            LinkInfo::Data(InfoData::Vxlan(data)) => {
                let port = data.iter().find_map(|d| match d {
                    InfoVxlan::Port(port) => Some(*port),
                    _ => None,
                });
                return Kind::Vxlan {
                    port: port.unwrap_or_default(),
                    external: data.contains(&InfoVxlan::CollectMetadata(true)),
                };
            }
            _ => {}
        }
    }
    Kind::Other
}

/// Returns a message that changes an existing link.
fn set(index: u32, attributes: Vec<LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes = attributes;
    message
}

impl Netlink {
    /// Lists all links.
    pub(crate) fn links(&mut self) -> Result<Vec<Link>, NetlinkError> {
        match &self.table {
            Some(table) => table.links(),
            None => self.dump_links().map(|(links, _)| links),
        }
    }

    /// Asks the kernel for all links. Also returns false if some may be missing, because they changed all the time.
    pub(super) fn dump_links(&mut self) -> Result<(Vec<Link>, bool), NetlinkError> {
        // Leave out the statistics, which are half of the answer.
        let brief = LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]);
        let request = RouteNetlinkMessage::GetLink(set(0, vec![brief]));
        self.checked_dump(&request, Link::parse)
    }

    /// Returns the link with this name, or `None` if there is none.
    pub(crate) fn link(&mut self, name: &str) -> Result<Option<Link>, NetlinkError> {
        self.get_link(set(0, vec![LinkAttribute::IfName(name.to_owned())]))
    }

    /// Returns the link with this index, or `None` if there is none.
    pub(super) fn link_at(&mut self, index: u32) -> Result<Option<Link>, NetlinkError> {
        self.get_link(set(index, vec![LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats])]))
    }

    fn get_link(&mut self, request: LinkMessage) -> Result<Option<Link>, NetlinkError> {
        self.send(RouteNetlinkMessage::GetLink(request), NLM_F_REQUEST | NLM_F_ACK)?;
        let mut found = None;
        match self.receive(|kind, payload| found = Link::parse(kind, payload)) {
            Err(error) if error.errno() == Some(Errno::NODEV) => Ok(None),
            received => received.map(|_| found),
        }
    }

    /// Creates a link, which is down at first.
    pub(crate) fn add_link(&mut self, link: &NewLink<'_>) -> Result<(), NetlinkError> {
        let request = RouteNetlinkMessage::NewLink(link.message());
        self.change(request, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Removes a link. A veth link disappears with its other end.
    pub(crate) fn remove_link(&mut self, index: u32) -> Result<(), NetlinkError> {
        self.change(RouteNetlinkMessage::DelLink(set(index, Vec::new())), 0)
    }

    /// Sets a link up.
    pub(crate) fn set_up(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = set(index, Vec::new());
        message.header.flags = LinkFlags::Up;
        message.header.change_mask = LinkFlags::Up;
        self.change(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Brings a link up on which the kernel does not ask for the Ethernet addresses of neighbours.
    pub(crate) fn set_up_without_neighbours(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = set(index, Vec::new());
        message.header.flags = LinkFlags::Up | LinkFlags::Noarp;
        message.header.change_mask = LinkFlags::Up | LinkFlags::Noarp;
        self.change(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Makes the kernel process the carrier of a link that was just set up. Otherwise the kernel does so later, and the
    /// link drops packets until then. `rtnl_getlink` does this since Linux 6.8. On older kernels the first packets may
    /// have to be sent again.
    pub(crate) fn settle(&mut self, index: u32) -> Result<(), NetlinkError> {
        self.change(RouteNetlinkMessage::GetLink(set(index, Vec::new())), 0)
    }

    /// Sets the largest packet that a link carries, in bytes.
    pub(crate) fn set_mtu(&mut self, index: u32, mtu: u32) -> Result<(), NetlinkError> {
        let message = set(index, vec![LinkAttribute::Mtu(mtu)]);
        self.change(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Returns the length of a link's transmit queue.
    pub(super) fn queue_length(&mut self, index: u32) -> Result<Option<u32>, NetlinkError> {
        self.send(RouteNetlinkMessage::GetLink(set(index, Vec::new())), NLM_F_REQUEST | NLM_F_ACK)?;
        let mut attributes = Vec::new();
        self.receive(|_, payload| {
            attributes.extend(parse_briefly(payload).into_iter().flat_map(|link| link.attributes));
        })?;
        Ok(attributes.into_iter().find_map(|attribute| match attribute {
            LinkAttribute::TxQueueLen(length) => Some(length),
            _ => None,
        }))
    }

    /// Sets that length.
    pub(super) fn set_queue_length(&mut self, index: u32, length: u32) -> Result<(), NetlinkError> {
        let message = set(index, vec![LinkAttribute::TxQueueLen(length)]);
        self.change(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Sets a link's Ethernet address.
    pub(crate) fn set_mac(&mut self, index: u32, mac: MacAddress) -> Result<(), NetlinkError> {
        let message = set(index, vec![LinkAttribute::Address(mac.0.to_vec())]);
        self.change(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Sets a link's group.
    pub(crate) fn set_group(&mut self, index: u32, group: u32) -> Result<(), NetlinkError> {
        let message = set(index, vec![LinkAttribute::Group(group)]);
        self.change(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Makes a link a port of a bridge.
    pub(crate) fn set_bridge(&mut self, index: u32, bridge: u32) -> Result<(), NetlinkError> {
        let message = set(index, vec![LinkAttribute::Controller(bridge)]);
        self.change(RouteNetlinkMessage::SetLink(message), 0)
    }

    /// Sets a link's alias, a free text of at most 255 bytes.
    pub(crate) fn set_alias(&mut self, index: u32, alias: &str) -> Result<(), NetlinkError> {
        let message = set(index, vec![LinkAttribute::IfAlias(alias.to_owned())]);
        self.change(RouteNetlinkMessage::SetLink(message), 0)
    }
}
