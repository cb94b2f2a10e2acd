//! Asks the machines on a link for an address, and announces one: by ARP (RFC 826, RFC 5227) and by neighbour discovery
//! (RFC 4861). The kernel's own table of neighbours would not tell when an answer came.

use std::{
    io::{self, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6},
    num::NonZeroU32,
};

use portolan_model::MacAddress;
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, SockFilter, Socket, Type};

/// The start of an ARP packet for IPv4 over Ethernet, with the type of its frame.
const ARP: [u8; 8] = [8, 6, 0, 1, 8, 0, 6, 4];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
/// The types of ICMP for IPv6, and the flag with which an advertisement replaces a known Ethernet address.
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const OVERRIDE: u8 = 0x20;
const SOLICITED: u8 = 0x40;
/// The options with the Ethernet address of the sender, and of the target.
const SOURCE: u8 = 1;
const TARGET: u8 = 2;
/// No router has forwarded a packet with this hop limit.
const ON_LINK: u8 = 255;
/// The maximum number of packets that one call reads, so that a flood does not hold up the caller.
const AT_ONCE: usize = 256;

/// A node's own addresses on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Station {
    /// The link's index.
    pub link: u32,
    /// The IP address. It is unspecified if the link has none of the version.
    pub ip: IpAddr,
    /// The Ethernet address.
    pub mac: MacAddress,
}

/// Another machine's statement that it has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heard {
    /// The address.
    pub ip: IpAddr,
    /// The machine's Ethernet address.
    pub mac: MacAddress,
    /// True if nobody has asked. A switch answers in a machine's place, but does not announce.
    pub is_announcement: bool,
}

/// A socket on one link, for one version of IP.
#[derive(Debug)]
pub struct Neighbours {
    socket: Socket,
    link: u32,
    own: IpAddr,
    mac: MacAddress,
}

impl Neighbours {
    /// Opens the socket at a station. It needs `CAP_NET_RAW`.
    pub fn open(Station { link, ip: own, mac }: Station) -> io::Result<Self> {
        let socket = if own.is_ipv4() { arp_socket(link) } else { icmpv6_socket(link) }?;
        Ok(Self { socket, link, own, mac })
    }

    /// Asks who has an address. This node does not answer itself.
    pub fn ask(&self, ip: IpAddr) -> io::Result<()> {
        match (self.own, ip) {
            (IpAddr::V4(own), IpAddr::V4(ip)) => self.send_arp(REQUEST, own, ip),
            (IpAddr::V6(_), IpAddr::V6(ip)) => self.solicit(&self.socket, ip),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Asks for an address from one that this node holds. The machine that has it then knows where the other is.
    pub fn ask_as(&self, held: IpAddr, ip: IpAddr) -> io::Result<()> {
        match (held, ip) {
            (IpAddr::V4(held), IpAddr::V4(ip)) => self.send_arp(REQUEST, held, ip),
            (IpAddr::V6(held), IpAddr::V6(ip)) => {
                let socket = icmpv6_socket(self.link)?;
                socket.bind(&SocketAddrV6::new(held, 0, 0, 0).into())?;
                self.solicit(&socket, ip)
            }
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Tells all machines on the link that this node has an address.
    pub fn announce(&self, ip: IpAddr) -> io::Result<()> {
        match ip {
            IpAddr::V4(ip) => self.send_arp(REQUEST, ip, ip),
            IpAddr::V6(ip) => {
                let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
                self.send_icmpv6(&self.socket, [ADVERTISEMENT, OVERRIDE, TARGET], ip, all_nodes)
            }
        }
    }

    /// Does the same in the other form that ARP has.
    pub fn announce_by_reply(&self, ip: IpAddr) -> io::Result<()> {
        match ip {
            IpAddr::V4(ip) => self.send_arp(REPLY, ip, ip),
            IpAddr::V6(_) => self.announce(ip),
        }
    }

    /// Returns the answers and announcements of other machines since the last call.
    pub fn heard(&self) -> Vec<Heard> {
        let parse = if self.own.is_ipv4() { parse_arp } else { parse_advertisement };
        let mut packet = [0; 128];
        let read = std::iter::from_fn(|| {
            let length = (&self.socket).read(&mut packet).ok()?;
            Some(packet.get(..length).and_then(parse))
        });
        read.take(AT_ONCE).flatten().filter(|heard| heard.mac != self.mac).collect()
    }

    fn solicit(&self, socket: &Socket, ip: Ipv6Addr) -> io::Result<()> {
        let solicited = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).to_bits();
        let group = Ipv6Addr::from_bits(solicited | ip.to_bits() & 0xff_ffff);
        self.send_icmpv6(socket, [SOLICITATION, 0, SOURCE], ip, group)
    }

    fn send_arp(&self, operation: u8, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let (mac, sender, target) = (&self.mac.0[..], sender.octets(), target.octets());
        let target_mac = if operation == REPLY { mac } else { &[0; 6] };
        let frame = [&[0xff; 6], mac, &ARP, &[0, operation], mac, &sender, target_mac, &target];
        self.socket.send(&frame.concat()).map(drop)
    }

    /// The kernel chooses the source address, and computes the checksum.
    fn send_icmpv6(
        &self,
        socket: &Socket,
        [kind, flags, option]: [u8; 3],
        target: Ipv6Addr,
        to: Ipv6Addr,
    ) -> io::Result<()> {
        let message =
            [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets(), &[option, 1], &self.mac.0];
        socket.send_to(&message.concat(), &SocketAddrV6::new(to, 0, 0, self.link).into()).map(drop)
    }
}

/// Returns the sender of a frame with an ARP reply or announcement.
fn parse_arp(frame: &[u8]) -> Option<Heard> {
    let ([_, operation], rest) = frame.get(12..)?.strip_prefix(&ARP)?.split_first_chunk()?;
    let (mac, rest) = rest.split_first_chunk()?;
    let (sender, rest) = rest.split_first_chunk::<4>()?;
    let is_announcement = rest.get(6..10)? == sender;
    let heard = Heard { ip: IpAddr::from(*sender), mac: MacAddress(*mac), is_announcement };
    (*operation == REPLY || is_announcement).then_some(heard)
}

/// Returns the target of an advertisement. One that answers a multicast has the Ethernet address (RFC 4861, section 4.4).
fn parse_advertisement(message: &[u8]) -> Option<Heard> {
    let (target, options) = message.get(8..)?.split_first_chunk::<16>()?;
    let mac =
        options.as_chunks::<8>().0.iter().find_map(|option| option.strip_prefix(&[TARGET, 1]))?;
    let is_announcement = message.get(4)? & SOLICITED == 0;
    Some(Heard {
        ip: IpAddr::from(*target),
        mac: MacAddress(mac.try_into().ok()?),
        is_announcement,
    })
}

fn arp_socket(link: u32) -> io::Result<Socket> {
    // Without a protocol, the socket gets no packets until it is bound.
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
    socket.attach_filter(&replies_and_announcements())?;
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: the storage has room for any socket address, and gets a whole one of the stated length.
    #[expect(unsafe_code, reason = "no library has the address of a packet socket")]
    let address = unsafe {
        let address = storage.view_as::<libc::sockaddr_ll>();
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = (libc::ETH_P_ARP as u16).to_be();
        address.sll_ifindex = link.cast_signed();
        SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as u32)
    };
    socket.bind(&address)?;
    Ok(socket)
}

fn icmpv6_socket(link: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.attach_filter(&only(&[(0, ADVERTISEMENT), (libc::SKF_NET_OFF + 7, ON_LINK)]))?;
    socket.bind_device_by_index_v6(NonZeroU32::new(link))?;
    socket.set_multicast_hops_v6(ON_LINK.into())?;
    socket.set_multicast_loop_v6(false)?;
    Ok(socket)
}

/// Returns a filter that drops the questions of other machines, so that a busy link does not fill the socket.
fn replies_and_announcements() -> [SockFilter; 8] {
    let step = |code: u32, skip, value| SockFilter::new(code as u16, skip, 0, value);
    let load = |size, offset| step(libc::BPF_LD | size | libc::BPF_ABS, 0, offset);
    let (operation, sender, target) = (21, 28, 38);
    [
        load(libc::BPF_B, operation),
        step(libc::BPF_JMP | libc::BPF_JEQ, 5, REPLY.into()),
        load(libc::BPF_W, sender),
        step(libc::BPF_MISC | libc::BPF_TAX, 0, 0),
        load(libc::BPF_W, target),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_X, 1, 0),
        step(libc::BPF_RET, 0, 0),
        step(libc::BPF_RET, 0, u32::MAX),
    ]
}

/// Returns a filter that accepts the packets with these bytes at these offsets (`SO_ATTACH_FILTER` of socket(7)).
fn only(bytes: &[(i32, u8)]) -> Vec<SockFilter> {
    let step = |code: u32, skip, value| SockFilter::new(code as u16, skip, 0, value);
    let tests = bytes.iter().flat_map(|(offset, byte)| {
        [
            step(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, offset.cast_unsigned()),
            step(libc::BPF_JMP | libc::BPF_JEQ, 1, (*byte).into()),
            step(libc::BPF_RET, 0, 0),
        ]
    });
    tests.chain([step(libc::BPF_RET, 0, u32::MAX)]).collect()
}
