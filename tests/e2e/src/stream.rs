//! Single connections that tests hold and watch.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError, channel},
    },
    thread::{self, Builder, JoinHandle, park_timeout},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use portolan_testbed::{Namespace, Process, wait_until};
use socket2::{Domain, Socket, Type};

use crate::PATIENCE;

/// The longest wait for a read when nothing is broken.
pub const READ: Duration = Duration::from_secs(5);
/// The interval in which a paced stream sends.
const PACE: Duration = Duration::from_millis(10);

/// Starts an IPv4 server that returns everything that it receives.
pub fn echo_server(netns: &Namespace, port: u16) -> Result<Process> {
    let mut socat = netns.command("socat");
    socat.args([&format!("TCP-LISTEN:{port},fork,reuseaddr,nodelay"), "PIPE"]);
    netns.spawn(&mut socat)?.listening(port)
}

/// Connects from a namespace. A read fails after 5 s without data.
pub fn connect(from: &Namespace, to: SocketAddr) -> Result<TcpStream> {
    from.enter(|| {
        let stream =
            TcpStream::connect_timeout(&to, READ).with_context(|| format!("connect {to}"))?;
        stream.set_read_timeout(Some(READ))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    })
}

/// Returns true if connecting times out. A connection that is reset just after its handshake may fail too, but not by a
/// timeout.
pub fn is_silent(from: &Namespace, to: SocketAddr) -> Result<bool> {
    let attempt = || Ok(TcpStream::connect_timeout(&to, Duration::from_millis(200)));
    Ok(from.enter(attempt)?.is_err_and(|error| error.kind() == std::io::ErrorKind::TimedOut))
}

/// Sends a word and reads it back.
pub fn echo(stream: &mut TcpStream, word: &[u8]) -> Result<()> {
    stream.write_all(word)?;
    let mut answer = vec![0; word.len()];
    stream.read_exact(&mut answer)?;
    ensure!(answer == word, "sent {word:?}, got {answer:?}");
    Ok(())
}

/// Listens on every IPv4 address of a namespace.
pub fn listen(inside: &Namespace, port: u16) -> Result<TcpListener> {
    inside.enter(|| Ok(TcpListener::bind(("0.0.0.0", port))?))
}

/// Listens on every IPv4 and IPv6 address of a namespace.
pub fn listen_v6(inside: &Namespace, port: u16) -> Result<TcpListener> {
    inside.enter(|| Ok(TcpListener::bind(("::", port))?))
}

/// Opens a connection, and returns the client's end and the task's end, which `listener` accepts.
pub fn both_ends(
    from: &Namespace,
    to: SocketAddr,
    listener: &TcpListener,
) -> Result<(TcpStream, TcpStream)> {
    let client = connect(from, to)?;
    let (task, _) = listener.accept()?;
    task.set_read_timeout(Some(READ))?;
    task.set_nodelay(true)?;
    Ok((client, task))
}

/// Connects from a port; 0 is any.
pub fn tcp_from(inside: &Namespace, port: u16, to: SocketAddr) -> Result<TcpStream> {
    let socket = bound(inside, Type::STREAM, to, port)?;
    socket.connect_timeout(&to.into(), READ).with_context(|| format!("connect {to}"))?;
    Ok(socket.into())
}

/// Connects a UDP socket from a port; 0 is any.
pub fn udp_from(inside: &Namespace, port: u16, to: SocketAddr) -> Result<UdpSocket> {
    let socket = bound(inside, Type::DGRAM, to, port)?;
    socket.connect(&to.into())?;
    Ok(socket.into())
}

/// Returns all TCP and UDP data that arrives at a port, over IPv4 and IPv6, until the test's process ends.
pub fn echo_servers(inside: &Namespace, port: u16) -> Result<()> {
    let listener = listen_v6(inside, port)?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
        }
    });
    let socket = inside.enter(|| Ok(UdpSocket::bind(("::", port))?))?;
    thread::spawn(move || {
        let mut data = vec![0; 65_536];
        while let Ok((length, from)) = socket.recv_from(&mut data) {
            drop(socket.send_to(data.split_at(length).0, from));
        }
    });
    Ok(())
}

/// Sends this many bytes to an echo server, and reads them back.
pub fn echoes(mut stream: &TcpStream, size: usize) -> Result<()> {
    let (data, mut answer) = (vec![7; size], vec![0; size]);
    thread::scope(|scope| {
        scope.spawn(|| { stream }.write_all(&data));
        let read = { stream }.read_exact(&mut answer);
        // Let the writer end too.
        read.inspect_err(|_| drop(stream.shutdown(std::net::Shutdown::Both)))
    })?;
    stream.flush()?;
    ensure!(answer == data, "the data has changed");
    Ok(())
}

/// Sends a datagram of this size to an echo server, and reads it back. Either end loses one for each narrow place, before it knows the path.
pub fn datagram_echoes(socket: &UdpSocket, size: usize) -> Result<()> {
    let (data, mut answer) = (vec![7; size], vec![0; 65_536]);
    socket.set_read_timeout(Some(Duration::from_millis(300)))?;
    wait_until(PATIENCE, format!("{size} bytes come back from {}", socket.peer_addr()?), || {
        socket.send(&data)?;
        Ok((socket.recv(&mut answer)? == size).then_some(()))
    })
}

/// Opens a socket on all addresses of the IP version of `like`. Other sockets may have the same port.
fn bound(inside: &Namespace, kind: Type, like: SocketAddr, port: u16) -> Result<Socket> {
    let socket = inside.enter(|| Ok(Socket::new(Domain::for_address(like), kind, None)?))?;
    let any: IpAddr = if like.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
    socket.set_reuse_address(true)?;
    socket.set_read_timeout(Some(READ))?;
    socket.bind(&SocketAddr::new(any, port).into())?;
    Ok(socket)
}

/// A connection to an echo server that sends a number every 10 ms and waits for its return.
pub struct PacedStream {
    to: SocketAddr,
    stop: Arc<AtomicBool>,
    exchanges: Arc<AtomicU64>,
    ended: Receiver<Result<Paced>>,
    thread: Option<JoinHandle<()>>,
}

/// The statistics of a paced stream.
#[derive(Debug, Clone, Copy)]
pub struct Paced {
    /// The number of exchanges.
    pub exchanges: u64,
    /// The duration of the slowest exchange.
    pub slowest: Duration,
}

impl PacedStream {
    /// Connects from a namespace and starts.
    pub fn start(from: &Namespace, to: SocketAddr) -> Result<Self> {
        let stream = connect(from, to)?;
        let (stop, exchanges) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let (sender, ended) = channel();
        let (stopped, count) = (Arc::clone(&stop), Arc::clone(&exchanges));
        let thread = Builder::new().name(format!("paced-{to}")).spawn(move || {
            // If the stream was dropped, nobody needs the result.
            sender.send(exchange(stream, &stopped, &count)).ok();
        })?;
        Ok(Self { to, stop, exchanges, ended, thread: Some(thread) })
    }

    /// Waits for this many further exchanges.
    pub fn goes_on(&self, exchanges: u64) -> Result<()> {
        let enough = self.exchanges.load(Ordering::Relaxed) + exchanges;
        let what = format!("{exchanges} exchanges more with {}", self.to);
        let waited = wait_until(READ, what, || {
            Ok((self.exchanges.load(Ordering::Relaxed) >= enough).then_some(()))
        });
        waited.map_err(|error| match self.ended.try_recv() {
            Ok(Err(broken)) => broken.context(error),
            _ => error,
        })
    }

    /// Waits until the connection breaks, and returns its error.
    ///
    /// # Errors
    /// Fails if the connection does not break in time.
    pub fn broken_within(&self, within: Duration) -> Result<anyhow::Error> {
        match self.ended.recv_timeout(within) {
            Ok(Err(error)) => Ok(error),
            Ok(Ok(_)) | Err(RecvTimeoutError::Disconnected) => Err(anyhow!("it was stopped")),
            Err(RecvTimeoutError::Timeout) => {
                Err(anyhow!("the connection goes on after {within:?}"))
            }
        }
    }

    /// Stops, and returns the statistics.
    ///
    /// # Errors
    /// Fails if the connection broke, or if a number did not return within 5 s.
    pub fn stop(self) -> Result<Paced> {
        self.stop.store(true, Ordering::Relaxed);
        self.ended.recv().context("the stream's thread died")?
    }
}

impl Drop for PacedStream {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The thread has already printed its panic.
            thread.join().ok();
        }
    }
}

fn exchange(mut stream: TcpStream, stopped: &AtomicBool, count: &AtomicU64) -> Result<Paced> {
    let mut paced = Paced { exchanges: 0, slowest: Duration::ZERO };
    while !stopped.load(Ordering::Relaxed) {
        let begin = Instant::now();
        echo(&mut stream, &paced.exchanges.to_be_bytes())
            .with_context(|| format!("after {} exchanges", paced.exchanges))?;
        paced.exchanges += 1;
        paced.slowest = paced.slowest.max(begin.elapsed());
        count.store(paced.exchanges, Ordering::Relaxed);
        park_timeout(PACE);
    }
    Ok(paced)
}

/// Returns true if a new connection reaches an echo server with its first SYN.
pub fn is_echoed(from: &Namespace, to: SocketAddr) -> bool {
    let echoed = from.enter(|| {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_millis(700))?;
        stream.set_read_timeout(Some(READ))?;
        echo(&mut stream, b"x")
    });
    echoed.is_ok()
}
