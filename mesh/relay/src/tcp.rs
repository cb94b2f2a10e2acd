//! Accepts TCP clients.

mod connect;
mod connection;
mod hold;
mod pump;
mod stream;

use std::{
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
    time::sleep,
};

use crate::{
    engine::Engine,
    served::{Refusal, Served, Serves},
    workers::Worker,
};

pub(crate) use connection::resume;

/// The pause after the process has run out of file descriptors or memory.
const EXHAUSTED_WAIT: Duration = Duration::from_millis(50);
/// The minimum interval between warnings about missing file descriptors or memory.
const WARN_INTERVAL: Duration = Duration::from_mins(1);
/// The checks by which TCP finds out that an idle connection's peer is gone.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_mins(2)).with_interval(Duration::from_secs(15));

/// Prepares a listening socket for a worker. The caller must be in the context of the worker's runtime.
#[expect(unsafe_code, reason = "tokio cannot see that a socket keeps its descriptor")]
pub(crate) fn listener(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    // Accepted sockets inherit these options. They are not essential, so ignore errors.
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_out_of_band_inline(true);
    let _ = socket.set_tcp_keepalive(&KEEPALIVE);
    // SAFETY: a `Socket` owns its descriptor, which stays the same until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?)
}

/// Accepts clients until the frontend closes. All virtual addresses share one socket, so their frontend is known only
/// after a client has connected. If there is no frontend, the client is reset.
pub(crate) async fn accept(
    engine: Arc<Engine>,
    worker: Worker,
    listener: Arc<AsyncFd<Socket>>,
    serves: Serves,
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
            Ok((client, peer)) => match serves.frontend(|| client.local_addr().ok()?.as_socket()) {
                Some(served) => admit(&engine, &worker, &served, client, peer),
                None => reset(&client),
            },
            Err(error) if is_exhaustion(&error) => {
                if warned_at.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
                    tracing::warn!(%error, "cannot accept connections right now; raise the open file limit");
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
    if !served.allows(peer.ip(), || client.local_addr().ok()?.as_socket()) {
        return refuse(served, &client, Refusal::NotAllowed);
    }
    let admitted = match engine.admit(served, peer.ip()) {
        Ok(admitted) => admitted,
        Err(why) => return refuse(served, &client, why),
    };
    connection::spawn(
        engine,
        worker,
        served,
        (client, peer),
        Some(admitted),
        connection::Start::Connecting,
    );
}

fn refuse(served: &Served, client: &impl AsFd, why: Refusal) {
    served.refuse(why);
    reset(client);
}

/// Makes the following close send a RST. This cannot fail on an open socket.
fn reset(stream: &impl AsFd) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
