//! The size of a detour's UDP replies. A router's "too big" names the published port, and does not reach their socket.

use std::{io, net::IpAddr};

use nix::{libc, setsockopt_impl, sockopt_impl, sys::socket::setsockopt};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::Socket;

sockopt_impl!(Ipv6Mtu, SetOnly, libc::IPPROTO_IPV6, libc::IPV6_MTU, libc::c_int);

/// Makes a socket's datagrams fit any path. `ip` has the socket's IP version.
pub(crate) fn fit_any_path(socket: &Socket, ip: IpAddr) -> io::Result<()> {
    if ip.is_ipv4() {
        set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT)?;
    } else {
        setsockopt(socket, Ipv6Mtu, &1280)?;
    }
    Ok(())
}
