//! The keys and peers of a WireGuard link, by generic netlink. The messages contain the private key: never log them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use netlink_packet_core::ParseableParametrized;
use netlink_packet_generic::{GenlFamily, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as Allowed,
    WireguardAttribute as Attribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};

use super::{Netlink, NetlinkError};

/// A key of Curve25519.
pub(crate) type Key = [u8; 32];

/// The silence after which the kernel sends a peer an empty packet, in seconds. The packet keeps the way through a
/// router's NAT open, and makes the kernel dial a new peer at once.
const KEEPALIVE: u16 = 25;

/// The public state of a link.
#[derive(Debug, Default)]
pub(crate) struct Device {
    pub(crate) key: Option<Key>,
    pub(crate) port: u16,
    pub(crate) peers: BTreeMap<Key, Peer>,
}

/// A peer, as the kernel has it.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// The addresses in the tunnel from which it may send, in ascending order.
    pub(crate) addresses: Vec<IpAddr>,
    /// The source of its last authentic packet, unless it was set since.
    pub(crate) endpoint: Option<SocketAddr>,
    /// The time of the last handshake in Unix seconds, or 0.
    pub(crate) handshake_s: u64,
    pub(crate) received: u64,
    pub(crate) sent: u64,
}

/// A socket for one WireGuard link.
#[derive(Debug)]
pub(crate) struct WireGuard {
    netlink: Netlink,
    family: u16,
    link: u32,
}

impl WireGuard {
    /// Opens a socket for the link with this index, in the namespace of the calling thread.
    pub(crate) fn open(link: u32) -> Result<Self, NetlinkError> {
        let (netlink, family) = Netlink::open_generic(WireguardMessage::family_name())?;
        Ok(Self { netlink, family, link })
    }

    /// Reads the link's public key, port and peers.
    pub(crate) fn read(&mut self) -> Result<Device, NetlinkError> {
        let request = self.message(WireguardCmd::GetDevice, Vec::new());
        let parts = self.netlink.dump(&request, |kind, payload| {
            Some(GenlMessage::<WireguardMessage>::parse_with_param(payload, kind))
        })?;
        let mut device = Device::default();
        for part in parts {
            // The parser's error may quote the message.
            let part =
                part.map_err(|_| NetlinkError::Answer("an attribute is malformed".into()))?;
            for attribute in part.payload.attributes {
                match attribute {
                    Attribute::PublicKey(key) => device.key = Some(key),
                    Attribute::ListenPort(port) => device.port = port,
                    Attribute::Peers(peers) => peers.into_iter().for_each(|peer| device.add(peer)),
                    _ => {}
                }
            }
        }
        Ok(device)
    }

    /// Gives the link a private key. The kernel derives the public one.
    pub(crate) fn set_key(&mut self, private: Key) -> Result<(), NetlinkError> {
        self.set(Attribute::PrivateKey(private))
    }

    /// Sets the UDP port.
    pub(crate) fn set_port(&mut self, port: u16) -> Result<(), NetlinkError> {
        self.set(Attribute::ListenPort(port))
    }

    /// Adds or changes a peer with its addresses in the tunnel. Its sessions go on.
    pub(crate) fn set_peer(
        &mut self,
        key: Key,
        addresses: &[Ipv4Addr],
        endpoint: SocketAddr,
    ) -> Result<(), NetlinkError> {
        let allowed = addresses.iter().map(|address| {
            WireguardAllowedIp(vec![
                Allowed::Family(WireguardAddressFamily::Ipv4),
                Allowed::IpAddr((*address).into()),
                Allowed::Cidr(32),
            ])
        });
        self.set(Attribute::Peers(vec![WireguardPeer(vec![
            PeerAttribute::PublicKey(key),
            PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
            PeerAttribute::Endpoint(endpoint),
            PeerAttribute::PersistentKeepalive(KEEPALIVE),
            PeerAttribute::AllowedIps(allowed.collect()),
        ])]))
    }

    /// Removes a peer, and ends its sessions.
    pub(crate) fn remove_peer(&mut self, key: Key) -> Result<(), NetlinkError> {
        self.set(Attribute::Peers(vec![WireguardPeer(vec![
            PeerAttribute::PublicKey(key),
            PeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
        ])]))
    }

    fn set(&mut self, attribute: Attribute) -> Result<(), NetlinkError> {
        let message = self.message(WireguardCmd::SetDevice, vec![attribute]);
        self.netlink.change(message, 0)
    }

    fn message(
        &self,
        cmd: WireguardCmd,
        mut attributes: Vec<Attribute>,
    ) -> GenlMessage<WireguardMessage> {
        attributes.push(Attribute::IfIndex(self.link));
        let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
        message.set_resolved_family_id(self.family);
        message
    }
}

impl Device {
    /// Adds a peer, or the rest of one that the kernel has split between two messages.
    fn add(&mut self, WireguardPeer(attributes): WireguardPeer) {
        let key = attributes.iter().find_map(|attribute| match attribute {
            PeerAttribute::PublicKey(key) => Some(*key),
            _ => None,
        });
        let Some(peer) = key.map(|key| self.peers.entry(key).or_default()) else { return };
        for attribute in attributes {
            match attribute {
                PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(endpoint),
                PeerAttribute::LastHandshake(time) => peer.handshake_s = time.seconds as u64,
                PeerAttribute::RxBytes(bytes) => peer.received = bytes,
                PeerAttribute::TxBytes(bytes) => peer.sent = bytes,
                PeerAttribute::AllowedIps(all) => {
                    for part in all.into_iter().flat_map(|allowed| allowed.0) {
                        if let Allowed::IpAddr(ip) = part {
                            peer.addresses.push(ip);
                        }
                    }
                    peer.addresses.sort_unstable();
                }
                _ => {}
            }
        }
    }
}
