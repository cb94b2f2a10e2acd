//! Virtual addresses. One transparent socket per protocol serves all their ports. The overlay's packet filter leads the
//! packets to these sockets (TPROXY, see `networking/tproxy.rst` of the kernel).

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4},
    sync::Arc,
};

use arc_swap::ArcSwap;
use portolan_model::Protocol;
use portolan_plane::{Frontend, FrontendAddress};
use socket2::{Domain, Socket, Type};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    engine::Engine,
    listener::{self, Listener},
    served::{Served, Serves},
    udp::datagram,
};

/// The number of TCP ports that are tried until the UDP port with the same number is free, too.
const TRIES: usize = 16;

/// The frontends by address.
type Table = BTreeMap<(IpAddr, Protocol), Arc<Served>>;

/// The virtual addresses of a relay, and the sockets that serve them. The sockets are closed when this is dropped.
#[derive(Debug)]
pub(crate) struct Vips {
    table: Arc<ArcSwap<Table>>,
    /// The port of both sockets.
    pub(crate) port: u16,
    /// The sockets for TCP and for UDP.
    pub(crate) listeners: Vec<Listener>,
    closing: CancellationToken,
}

/// Returns the frontend's address if it is a virtual one.
pub(crate) fn address(frontend: &Frontend) -> Option<IpAddr> {
    match frontend.address {
        FrontendAddress::Vip(_, ip) => Some(ip),
        FrontendAddress::Node | FrontendAddress::Ip(_) => None,
    }
}

impl Vips {
    /// Creates the table without any addresses or sockets.
    pub(crate) fn new() -> Self {
        Self {
            table: Arc::default(),
            port: 0,
            listeners: Vec::new(),
            closing: CancellationToken::new(),
        }
    }

    /// Listens on the sockets of an earlier relay, or else on new ones in the network namespace of the calling thread.
    pub(crate) fn listen(
        &mut self,
        engine: &Arc<Engine>,
        inherited: Option<(Socket, Socket)>,
    ) -> io::Result<()> {
        let (tcp, udp) = inherited.map_or_else(transparent_pair, Ok)?;
        self.port = port(&tcp)?;
        for (socket, protocol) in [(tcp, Protocol::Tcp), (udp, Protocol::Udp)] {
            let table = Arc::clone(&self.table);
            let find =
                move |dialled: SocketAddr| table.load().get(&(dialled.ip(), protocol)).cloned();
            let until = (&self.closing, &TaskTracker::new());
            self.listeners.push(Listener::start(
                engine,
                (socket, protocol),
                Serves::ByAddress(Box::new(find)),
                until,
            )?);
        }
        Ok(())
    }

    /// Serves the frontends with virtual addresses among these, and no others.
    pub(crate) fn serve<'a>(&self, frontends: impl Iterator<Item = &'a Arc<Served>>) {
        let table = frontends.filter_map(|served| {
            let key = (address(&served.frontend)?, served.frontend.protocol);
            Some((key, Arc::clone(served)))
        });
        self.table.store(Arc::new(table.collect()));
    }

    /// Stops reading from the sockets.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }
}

impl Drop for Vips {
    fn drop(&mut self) {
        self.close();
    }
}

fn port(socket: &Socket) -> io::Result<u16> {
    Ok(socket.local_addr()?.as_socket().map_or(0, |address| address.port()))
}

/// Opens a TCP and a UDP socket that accept packets for other addresses, on one port of the loopback address.
fn transparent_pair() -> io::Result<(Socket, Socket)> {
    let mut tries = 0..TRIES;
    loop {
        let tcp = transparent(Type::STREAM, 0)?;
        match transparent(Type::DGRAM, port(&tcp)?) {
            Ok(udp) => return Ok((tcp, udp)),
            Err(error) if error.kind() == ErrorKind::AddrInUse && tries.next().is_some() => {}
            Err(error) => return Err(error),
        }
    }
}

fn transparent(kind: Type, port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind.nonblocking(), None)?;
    socket.set_ip_transparent_v4(true)?;
    let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
    if kind == Type::STREAM {
        socket.bind(&address.into())?;
        socket.listen(listener::BACKLOG)?;
    } else {
        datagram::prepare_transparent(&socket)?;
        socket.bind(&address.into())?;
    }
    Ok(socket)
}
