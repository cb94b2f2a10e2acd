//! Docker's links and the node's routes, as far as the encryption of Docker's networks needs them.

use std::{
    io,
    net::{IpAddr, UdpSocket},
};

use portolan_overlay::DockerLinks;
use sandboxes::DockerNamespaces;

/// The operations on the node. They block.
pub(super) trait Kernel {
    fn links(&self) -> DockerLinks;
    /// Limits the size of the containers' packets, or with `None` lifts the limit.
    fn set_mtu(&self, links: &DockerLinks, mtu: Option<u32>) -> io::Result<()>;
    fn has_address(&self, ip: IpAddr) -> bool;
    /// Returns the address from which the node's routes reach another one. This sends nothing.
    fn source(&self, to: IpAddr) -> Option<IpAddr>;
}

impl Kernel for DockerNamespaces {
    fn links(&self) -> DockerLinks {
        DockerLinks::read(self.dir())
    }

    fn set_mtu(&self, links: &DockerLinks, mtu: Option<u32>) -> io::Result<()> {
        links.limit_packets(self.on_overlays()?, mtu)
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        UdpSocket::bind((ip, 0)).is_ok()
    }

    fn source(&self, to: IpAddr) -> Option<IpAddr> {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect((to, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }
}
