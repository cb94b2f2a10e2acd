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
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;

use crate::{
    engine::Engine,
    listener,
    served::Served,
    tcp,
    udp::{
        self,
        datagram::{self, Received},
    },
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
    /// Opens the sockets in the network namespace of the calling thread.
    pub(crate) fn open(engine: &Arc<Engine>) -> io::Result<Self> {
        let (tcp, udp, port) = transparent_pair()?;
        let vips = Self { table: Arc::default(), port, closing: CancellationToken::new() };
        let worker = engine.workers.next();
        let listener = {
            let _runtime = worker.runtime.enter();
            tcp::listener(tcp)?
        };
        let udp_listener = {
            let _runtime = engine.runtime.enter();
            UdpSocket::from_std(udp.into())?
        };
        let table = Arc::clone(&vips.table);
        let accept =
            tcp::accept(Arc::clone(engine), worker.clone(), listener, move |client: &Socket| {
                let destination = client.local_addr().ok()?.as_socket()?;
                find(&table, destination, Protocol::Tcp)
            });
        let table = Arc::clone(&vips.table);
        let receive = udp::receive(Arc::clone(engine), udp_listener, move |received: &Received| {
            find(&table, received.destination?, Protocol::Udp)
        });
        let closing = vips.closing.clone();
        engine
            .tasks
            .spawn_on(async move { closing.run_until_cancelled(accept).await }, &worker.runtime);
        let closing = vips.closing.clone();
        engine
            .tasks
            .spawn_on(async move { closing.run_until_cancelled(receive).await }, &engine.runtime);
        Ok(vips)
    }

    /// Serves the frontends with virtual addresses among these, and no others.
    pub(crate) fn serve<'a>(&self, frontends: impl Iterator<Item = &'a Arc<Served>>) {
        let table = frontends.filter_map(|served| {
            let key = (address(&served.frontend)?, served.frontend.protocol);
            Some((key, Arc::clone(served)))
        });
        self.table.store(Arc::new(table.collect()));
    }

    /// Closes the sockets.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }
}

impl Drop for Vips {
    fn drop(&mut self) {
        self.close();
    }
}

fn find(
    table: &ArcSwap<Table>,
    destination: SocketAddr,
    protocol: Protocol,
) -> Option<Arc<Served>> {
    table.load().get(&(destination.ip(), protocol)).cloned()
}

/// Opens a TCP and a UDP socket that accept packets for other addresses, on one port of the loopback address.
fn transparent_pair() -> io::Result<(Socket, Socket, u16)> {
    let mut tries = 0..TRIES;
    loop {
        let tcp = transparent(Type::STREAM, 0)?;
        let port = tcp.local_addr()?.as_socket().map_or(0, |address| address.port());
        match transparent(Type::DGRAM, port) {
            Ok(udp) => return Ok((tcp, udp, port)),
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
