//! Moves data between two connections.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    net::Shutdown,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use nix::libc::c_int;
use rustix::{
    io::Errno,
    ioctl::{Getter, Opcode, ioctl},
    net::{RecvFlags, recv},
    pipe::{SpliceFlags, splice},
};
use socket2::SockRef;
use tokio::{
    io::Interest,
    net::TcpStream,
    task::coop::consume_budget,
    time::{sleep_until, timeout},
};

use crate::{
    engine::Engine,
    flows::{Direction, Flow},
    pool::{PIPE, Pipe},
    served::lock,
};

/// The number of bytes after which a direction uses a pipe. A pipe does not pay off for less.
const SPLICE_AFTER: u64 = 4 << 20;
/// The number of bytes after which a direction tries again to get a pipe.
const ASK_AGAIN_AFTER: u64 = 4 << 20;

/// The longest time for which a client may go on sending to a server that is gone.
const LINGER: Duration = Duration::from_secs(30);

/// The ioctl behind sockatmark(3), from asm-generic/sockios.h.
const SIOCATMARK: Opcode = 0x8905;

/// The way in which a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Both sides have closed, and all data was delivered.
    Finished,
    /// The server was lost after it had closed its side. The client got all data, but the server did not.
    Answered,
    /// One side was reset or lost.
    Broken,
    /// No data moved for too long.
    Idle {
        /// True if the server had already closed its side.
        answered: bool,
    },
}

/// The state of a direction after some data was moved.
enum Progress {
    /// There is no more data for now.
    Drained,
    /// There may be more data.
    More,
    /// The sender has closed its side.
    Eof,
}

/// The bytes that were read but not written when [`both_ways`] was dropped. The next call writes them first.
#[derive(Debug, Default)]
pub(super) struct Unsent {
    pub(super) inward: Mutex<Vec<u8>>,
    pub(super) outward: Mutex<Vec<u8>>,
}

/// Bytes on their way out of a buffer or a pipe. Dropping this saves the rest.
struct Writing<'a> {
    buffered: &'a [u8],
    piped: Option<(&'a Pipe, usize)>,
    unsent: &'a Mutex<Vec<u8>>,
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        if let Some((pipe, left @ 1..)) = self.piped {
            let mut rest = vec![0; left];
            // One read returns all that a pipe has.
            let count = rustix::io::read(pipe.read(), &mut rest).unwrap_or(0);
            rest.truncate(count);
            *lock(self.unsent) = rest;
        } else if !self.buffered.is_empty() {
            *lock(self.unsent) = self.buffered.to_vec();
        }
    }
}

/// One direction of a connection.
struct Leg<'a> {
    engine: &'a Engine,
    flow: &'a Flow,
    direction: Direction,
    from: &'a TcpStream,
    to: &'a TcpStream,
    unsent: &'a Mutex<Vec<u8>>,
    last_ms: &'a AtomicU64,
    /// True if one of the two directions has ended.
    half_closed: &'a AtomicBool,
}

/// Moves data in both directions until both sides have closed, one side is reset, the backend is gone, or no data has
/// moved for `idle`. A side that has closed can still receive. Idle connections hold no buffer or pipe.
///
/// A server may be reset or gone after it has closed its side, while a slow client still receives its answer. Then the
/// client gets all of it.
pub(super) async fn both_ways(
    engine: &Engine,
    flow: &Flow,
    (client, upstream): (&TcpStream, &TcpStream),
    unsent: &Unsent,
    idle: Option<Duration>,
) -> End {
    let gone = &flow.reserved().backend().gone;
    let last_ms = AtomicU64::new(engine.now_ms());
    let half_closed = AtomicBool::new(false);
    let leg = |direction, from, to, unsent| Leg {
        engine,
        flow,
        direction,
        from,
        to,
        unsent,
        last_ms: &last_ms,
        half_closed: &half_closed,
    };
    let inward = leg(Direction::In, client, upstream, &unsent.inward).run();
    let outward = leg(Direction::Out, upstream, client, &unsent.outward).run();
    let idle = idle_for(engine, &last_ms, idle);
    tokio::pin!(inward, outward, idle);
    let (mut in_done, mut out_done, mut server_lost) = (false, false, false);
    while !(in_done && out_done) {
        let lost = tokio::select! {
            result = &mut inward, if !in_done => {
                in_done = true;
                match result {
                    // Only this error means that the server had closed before it was lost.
                    Err(error) if error.kind() != ErrorKind::BrokenPipe => return End::Broken,
                    result => server_lost = result.is_err(),
                }
                false
            }
            result = &mut outward, if !out_done => {
                out_done = true;
                if result.is_err() {
                    return End::Broken;
                }
                false
            }
            // No one reads from a side that has closed, so watch it for a reset.
            _ = broken(client), if in_done && !server_lost => return End::Broken,
            _ = broken(upstream), if out_done => true,
            () = gone.cancelled(), if !server_lost => true,
            () = &mut idle => return End::Idle { answered: out_done },
        };
        if lost {
            if !out_done && !has_closed(upstream).await {
                return End::Broken;
            }
            (in_done, server_lost) = (true, true);
        }
    }
    if server_lost { End::Answered } else { End::Finished }
}

/// Returns true if the other side has closed, although some of its data may still be unread.
async fn has_closed(stream: &TcpStream) -> bool {
    tokio::select! {
        biased;
        ready = stream.ready(Interest::READABLE) => ready.is_ok_and(tokio::io::Ready::is_read_closed),
        () = std::future::ready(()) => false,
    }
}

/// Reads what the client still sends. If it was left unread, the kernel would reset the connection, and the client could
/// lose the end of the answer.
pub(super) async fn discard(engine: &Engine, client: &TcpStream) {
    let all = async {
        while client.readable().await.is_ok() {
            match client.try_read(&mut engine.buffers.take()) {
                Ok(0) => return,
                Err(error) if error.kind() != ErrorKind::WouldBlock => return,
                _ => {}
            }
            consume_budget().await;
        }
    };
    // The kernel goes on sending after that.
    let _ = timeout(LINGER, all).await;
}

/// Waits until no data has moved for `idle`.
async fn idle_for(engine: &Engine, last_ms: &AtomicU64, idle: Option<Duration>) {
    let Some(idle) = idle else {
        return std::future::pending().await;
    };
    loop {
        let last = last_ms.load(Ordering::Relaxed);
        sleep_until(engine.at_ms(last) + idle).await;
        if last_ms.load(Ordering::Relaxed) == last {
            return;
        }
    }
}

/// Waits until the connection is reset.
async fn broken(stream: &TcpStream) -> io::Error {
    match stream.ready(Interest::ERROR).await {
        Ok(_) => ErrorKind::ConnectionReset.into(),
        Err(error) => error,
    }
}

impl Leg<'_> {
    async fn run(self) -> io::Result<()> {
        let inherited = std::mem::take(&mut *lock(self.unsent));
        self.write_all(&inherited).await?;
        drop(inherited);
        let mut moved = 0;
        let mut splice_from = SPLICE_AFTER;
        loop {
            // This costs half as much as `readable`, and also yields to other tasks.
            poll_fn(|context| self.from.poll_read_ready(context)).await?;
            let pipe = if moved >= splice_from { self.engine.pipes.take() } else { None };
            let progress = if let Some(pipe) = pipe {
                let progress = match pipe.get() {
                    Some(ends) => self.splice(ends, &mut moved).await?,
                    None => Progress::More,
                };
                pipe.give_back();
                progress
            } else {
                if moved >= splice_from {
                    splice_from = moved + ASK_AGAIN_AFTER;
                }
                self.copy(&mut moved, splice_from).await?
            };
            if matches!(progress, Progress::Eof) {
                break;
            }
        }
        // Shut down only for the first direction that ends. After the second one, both sockets are closed anyway.
        if !self.half_closed.swap(true, Ordering::Relaxed) {
            // This fails if the other side is gone. The other direction will notice.
            let _ = SockRef::from(self.to).shutdown(Shutdown::Write);
        }
        Ok(())
    }

    /// Moves the available data through a buffer. Stops when `moved` reaches `splice_from`.
    async fn copy(&self, moved: &mut u64, splice_from: u64) -> io::Result<Progress> {
        let mut buffer = self.engine.buffers.take();
        while *moved < splice_from {
            let (count, drained) = match read(self.from, &mut buffer) {
                Ok((0, _)) => return Ok(Progress::Eof),
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Ok(Progress::Drained);
                }
                Err(error) => return Err(error),
            };
            self.write_all(buffer.get(..count).unwrap_or_default()).await?;
            self.count(count, moved);
            if drained {
                return Ok(Progress::Drained);
            }
            consume_budget().await;
        }
        Ok(Progress::More)
    }

    /// Moves the available data through a pipe. The pipe is empty before and after, except after an error.
    async fn splice(&self, pipe: &Pipe, moved: &mut u64) -> io::Result<Progress> {
        const FLAGS: SpliceFlags = SpliceFlags::MOVE.union(SpliceFlags::NONBLOCK);
        loop {
            // The pipe is empty here, so only the socket can cause `WouldBlock`.
            let read = self.from.try_io(Interest::READABLE, || {
                match splice(self.from, None, pipe.write(), None, PIPE, FLAGS) {
                    Err(Errno::AGAIN) if at_urgent_data(self.from) => Ok(0),
                    read => Ok(read?),
                }
            });
            let count = match read {
                // `splice` stops before urgent data for ever.
                Ok(0) if at_urgent_data(self.from) => return self.copy(moved, *moved + 1).await,
                Ok(0) => return Ok(Progress::Eof),
                Ok(count) => count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Ok(Progress::Drained);
                }
                Err(error) => return Err(error),
            };
            let mut writing =
                Writing { buffered: &[], piped: Some((pipe, count)), unsent: self.unsent };
            while let Some((_, left @ 1..)) = writing.piped {
                let write = self.to.async_io(Interest::WRITABLE, || {
                    Ok(splice(pipe.read(), None, self.to, None, left, FLAGS)?)
                });
                writing.piped = Some((pipe, left.saturating_sub(write.await?)));
                self.mark();
            }
            self.count(count, moved);
            consume_budget().await;
        }
    }

    /// Writes all bytes, and waits if the receiver is slower.
    async fn write_all(&self, bytes: &[u8]) -> io::Result<()> {
        let mut writing = Writing { buffered: bytes, piped: None, unsent: self.unsent };
        while !writing.buffered.is_empty() {
            match self.to.try_write(writing.buffered) {
                Ok(count) => writing.buffered = writing.buffered.get(count..).unwrap_or_default(),
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.to.writable().await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn count(&self, bytes: usize, moved: &mut u64) {
        *moved += bytes as u64;
        self.flow.count(self.direction, bytes);
        self.mark();
    }

    fn mark(&self) {
        self.last_ms.store(self.engine.now_ms(), Ordering::Relaxed);
    }
}

/// Reads available data. Also returns true if there is no more for now, so that the caller can wait for the next event.
/// A short read means this (epoll(7)), except before urgent data.
fn read(from: &TcpStream, buffer: &mut [u8]) -> io::Result<(usize, bool)> {
    let mut all = None;
    let read = from.try_io(Interest::READABLE, || {
        let (count, _) = recv(from, &mut *buffer, RecvFlags::empty())?;
        if count == 0 || count == buffer.len() || at_urgent_data(from) {
            return Ok(count);
        }
        all = Some(count);
        // This tells tokio that the socket is no longer readable.
        Err(ErrorKind::WouldBlock.into())
    });
    match all {
        Some(count) => Ok((count, true)),
        None => Ok((read?, false)),
    }
}

/// Returns true if the next byte is urgent data. Every read stops before it (sockatmark(3)).
#[expect(unsafe_code, reason = "rustix has no call of its own for it")]
fn at_urgent_data(stream: &TcpStream) -> bool {
    // SAFETY: this request stores an int and does nothing else: `SIOCATMARK` in socket(7).
    let mark = unsafe { ioctl(stream, Getter::<SIOCATMARK, c_int>::new()) };
    mark.is_ok_and(|mark| mark != 0)
}
