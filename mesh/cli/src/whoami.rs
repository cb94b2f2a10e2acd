//! `portolan whoami`: a server for testing a mesh. It answers HTTP and UDP requests with its name
//! and both addresses.
//!
//! The answer has three lines: `hostname: web.1`, `address: 10.208.2.5:80` (the address at which
//! the request arrived) and `client: 192.0.2.7:40000` (its source, as the server sees it). Clients
//! that accept JSON get an object with these keys.

mod datagram;
mod http;

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use anyhow::Context;
use serde::Serialize;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

/// The time that requests in progress have to finish after the program was told to stop.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The arguments of `portolan whoami`.
#[derive(Debug, Clone, clap::Args)]
#[command(group = clap::ArgGroup::new("protocols").required(true).multiple(true).args(["http", "udp"]))]
pub(crate) struct WhoamiArgs {
    /// Serve HTTP on this port, for any path. /health, /wait?ms=N and /bytes/N are special
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub http: Option<u16>,
    /// Answer UDP datagrams on this port
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub udp: Option<u16>,
    /// Listen only on this address [default: all IPv4 and IPv6 addresses]
    #[arg(long, value_name = "IP")]
    pub listen: Option<IpAddr>,
    /// The name to answer with [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
}

/// The content of an answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Answer<'a> {
    hostname: &'a str,
    address: SocketAddr,
    client: SocketAddr,
}

impl<'a> Answer<'a> {
    /// Creates an answer. A socket for both families reports IPv4 addresses as IPv6 ones, so this
    /// converts them back.
    fn new(hostname: &'a str, address: SocketAddr, client: SocketAddr) -> Self {
        let plain = |at: SocketAddr| SocketAddr::new(at.ip().to_canonical(), at.port());
        Self { hostname, address: plain(address), client: plain(client) }
    }

    fn text(&self) -> String {
        let Self { hostname, address, client } = self;
        format!("hostname: {hostname}\naddress: {address}\nclient: {client}\n")
    }
}

/// Answers requests until SIGTERM or SIGINT. Then finishes the requests in progress.
///
/// # Errors
/// A port cannot be bound.
pub(crate) fn run(args: &WhoamiArgs) -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(serve(args))
}

async fn serve(args: &WhoamiArgs) -> anyhow::Result<()> {
    let name = match &args.name {
        Some(name) => name.clone(),
        None => nix::unistd::gethostname()
            .context("cannot read the host name")?
            .to_string_lossy()
            .into_owned(),
    };
    // Register the signals before binding the ports: once a port is open, the signals work.
    let (mut terminate, mut interrupt) =
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let stop = CancellationToken::new();
    let mut servers = JoinSet::new();
    // UDP comes first, so that an open TCP port proves both.
    if let Some(port) = args.udp {
        let socket = bind(args.listen, port, Type::DGRAM).with_context(|| {
            format!("cannot bind port {port}/udp; choose another one with --udp")
        })?;
        let socket = tokio::net::UdpSocket::from_std(socket.into())?;
        servers.spawn(datagram::serve(socket, name.clone(), stop.clone()));
    }
    if let Some(port) = args.http {
        let socket = bind(args.listen, port, Type::STREAM).with_context(|| {
            format!("cannot bind port {port}/tcp; choose another one with --http")
        })?;
        let listener = tokio::net::TcpListener::from_std(socket.into())?;
        servers.spawn(http::serve(listener, name.into(), stop.clone()));
    }
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        ended = servers.join_next() => {
            if let Some(ended) = ended {
                ended.context("a server failed")?;
            }
        }
    }
    stop.cancel();
    // Do not wait longer, because some clients never finish.
    let _ = tokio::time::timeout(GRACE_PERIOD, servers.join_all()).await;
    Ok(())
}

/// Binds one address, or all addresses of both families, or all IPv4 addresses if there is no IPv6.
fn bind(listen: Option<IpAddr>, port: u16, kind: Type) -> io::Result<Socket> {
    if let Some(ip) = listen {
        return bind_one(SocketAddr::new(ip, port), kind);
    }
    let every = |ip: IpAddr| bind_one(SocketAddr::new(ip, port), kind);
    match every(Ipv6Addr::UNSPECIFIED.into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            every(Ipv4Addr::UNSPECIFIED.into())
        }
        bound => bound,
    }
}

fn bind_one(at: SocketAddr, kind: Type) -> io::Result<Socket> {
    /// The number of connections that may wait to be accepted. The kernel has its own limit too.
    const BACKLOG: i32 = 4096;
    let stream = kind == Type::STREAM;
    let protocol = if stream { Protocol::TCP } else { Protocol::UDP };
    let socket = Socket::new(Domain::for_address(at), kind, Some(protocol))?;
    if at.is_ipv6() {
        socket.set_only_v6(!at.ip().is_unspecified())?;
    }
    if stream {
        socket.set_reuse_address(true)?;
    } else {
        portolan_relay::datagram::prepare(&socket, at.is_ipv6())?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&at.into())?;
    if stream {
        socket.listen(BACKLOG)?;
    }
    Ok(socket)
}
