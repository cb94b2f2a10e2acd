//! What a node has for encrypting the traffic to other nodes, before an agent runs there.

use std::net::IpAddr;

use rustix::io::Errno;

use crate::netlink::{Kind, Netlink, NetlinkError, wireguard::WireGuard};

/// Returns true if the kernel has WireGuard. Asking makes it load the module.
///
/// # Errors
/// Fails if the kernel cannot be asked.
pub fn has_wireguard() -> Result<bool, NetlinkError> {
    match WireGuard::open(0) {
        Ok(_) => Ok(true),
        Err(error) if error.errno() == Some(Errno::NOENT) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns true if an address is on a WireGuard, TUN or TAP interface, as those of Tailscale and Nebula are.
///
/// # Errors
/// Fails if links or addresses cannot be listed.
pub fn is_on_vpn(ip: IpAddr) -> Result<bool, NetlinkError> {
    let mut netlink = Netlink::open()?;
    let (links, addresses) = (netlink.links()?, netlink.addresses()?);

    let mut vpns = links.iter().filter(|link| matches!(link.kind, Kind::WireGuard | Kind::Tap));
    Ok(vpns.any(|vpn| addresses.iter().any(|own| own.link == vpn.index && own.ip == ip)))
}
