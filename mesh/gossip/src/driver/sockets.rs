//! Binds UDP and TCP to the same address and port.

use std::{io, net::SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::StartError;

/// The receive buffer, for bursts while the process is busy. The kernel may grant less.
const RECEIVE_BUFFER: usize = 4 << 20;
/// The number of attempts to find a port that is free for both UDP and TCP.
const TRIES: usize = 16;

pub(super) async fn bind(
    addr: SocketAddr,
) -> Result<(TcpListener, UdpSocket, SocketAddr), StartError> {
    let failed = |source| StartError::Bind { addr, source };
    let mut tries = if addr.port() == 0 { TRIES } else { 1 };
    loop {
        tries -= 1;
        let tcp = TcpListener::bind(addr).await.map_err(failed)?;
        let local = tcp.local_addr().map_err(failed)?;
        match bind_udp(local) {
            Ok(udp) => return Ok((tcp, udp, local)),
            Err(error) if tries == 0 => return Err(failed(error)),
            Err(_) => {}
        }
    }
}

/// Listens at an IPv4 address that the node may get only later.
pub(super) fn listen_ahead(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_freebind_v4(true)?;
    socket.bind(&addr.into())?;
    socket.listen(128)?;
    TcpListener::from_std(socket.into())
}

/// Accepts a connection. Never returns without a listener.
pub(super) async fn accept(listener: Option<&TcpListener>) -> io::Result<(TcpStream, SocketAddr)> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

fn bind_udp(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_nonblocking(true)?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
    socket.bind(&addr.into())?;
    UdpSocket::from_std(socket.into())
}
