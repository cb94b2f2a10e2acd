//! Opens the sockets of a frontend, and listens on them.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
};

use nix::ifaddrs::getifaddrs;
use portolan_model::Protocol;
use portolan_plane::{Frontend, FrontendAddress, OpError};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use tokio::io::unix::AsyncFd;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    engine::Engine,
    served::Serves,
    tcp,
    udp::{self, datagram},
};

/// The maximum number of connections that wait to be accepted. The kernel limits it to net.core.somaxconn.
pub(crate) const BACKLOG: i32 = 65_535;

/// A socket on which the relay listens. It stays open until this is dropped.
#[derive(Debug, Clone)]
pub(crate) enum Listener {
    Tcp(Arc<AsyncFd<Socket>>),
    Udp(udp::Listener),
}

impl Listener {
    /// Reads from a socket until `closing` is cancelled. `tasks` waits for that.
    pub(crate) fn start(
        engine: &Arc<Engine>,
        (socket, protocol): (Socket, Protocol),
        serves: Serves,
        (closing, tasks): (&CancellationToken, &TaskTracker),
    ) -> io::Result<Self> {
        let closing = closing.clone();
        match protocol {
            Protocol::Tcp => {
                let worker = engine.workers.next();
                let _runtime = worker.runtime.enter();
                let listener = Arc::new(tcp::listener(socket)?);
                let accept =
                    tcp::accept(Arc::clone(engine), worker.clone(), Arc::clone(&listener), serves);
                tasks.spawn_on(
                    engine.listening.track_future(closing.run_until_cancelled_owned(accept)),
                    &worker.runtime,
                );
                Ok(Self::Tcp(listener))
            }
            Protocol::Udp => {
                let _runtime = engine.runtime.enter();
                let listener = udp::Listener::new(socket)?;
                let receive = udp::receive(Arc::clone(engine), listener.clone(), serves);
                tasks.spawn_on(
                    engine.listening.track_future(closing.run_until_cancelled_owned(receive)),
                    &engine.runtime,
                );
                Ok(Self::Udp(listener))
            }
        }
    }

    /// Returns another descriptor of the socket.
    pub(crate) fn duplicate(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Tcp(socket) => socket.as_fd().try_clone_to_owned(),
            Self::Udp(listener) => listener.socket.as_fd().try_clone_to_owned(),
        }
    }
}

/// Opens all sockets of a frontend, or none if one fails. A virtual address has no sockets of its own.
pub(crate) fn open(frontend: &Frontend) -> Result<Vec<Socket>, OpError> {
    let bind = |ip| bind(SocketAddr::new(ip, frontend.port), frontend.protocol);
    let refusal = |ip| move |error| refusal(frontend, ip, error);
    let mut sockets = Vec::new();
    match frontend.address {
        FrontendAddress::Node => {
            for every in [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
                match bind(every) {
                    Ok(socket) => sockets.push(socket),
                    // The machine may not support IPv6. IPv4 is enough then.
                    Err(error) if every.is_ipv6() && lacks_family(&error) => {}
                    Err(error) if error.kind() == ErrorKind::AddrInUse => {
                        sockets.extend(one_by_one(frontend, every).map_err(refusal(every))?);
                    }
                    Err(error) => return Err(refusal(every)(error)),
                }
            }
        }
        FrontendAddress::Ip(ip) => sockets.push(bind(ip).map_err(refusal(ip))?),
        FrontendAddress::Vip(..) => {}
    }
    Ok(sockets)
}

/// Opens a socket at each of the node's addresses of a family. This is necessary if another program has the port at an
/// address that is on no link, as systemd-resolved has 127.0.0.53:53. No socket can then have the port at every
/// address.
fn one_by_one(frontend: &Frontend, every: IpAddr) -> io::Result<Vec<Socket>> {
    let interfaces = getifaddrs()?.filter_map(|interface| interface.address);
    let addresses = interfaces.filter_map(|address| {
        let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::new(v4.ip().into(), frontend.port));
        let v6 = address
            .as_sockaddr_in6()
            .map(|v6| SocketAddrV6::new(v6.ip(), frontend.port, 0, v6.scope_id()).into());
        v4.or(v6)
    });
    let own: BTreeSet<SocketAddr> =
        addresses.filter(|own| own.is_ipv4() == every.is_ipv4()).collect();
    own.into_iter().map(|own| bind(own, frontend.protocol)).collect()
}

pub(crate) fn bind(address: SocketAddr, protocol: Protocol) -> io::Result<Socket> {
    let kind = match protocol {
        Protocol::Tcp => Type::STREAM,
        Protocol::Udp => Type::DGRAM,
    };
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    if !address.ip().is_unspecified() {
        // The node may get the address later.
        if address.is_ipv6() {
            socket.set_freebind_v6(true)?;
        } else {
            socket.set_freebind_v4(true)?;
        }
    }
    if protocol == Protocol::Tcp {
        // Connections of an earlier agent may still be in TIME_WAIT. UDP must not use this option: two processes could
        // share the port without noticing.
        socket.set_reuse_address(true)?;
    } else {
        datagram::prepare(&socket, address.is_ipv6())?;
    }
    socket.bind(&address.into())?;
    if protocol == Protocol::Tcp {
        socket.listen(BACKLOG)?;
    }
    Ok(socket)
}

pub(crate) fn lacks_family(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    errno == Some(Errno::AFNOSUPPORT) || errno == Some(Errno::ADDRNOTAVAIL)
}

pub(crate) fn in_use(frontend: &Frontend) -> OpError {
    OpError::PortInUse { port: format!("{}/{}", frontend.port, frontend.protocol) }
}

fn refusal(frontend: &Frontend, ip: IpAddr, source: io::Error) -> OpError {
    if source.kind() == ErrorKind::AddrInUse {
        return in_use(frontend);
    }
    OpError::Kernel {
        operation: format!("bind {}/{}", SocketAddr::new(ip, frontend.port), frontend.protocol),
        source,
    }
}
