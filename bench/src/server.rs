//! The servers of a task: nginx for requests, and this program for streams and datagrams.

use std::{
    env, fs,
    io::{self, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket},
    thread,
};

use anyhow::Result;
use portolan_testbed::{Namespace, Process};

/// The task's first port, that of nginx. The other servers follow at these distances, also where ports are published.
pub(crate) const PORT: u16 = 8000;
pub(crate) const STREAMS: u16 = 1;
pub(crate) const DATAGRAMS: u16 = 2;
/// The bytes that begin a transfer of [`BLOCKS`] blocks. The server confirms an upload with one byte.
pub(crate) const DOWNLOAD: u8 = b'd';
pub(crate) const UPLOAD: u8 = b'u';
/// The size of one read or write in bytes, which is that of iperf3.
pub(crate) const BLOCK: usize = 128 << 10;
pub(crate) const BLOCKS: usize = 16;

/// A namespace with running servers.
pub(crate) struct Server {
    _programs: [Process; 2],
}

impl Server {
    /// Starts the servers, and waits until they listen. Each HTTP answer is the client's address and a `!`.
    pub(crate) fn start(netns: &Namespace) -> Result<Self> {
        let http = format!(
            "http {{ access_log off; keepalive_requests 100000000; server {{ listen {PORT}; return 200 $remote_addr!; }} }}"
        );
        let own = netns.spawn(netns.command(env::current_exe()?).arg("serve"))?;
        Ok(Self { _programs: [own.listening(PORT + STREAMS)?, nginx(netns, "", &http, PORT)?] })
    }
}

/// Starts nginx as one process. Waits until it listens on `port`.
pub(crate) fn nginx(netns: &Namespace, modules: &str, blocks: &str, port: u16) -> Result<Process> {
    let path = netns.dir().join(format!("nginx-{port}.conf"));
    let pid = path.with_extension("pid");
    let process = format!("daemon off; master_process off; pid {};", pid.display());
    fs::write(&path, format!("{modules} {process} events {{}} {blocks}"))?;
    netns.spawn(netns.command("nginx").args(["-e", "stderr", "-c"]).arg(path))?.listening(port)
}

/// Returns the task's ports as `docker service create -p` and stack files publish them, from this first one.
pub(crate) fn published(first: u16) -> [String; 3] {
    [(0, "tcp"), (STREAMS, "tcp"), (DATAGRAMS, "udp")]
        .map(|(offset, protocol)| format!("{}:{}/{protocol}", first + offset, PORT + offset))
}

/// Serves streams and datagrams until the process is killed.
pub(crate) fn serve() -> Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT + DATAGRAMS))?;
    thread::spawn(move || echo(&socket));
    for stream in TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT + STREAMS))?.incoming() {
        let stream = stream?;
        thread::spawn(move || transfer(stream));
    }
    Ok(())
}

fn echo(socket: &UdpSocket) -> io::Result<()> {
    let mut buffer = [0; 64];
    loop {
        let (_, client) = socket.recv_from(&mut buffer)?;
        socket.send_to(&buffer, client)?;
    }
}

fn transfer(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut order, mut block) = ([0], vec![0; BLOCK]);
    loop {
        stream.read_exact(&mut order)?;
        if order == [DOWNLOAD] {
            (0..BLOCKS).try_for_each(|_| stream.write_all(&block))?;
        } else {
            (0..BLOCKS).try_for_each(|_| stream.read_exact(&mut block))?;
            stream.write_all(&order)?;
        }
    }
}
