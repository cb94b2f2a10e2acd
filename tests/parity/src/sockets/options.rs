//! Sockets in other namespaces, and the options that socket2 lacks.

#![expect(unsafe_code, reason = "no library has all these socket options")]

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsRawFd,
    time::Duration,
};

use anyhow::Result;
use libc::{c_int, socklen_t};
use portolan_testbed::Protocol;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Socket, Type};

use crate::netns::Netns;

pub(super) fn socket(
    netns: &Netns,
    is_ipv6: bool,
    protocol: Protocol,
    is_multipath: bool,
) -> Result<Socket> {
    let domain = if is_ipv6 { Domain::IPV6 } else { Domain::IPV4 };
    let kind = if protocol == Protocol::Tcp { Type::STREAM } else { Type::DGRAM };
    let multipath = is_multipath.then_some(socket2::Protocol::MPTCP);
    let socket = netns.enter(|| {
        if is_multipath {
            // The setting belongs to the namespace. Mainline Linux has it on by default, but not every kernel does.
            std::fs::write("/proc/sys/net/mptcp/enabled", "1")?;
        }
        Ok(Socket::new(domain, kind, multipath)?)
    })?;
    socket.set_reuse_address(true)?;
    Ok(socket)
}

pub(super) fn wildcard(is_ipv6: bool, port: u16) -> SocketAddr {
    let ip = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    SocketAddr::new(ip, port)
}

pub(super) fn set(socket: &Socket, level: c_int, name: c_int, value: c_int) -> io::Result<()> {
    set_bytes(socket, level, name, &value.to_ne_bytes())
}

pub(super) fn set_bytes(
    socket: &Socket,
    level: c_int,
    name: c_int,
    value: &[u8],
) -> io::Result<()> {
    let size = value.len() as socklen_t;
    // SAFETY: the kernel reads `size` bytes, which `value` has.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value.as_ptr().cast(), size) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets an option for IPv4, and its counterpart if the socket has IPv6.
pub(super) fn set_ip(socket: &Socket, [ipv4, ipv6]: [c_int; 2], value: c_int) -> io::Result<()> {
    if socket.domain()? == Domain::IPV6 {
        set(socket, libc::IPPROTO_IPV6, ipv6, value)?;
    }
    set(socket, libc::IPPROTO_IP, ipv4, value)
}

/// Returns the first bytes of an option's value.
pub(super) fn get<const N: usize>(
    socket: &Socket,
    level: c_int,
    name: c_int,
) -> io::Result<[u8; N]> {
    let mut value = [0; N];
    let mut size = N as socklen_t;
    // SAFETY: the kernel writes at most `size` bytes, which `value` has.
    let result = unsafe {
        libc::getsockopt(socket.as_raw_fd(), level, name, value.as_mut_ptr().cast(), &raw mut size)
    };
    if result == 0 { Ok(value) } else { Err(io::Error::last_os_error()) }
}

/// Waits for one of the sockets to have an event or an error, and returns it.
pub(super) fn first_ready(sockets: &[Socket], event: PollFlags, wait: Duration) -> Option<&Socket> {
    let mut polled: Vec<_> = sockets.iter().map(|socket| PollFd::new(socket, event)).collect();
    poll(&mut polled, Timespec::try_from(wait).ok().as_ref()).ok()?;
    sockets.iter().zip(polled).find(|(_, polled)| !polled.revents().is_empty()).map(|found| found.0)
}
