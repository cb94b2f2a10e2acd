//! A TCP socket that tells urgent data (RFC 6093) from other data.
//!
//! The sockets keep urgent data in the stream (`SO_OOBINLINE`). A read stops before an urgent byte, but a read that
//! begins at one does not report it. So the reader has to know beforehand. Epoll tells it with each event (`EPOLLPRI`),
//! which costs no system call. Only a read that no new event precedes has to ask the kernel. This relies on the
//! workers' runtimes, which take no events while a task runs.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    net::SocketAddr,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
};

use futures_util::FutureExt;
use nix::libc;
use nix::libc::{TIOCOUTQ, c_int};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    ioctl::{Getter, Opcode, ioctl},
    net::{RecvFlags, SendFlags, recv, send},
    pipe::{SpliceFlags, splice},
};
use socket2::Socket;
use tokio::io::{Interest, Ready, unix::AsyncFd};

use crate::pool::{PIPE, Pipe};

/// The ioctl behind sockatmark(3), from asm-generic/sockios.h.
const SIOCATMARK: Opcode = 0x8905;
/// The ioctl that returns the number of bytes that the peer has not acknowledged (tcp(7)).
const SIOCOUTQ: Opcode = TIOCOUTQ as Opcode;

const INPUT: Interest = Interest::READABLE.add(Interest::PRIORITY);
const SPLICE: SpliceFlags = SpliceFlags::MOVE.union(SpliceFlags::NONBLOCK);

/// A non-blocking TCP socket that is registered with a worker's runtime.
#[derive(Debug)]
pub(super) struct Stream(AsyncFd<Socket>);

/// The reading side of a [`Stream`].
pub(super) struct Reader<'a> {
    stream: &'a Stream,
    /// True if the last read may have left data, so that the next one cannot rely on an event.
    may_have_more: bool,
}

/// The result of a read.
pub(super) enum Received {
    /// This many bytes were read.
    Data(usize),
    /// This urgent byte is next. It stays in the socket until [`Reader::skip_urgent`].
    Urgent(u8),
    /// There is no data for now.
    Nothing,
    /// No more data will come.
    End,
}

impl Stream {
    /// Registers a socket. The caller must be in the context of the worker's runtime.
    #[expect(unsafe_code, reason = "tokio cannot see that a socket keeps its descriptor")]
    pub(super) fn new(socket: Socket) -> io::Result<Self> {
        // SAFETY: a `Socket` owns its descriptor, which stays the same until it is dropped.
        Ok(Self(unsafe { AsyncFd::register_with_interest(socket, INPUT.add(Interest::WRITABLE)) }?))
    }

    /// Connects a non-blocking socket.
    pub(super) async fn connect(socket: Socket, to: SocketAddr) -> io::Result<Self> {
        socket.set_out_of_band_inline(true)?;
        match socket.connect(&to.into()) {
            Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
            _ => {
                let stream = Self::new(socket)?;
                stream.writable().await?;
                // Unlike `SO_ERROR`, this reports no reset while data from before it is waiting.
                match recv(&stream, &mut [0], RecvFlags::PEEK) {
                    Ok(_) | Err(Errno::AGAIN) => Ok(stream),
                    Err(error) => Err(error.into()),
                }
            }
        }
    }

    pub(super) fn socket(&self) -> &Socket {
        self.0.get_ref()
    }

    pub(super) fn into_socket(self) -> Socket {
        self.0.into_inner()
    }

    pub(super) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket().local_addr()?.as_socket().ok_or_else(|| ErrorKind::InvalidData.into())
    }

    pub(super) const fn reader(&self) -> Reader<'_> {
        Reader { stream: self, may_have_more: false }
    }

    /// Writes some of the bytes, and waits if there is no room for any.
    pub(super) async fn send(&self, bytes: &[u8], flags: SendFlags) -> io::Result<usize> {
        self.write_with(|| send(self, bytes, flags | SendFlags::NOSIGNAL)).await
    }

    /// Writes up to `most` bytes from a pipe, and waits if there is no room for any.
    pub(super) async fn splice_from(&self, pipe: &Pipe, most: usize) -> io::Result<usize> {
        self.write_with(|| splice(pipe.read(), None, self, None, most, SPLICE)).await
    }

    async fn write_with(&self, write: impl Fn() -> Result<usize, Errno>) -> io::Result<usize> {
        loop {
            match self.0.try_io(Interest::WRITABLE, |_| Ok(write()?)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.writable().await?,
                written => return written,
            }
        }
    }

    async fn writable(&self) -> io::Result<()> {
        poll_fn(|context| self.0.poll_write_ready(context).map_ok(drop)).await
    }

    /// Waits until the connection is reset.
    pub(super) async fn broken(&self) {
        drop(self.0.ready(Interest::ERROR).await);
    }

    /// Returns true if the peer has closed or reset its side, although some of its data may still be unread.
    pub(super) fn has_closed(&self) -> bool {
        self.events().is_read_closed()
    }

    /// Returns the number of bytes that were written and that the peer has not acknowledged.
    pub(super) fn unacknowledged(&self) -> c_int {
        self.ask::<SIOCOUTQ>()
    }

    /// Returns true if the peer has long stopped answering, or has ignored the end of the data. The times are the fast path's.
    #[expect(unsafe_code, reason = "no crate of ours reads TCP_INFO")]
    pub(super) fn is_abandoned(&self) -> bool {
        /// The state in which the peer has acknowledged a FIN, and has sent none (`include/net/tcp_states.h`).
        const FIN_WAIT2: u8 = 5;
        let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: the structure has only integers, and the kernel writes no more than `length` bytes. After a failure it is zero.
        let info = unsafe {
            let mut info: libc::tcp_info = std::mem::zeroed();
            let (fd, value) = (self.as_fd().as_raw_fd(), (&raw mut info).cast());
            libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, value, &raw mut length);
            info
        };
        // A client that only reads slowly answers each probe of its window.
        let is_unanswered = info.tcpi_retransmits > 1 || info.tcpi_probes > 1;
        is_unanswered && info.tcpi_last_ack_recv > 30_000
            || info.tcpi_state == FIN_WAIT2 && info.tcpi_last_data_recv > 10_000
    }

    /// Returns true if the next byte is urgent.
    fn is_at_mark(&self) -> bool {
        self.ask::<SIOCATMARK>() != 0
    }

    #[expect(unsafe_code, reason = "rustix has no calls of its own for these requests")]
    fn ask<const REQUEST: Opcode>(&self) -> c_int {
        // SAFETY: both requests store an int and do nothing else: see tcp(7).
        unsafe { ioctl(self, Getter::<REQUEST, c_int>::new()) }.unwrap_or(0)
    }

    /// Returns the input events that the runtime has seen, without a system call.
    fn events(&self) -> Ready {
        let guard = self.0.ready(INPUT).now_or_never().and_then(Result::ok);
        guard.map_or(Ready::EMPTY, |guard| guard.ready())
    }

    /// Forgets input events until the kernel reports them again.
    fn clear(&self, events: Ready) {
        if let Some(Ok(mut guard)) = self.0.ready(INPUT).now_or_never() {
            guard.clear_ready_matching(events);
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Reader<'_> {
    /// Waits until a read may return something. Also yields to other tasks.
    pub(super) async fn ready(&self) -> io::Result<()> {
        poll_fn(|context| self.stream.0.poll_read_ready(context).map_ok(drop)).await
    }

    /// Returns true if the next read does not have to wait for an event.
    pub(super) const fn may_have_more(&self) -> bool {
        self.may_have_more
    }

    /// Reads available data, up to the next urgent byte.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<Received> {
        let stream = self.stream;
        let mut has_urgent = stream.events().is_priority();
        if has_urgent || self.may_have_more {
            let mut asked = [PollFd::new(stream, PollFlags::IN | PollFlags::PRI)];
            match poll(&mut asked, Some(&Timespec::default())) {
                Ok(0) => return Ok(self.drained(Received::Nothing)),
                Ok(_) => has_urgent = asked.iter().any(|it| it.revents().contains(PollFlags::PRI)),
                // A signal must not break the connection. Asking for the mark is always right.
                Err(_) => has_urgent = true,
            }
        }
        let is_urgent = has_urgent && stream.is_at_mark();
        if has_urgent {
            // A socket from an earlier version lacks the option.
            stream.socket().set_out_of_band_inline(true)?;
        }
        let read = if is_urgent {
            recv(stream, buffer.get_mut(..1).unwrap_or_default(), RecvFlags::PEEK)
        } else {
            recv(stream, &mut *buffer, RecvFlags::empty())
        };
        self.may_have_more = true;
        Ok(match read {
            Ok((0, _)) => Received::End,
            Ok(_) if is_urgent => Received::Urgent(buffer.first().copied().unwrap_or_default()),
            Ok((count, _)) if has_urgent || count == buffer.len() => Received::Data(count),
            // After a short read, all further data comes with a new event (epoll(7)).
            Ok((count, _)) => self.drained(Received::Data(count)),
            Err(Errno::AGAIN) => self.drained(Received::Nothing),
            Err(error) => return Err(error.into()),
        })
    }

    /// Removes the byte of [`Received::Urgent`] from the socket.
    pub(super) fn skip_urgent(&self) -> io::Result<()> {
        recv(self.stream, &mut [0], RecvFlags::empty())?;
        self.stream.clear(Ready::PRIORITY);
        Ok(())
    }

    /// Moves available data into an empty pipe. Returns `None` if [`Self::read`] has to go on, because splice(2) never
    /// passes an urgent byte, and reports the end of the connection there. Calls `on_reset` if that end is a reset,
    /// which the kernel reports only once.
    pub(super) fn splice_into(&mut self, pipe: &Pipe, on_reset: impl FnOnce()) -> Option<Received> {
        self.may_have_more = true;
        if self.stream.events().is_priority() {
            return None;
        }
        match splice(self.stream, None, pipe.write(), None, PIPE, SPLICE) {
            Ok(0) => None,
            Ok(count) => Some(Received::Data(count)),
            Err(Errno::AGAIN) => Some(self.drained(Received::Nothing)),
            Err(_) => {
                on_reset();
                None
            }
        }
    }

    fn drained(&mut self, received: Received) -> Received {
        self.may_have_more = false;
        self.stream.clear(Ready::READABLE | Ready::PRIORITY);
        received
    }
}
