//! Moves data between two connections.

use std::{
    io::{self, ErrorKind},
    net::Shutdown,
    pin::pin,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use rustix::net::SendFlags;
use tokio::{
    task::coop::consume_budget,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::stream::{Reader, Received, Stream};
use crate::{
    engine::Engine,
    flows::{Direction, Flow},
    pool::Pipe,
    served::lock,
};

/// The number of bytes after which a direction uses a pipe. A pipe does not pay off for less.
const SPLICE_AFTER: u64 = 4 << 20;
/// The number of bytes after which a direction tries again to get a pipe.
const ASK_AGAIN_AFTER: u64 = 4 << 20;

/// The longest time for which a slow client may go on sending to a server that is gone.
const LINGER: Duration = Duration::from_secs(30);
/// The longest time for which a reset waits for a receiver that takes none of the data before it.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The first and the longest pause between two looks at unacknowledged data. No event reports an acknowledgement.
const ACK_PAUSES: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(50)];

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

/// The things that were read but not passed on when [`both_ways`] was dropped. The next call goes on with them.
#[derive(Debug, Default)]
pub(super) struct Unsent {
    pub(super) inward: Backlog,
    pub(super) outward: Backlog,
}

/// The part of [`Unsent`] for one direction.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub(super) bytes: Mutex<Vec<u8>>,
    /// True if a reset follows the sender's data. The kernel reports it once, and afterwards an ordinary end.
    reset: AtomicBool,
}

impl Backlog {
    pub(super) fn new(bytes: &[u8], reset: bool) -> Self {
        Self { bytes: bytes.to_vec().into(), reset: reset.into() }
    }

    pub(super) fn ends_in_reset(&self) -> bool {
        self.reset.load(Ordering::Relaxed)
    }

    fn note_reset(&self) {
        self.reset.store(true, Ordering::Relaxed);
    }
}

/// The reason why a direction ended before its sender had closed.
enum Fault {
    /// The sender was reset. All its data was written.
    Sender,
    /// The receiver was reset.
    Receiver {
        /// True if it had closed its side before.
        had_closed: bool,
    },
}

impl Fault {
    fn of_write(error: &io::Error) -> Self {
        Self::Receiver { had_closed: error.kind() == ErrorKind::BrokenPipe }
    }
}

/// The state of a direction after some data was moved.
#[derive(PartialEq, Eq)]
enum Progress {
    /// More data may come.
    Open,
    /// No more data will come.
    End,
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
    from: Reader<'a>,
    to: &'a Stream,
    backlog: &'a Backlog,
    /// The number of bytes so far.
    moved: u64,
    last_ms: &'a AtomicU64,
    /// True if one of the two directions has ended.
    half_closed: &'a AtomicBool,
}

/// Moves data in both directions until both sides have closed, one side is reset, the backend is gone, or no data has
/// moved for `idle`. A side that has closed can still receive. Idle connections hold no buffer or pipe.
///
/// If a side is reset, this returns only when the other side has the data that came before the reset.
///
/// A server may be reset or gone after it has closed its side, while a slow client still receives its answer. Then the
/// client gets all of it, and no reset.
pub(super) async fn both_ways<'a>(
    engine: &Engine,
    flow: &Flow,
    (client, upstream): (&'a Stream, &'a Stream),
    unsent: &Unsent,
    idle: Option<Duration>,
) -> End {
    let gone = &flow.reserved().backend().gone;
    let last_ms = AtomicU64::new(engine.now_ms());
    let half_closed = AtomicBool::new(false);
    let leg = |direction, from: &'a Stream, to, backlog| Leg {
        engine,
        flow,
        direction,
        from: from.reader(),
        to,
        backlog,
        moved: 0,
        last_ms: &last_ms,
        half_closed: &half_closed,
    };
    let inward = leg(Direction::In, client, upstream, &unsent.inward).run();
    let outward = leg(Direction::Out, upstream, client, &unsent.outward).run();
    let idle = idle_for(engine, &last_ms, idle, [client, upstream]);
    tokio::pin!(inward, outward, idle);
    let (mut in_done, mut out_done, mut server_lost) = (false, false, false);
    // The direction whose sender was reset.
    let broken = loop {
        if unsent.outward.ends_in_reset() {
            break Direction::Out;
        } else if unsent.inward.ends_in_reset() {
            break Direction::In;
        } else if in_done && out_done {
            return if server_lost { End::Answered } else { End::Finished };
        }
        let lost = tokio::select! {
            result = &mut inward, if !in_done => {
                in_done = true;
                match result {
                    Ok(()) => {}
                    Err(Fault::Sender) => unsent.inward.note_reset(),
                    Err(Fault::Receiver { had_closed: true }) => server_lost = true,
                    Err(Fault::Receiver { had_closed: false }) => unsent.outward.note_reset(),
                }
                false
            }
            result = &mut outward, if !out_done => {
                out_done = true;
                match result {
                    Ok(()) => {}
                    Err(Fault::Sender) => unsent.outward.note_reset(),
                    Err(Fault::Receiver { had_closed: true }) => break Direction::In,
                    Err(Fault::Receiver { had_closed: false }) => unsent.inward.note_reset(),
                }
                false
            }
            // No one reads from a side that has closed, so watch it for a reset.
            () = client.broken(), if in_done && !server_lost => break Direction::In,
            () = upstream.broken(), if out_done => true,
            () = gone.cancelled(), if !server_lost => true,
            () = &mut idle => return End::Idle { answered: out_done },
        };
        if lost {
            if !out_done && !upstream.has_closed() {
                return End::Broken;
            }
            (in_done, server_lost) = (true, true);
        }
    };
    let (rest, is_written, receiver) = match broken {
        Direction::In => (inward, in_done, upstream),
        Direction::Out => (outward, out_done, client),
    };
    // Few connections get here, so the others do not carry this state.
    Box::pin(deliver(engine, (!is_written).then_some(rest), receiver, &last_ms)).await;
    End::Broken
}

/// Lets a direction write the `rest` of its data, and waits until the receiver has acknowledged all of it. A reset would
/// discard what the kernel has not sent yet. Gives up if the receiver is reset too, or stalls.
async fn deliver(
    engine: &Engine,
    rest: Option<impl Future<Output = Result<(), Fault>>>,
    receiver: &Stream,
    last_ms: &AtomicU64,
) {
    let mut is_written = rest.is_none();
    let mut rest = pin!(async { rest?.await.err() });
    // The receiver may read only after it has sent everything.
    let mut lost = pin!(async {
        if read_to_end(engine, receiver).await.is_ok() {
            receiver.broken().await;
        }
    });
    let [mut pause, longest_pause] = ACK_PAUSES;
    let (mut before, mut progressed) = (None, Instant::now());
    loop {
        let left = receiver.unacknowledged();
        let state = Some((left, last_ms.load(Ordering::Relaxed)));
        if state != before {
            (before, progressed) = (state, Instant::now());
        }
        if (is_written && left == 0) || progressed.elapsed() > STALL_TIMEOUT {
            return;
        }
        tokio::select! {
            fault = &mut rest, if !is_written => match fault {
                Some(Fault::Receiver { .. }) => return,
                Some(Fault::Sender) | None => is_written = true,
            },
            () = &mut lost => return,
            () = sleep(pause) => pause = longest_pause.min(pause * 2),
        }
    }
}

/// Reads what the client still sends, until it has acknowledged the whole answer. If that was left unread, the kernel would
/// reset the connection, and the client could lose the end of the answer. After the socket is closed, the client's next
/// write gets a reset, so it learns that the server is gone.
pub(super) async fn discard(engine: &Engine, client: &Stream) {
    let acknowledged = async {
        let [mut pause, longest_pause] = ACK_PAUSES;
        while client.unacknowledged() > 0 {
            sleep(pause).await;
            pause = longest_pause.min(pause * 2);
        }
    };
    tokio::select! {
        () = acknowledged => {}
        // The kernel goes on sending after that.
        _ = timeout(LINGER, read_to_end(engine, client)) => {}
    }
}

/// Reads and drops data until the peer has closed.
async fn read_to_end(engine: &Engine, stream: &Stream) -> io::Result<()> {
    let mut reader = stream.reader();
    loop {
        reader.ready().await?;
        match reader.read(&mut engine.buffers.take())? {
            Received::End => return Ok(()),
            Received::Urgent(_) => reader.skip_urgent()?,
            Received::Data(_) | Received::Nothing => {}
        }
    }
}

/// Waits until no data has moved for `idle`. A slow receiver can take longer than that to make room in the kernel's send
/// buffer, so its acknowledgements count too.
async fn idle_for(
    engine: &Engine,
    last_ms: &AtomicU64,
    idle: Option<Duration>,
    ends: [&Stream; 2],
) {
    let Some(idle) = idle else {
        return std::future::pending().await;
    };
    let mut queued = [0; 2];
    loop {
        let last = last_ms.load(Ordering::Relaxed);
        sleep_until(engine.at_ms(last) + idle).await;
        if last_ms.load(Ordering::Relaxed) != last {
            queued = [0; 2];
        } else if std::mem::replace(&mut queued, ends.map(Stream::unacknowledged)) == queued {
            return;
        } else {
            last_ms.store(engine.now_ms(), Ordering::Relaxed);
        }
    }
}

impl Leg<'_> {
    async fn run(mut self) -> Result<(), Fault> {
        let inherited = std::mem::take(&mut *lock(&self.backlog.bytes));
        self.write_all(&inherited).await?;
        drop(inherited);
        let mut splice_from = SPLICE_AFTER;
        loop {
            self.from.ready().await.map_err(|_| Fault::Sender)?;
            let pipe = if self.moved >= splice_from { self.engine.pipes.take() } else { None };
            let progress = if let Some(pipe) = pipe {
                let progress = match pipe.get() {
                    Some(ends) => self.splice(ends).await?,
                    None => Progress::Open,
                };
                pipe.give_back();
                progress
            } else {
                if self.moved >= splice_from {
                    splice_from = self.moved + ASK_AGAIN_AFTER;
                }
                self.copy(splice_from).await?
            };
            if progress == Progress::End {
                break;
            }
        }
        if self.backlog.ends_in_reset() {
            return Err(Fault::Sender);
        }
        // Shut down only for the first direction that ends. After the second one, both sockets are closed anyway.
        if !self.half_closed.swap(true, Ordering::Relaxed) {
            // This fails if the other side is gone. The other direction will notice.
            let _ = self.to.socket().shutdown(Shutdown::Write);
        }
        Ok(())
    }

    /// Moves the available data through a buffer. Stops when the number of moved bytes reaches `limit`.
    async fn copy(&mut self, limit: u64) -> Result<Progress, Fault> {
        let mut buffer = self.engine.buffers.take();
        while self.moved < limit {
            match self.from.read(&mut buffer).map_err(|_| Fault::Sender)? {
                Received::Data(count) => {
                    self.write_all(buffer.get(..count).unwrap_or_default()).await?;
                    self.count(count);
                }
                Received::Urgent(byte) => {
                    let sent = self.to.send(&[byte], SendFlags::OOB).await;
                    sent.map_err(|error| Fault::of_write(&error))?;
                    self.from.skip_urgent().map_err(|_| Fault::Sender)?;
                    self.count(1);
                }
                Received::Nothing => {}
                Received::End => return Ok(Progress::End),
            }
            if !self.from.may_have_more() {
                break;
            }
            consume_budget().await;
        }
        Ok(Progress::Open)
    }

    /// Moves the available data through a pipe. The pipe is empty before and after, except after an error.
    async fn splice(&mut self, pipe: &Pipe) -> Result<Progress, Fault> {
        loop {
            let count = match self.from.splice_into(pipe, || self.backlog.note_reset()) {
                Some(Received::Data(count)) => count,
                Some(_) => return Ok(Progress::Open),
                None => return self.copy(self.moved + 1).await,
            };
            let mut writing =
                Writing { buffered: &[], piped: Some((pipe, count)), unsent: &self.backlog.bytes };
            while let Some((_, left @ 1..)) = writing.piped {
                let written = self.to.splice_from(pipe, left).await;
                let written = written.map_err(|error| Fault::of_write(&error))?;
                writing.piped = Some((pipe, left.saturating_sub(written)));
                self.mark();
            }
            self.count(count);
            consume_budget().await;
        }
    }

    /// Writes all bytes, and waits if the receiver is slower.
    async fn write_all(&self, bytes: &[u8]) -> Result<(), Fault> {
        let mut writing = Writing { buffered: bytes, piped: None, unsent: &self.backlog.bytes };
        while !writing.buffered.is_empty() {
            let written = self.to.send(writing.buffered, SendFlags::empty()).await;
            let written = written.map_err(|error| Fault::of_write(&error))?;
            writing.buffered = writing.buffered.get(written..).unwrap_or_default();
        }
        Ok(())
    }

    fn count(&mut self, bytes: usize) {
        self.moved += bytes as u64;
        self.flow.count(self.direction, bytes);
        self.mark();
    }

    fn mark(&self) {
        self.last_ms.store(self.engine.now_ms(), Ordering::Relaxed);
    }
}
