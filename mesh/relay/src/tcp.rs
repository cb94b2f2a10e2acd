//! Accepts TCP clients and serves their connections.

mod connect;
mod pump;

use std::{
    convert::Infallible,
    io::{self, ErrorKind},
    net::SocketAddr,
    os::fd::AsFd,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    net::{SocketFlags, acceptfrom_with},
};
use socket2::{SockRef, Socket, TcpKeepalive};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::TcpStream,
    time::sleep,
};

use crate::{
    admission::Admitted,
    engine::Engine,
    proxy_protocol,
    served::{Refusal, Served},
    workers::Worker,
};

/// The pause after the process has run out of file descriptors or memory.
const EXHAUSTED_WAIT: Duration = Duration::from_millis(50);
/// The minimum interval between warnings about missing file descriptors or memory.
const WARN_INTERVAL: Duration = Duration::from_mins(1);
/// The checks by which TCP finds out that an idle connection's peer is gone.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_mins(2)).with_interval(Duration::from_secs(15));
/// The age at which a connection to a task gets these checks. Most connections end before, and save three system calls.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(1);

/// Prepares a listening socket for a worker. The caller must be in the context of the worker's runtime.
#[expect(unsafe_code, reason = "tokio cannot see that a socket keeps its descriptor")]
pub(crate) fn listener(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    // Accepted sockets inherit these options. They are not essential, so ignore errors.
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_tcp_keepalive(&KEEPALIVE);
    // SAFETY: a `Socket` owns its descriptor, which stays the same until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?)
}

/// Accepts clients until the frontend closes. `served` returns the frontend of a connection. All virtual addresses
/// share one socket, so the frontend is known only after a client has connected. If there is no frontend, the client
/// is reset.
pub(crate) async fn accept(
    engine: Arc<Engine>,
    worker: Worker,
    listener: AsyncFd<Socket>,
    served: impl Fn(&Socket) -> Option<Arc<Served>>,
) {
    let mut warned_at: Option<Instant> = None;
    // Tokio wakes its thread by a system call for each timer that is earlier than all others. While clients come, this
    // timer is earlier than those of their connections.
    let mut earliest = pin!(sleep(Duration::ZERO));
    loop {
        let accepted = listener.async_io(Interest::READABLE, accept_one).await;
        let now = Instant::now();
        if earliest.deadline() <= now.into() {
            earliest.as_mut().reset((now + engine.config.attempt_delay / 2).into());
        }
        match accepted {
            Ok((client, peer)) => match served(&client) {
                Some(served) => admit(&engine, &worker, &served, client, peer),
                None => reset(&client),
            },
            Err(error) if is_exhaustion(&error) => {
                if warned_at.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
                    tracing::warn!(%error, "cannot accept connections for now; raise the limit of open files");
                    warned_at = Some(now);
                }
                sleep(EXHAUSTED_WAIT).await;
            }
            // The client has closed already. accept(2) lists similar errors.
            Err(_) => tokio::task::yield_now().await,
        }
    }
}

fn accept_one(listener: &Socket) -> io::Result<(Socket, SocketAddr)> {
    // Ask first, because accept(2) creates a whole socket before it finds that no client waits.
    if poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&Timespec::default()))? == 0 {
        return Err(ErrorKind::WouldBlock.into());
    }
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let (client, peer) = acceptfrom_with(listener, flags)?;
    let peer = peer.ok_or(ErrorKind::InvalidData)?.try_into()?;
    Ok((client.into(), peer))
}

fn is_exhaustion(error: &io::Error) -> bool {
    let exhaustion = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM];
    Errno::from_io_error(error).is_some_and(|errno| exhaustion.contains(&errno))
}

fn admit(
    engine: &Arc<Engine>,
    worker: &Worker,
    served: &Arc<Served>,
    client: Socket,
    peer: SocketAddr,
) {
    if !served.allows(peer.ip()) {
        return refuse(served, &client, Refusal::NotAllowed);
    }
    let Some(admitted) = engine.connections.admit(served, peer.ip()) else {
        return refuse(served, &client, Refusal::Limit);
    };
    let connection = serve(Arc::clone(engine), Arc::clone(served), client, peer, admitted);
    // The future is large, and each wrapper would copy it.
    let connection = served.tasks.track_future(Box::pin(connection));
    engine.workers.least_loaded(worker).spawn(connection);
}

async fn serve(
    engine: Arc<Engine>,
    served: Arc<Served>,
    client: Socket,
    peer: SocketAddr,
    _admitted: Admitted,
) {
    // Register the socket here, because this code runs on the worker's own runtime.
    let Ok(client) = TcpStream::from_std(client.into()) else {
        return served.refuse(Refusal::Limit);
    };
    let Ok(destination_port) = destination_port(&served, &client) else {
        return reset(&client);
    };
    let connected = tokio::select! {
        connected = connect::to_backend(&engine, &served, peer.ip(), destination_port) => connected,
        () = served.ended.cancelled() => return reset(&client),
    };
    let connected = match connected {
        Ok(connected) => connected,
        Err(why) => return refuse(&served, &client, why),
    };
    let upstream = connected.stream;
    let policy = &connected.route.spec.policy;
    let _ = upstream.set_nodelay(true);
    if let Some(version) = policy.proxy_protocol {
        let Ok(destination) = client.local_addr() else {
            return reset(&client);
        };
        let header = proxy_protocol::for_tcp(version, peer, destination);
        // The header always fits into the empty send buffer of a new connection.
        if pump::write_all(&upstream, &header).await.is_err() {
            return reset(&client);
        }
    }
    let flow = engine.flows.begin(&served, peer, connected.address, connected.reserved);
    let idle = policy.tcp_idle_ms.map(|ms| Duration::from_millis(ms.into()));
    let gone = flow.reserved().backend().gone.clone();
    let end = tokio::select! {
        end = pump::both_ways(&engine, &flow, &client, &upstream, idle, &gone) => end,
        () = served.ended.cancelled() => pump::End::Broken,
        never = keep_alive(&upstream) => match never {},
    };
    if let pump::End::Idle { .. } = end {
        served.counters.idle_timeouts.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }
    if end == pump::End::Answered {
        // The server must not take a part of the client's data for all of it.
        reset(&upstream);
        drop(upstream);
        tokio::select! {
            () = pump::discard(&engine, &client) => {}
            () = served.ended.cancelled() => {}
        }
    } else if end != pump::End::Finished {
        reset(&upstream);
        // The kernel may still be sending the answer.
        if end != (pump::End::Idle { answered: true }) {
            reset(&client);
        }
    }
}

/// Returns the port that the client dialled. It differs from the frontend's port only for virtual addresses, which
/// accept every port.
fn destination_port(served: &Served, client: &TcpStream) -> io::Result<u16> {
    match served.frontend.port {
        0 => Ok(client.local_addr()?.port()),
        port => Ok(port),
    }
}

async fn keep_alive(upstream: &TcpStream) -> Infallible {
    sleep(KEEPALIVE_AFTER).await;
    let _ = SockRef::from(upstream).set_tcp_keepalive(&KEEPALIVE);
    std::future::pending().await
}

fn refuse(served: &Served, client: &impl AsFd, why: Refusal) {
    served.refuse(why);
    reset(client);
}

/// Makes the following close send a RST. This cannot fail on an open socket.
fn reset(stream: &impl AsFd) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
