//! Makes hundreds of calls at the same time, so that all closed paths share one timeout.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{ErrorKind, Read},
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::Result;
use portolan_testbed::Protocol;
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::Errno,
};
use socket2::{Domain, Socket, Type};

use super::targets::Target;
use crate::netns::Netns;

/// How long the calls wait after the last one of them made progress. It covers one retransmission of a SYN.
const QUIET_TIMEOUT: Duration = Duration::from_millis(1500);

/// A call to a target.
pub(super) struct Call<'a> {
    target: &'a Target<'a>,
    routing: Routing,
    /// Identifies the call in the server's list of arrivals.
    token: String,
}

/// How a call's socket selects its route.
#[derive(Debug, Clone, Copy)]
pub(super) enum Routing {
    Default,
    /// The socket binds one of the source's addresses, which may have a routing table of its own.
    From(IpAddr),
    Mark(u32),
}

/// The result of a call. A later variant is more open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// Nothing answered, or another container did.
    Closed,
    /// The server received the datagram, but its answer was lost.
    Arrived,
    /// The server answered, and saw this peer.
    Answered(IpAddr),
}

impl<'a> Call<'a> {
    pub(super) fn new(target: &'a Target<'a>, routing: Routing) -> Self {
        static NEXT_TOKEN: AtomicU64 = AtomicU64::new(0);
        Self { target, routing, token: NEXT_TOKEN.fetch_add(1, Ordering::Relaxed).to_string() }
    }

    /// Returns a connecting socket, or none if the kernel refuses immediately, as it does without a route.
    fn connect(&self) -> Result<Option<Socket>> {
        let kind = match self.target.port.protocol {
            Protocol::Tcp => Type::STREAM,
            Protocol::Udp => Type::DGRAM,
        };
        let socket =
            Socket::new(Domain::for_address(self.target.address), kind.nonblocking(), None)?;
        match self.routing {
            Routing::Default => {}
            Routing::From(address) => socket.bind(&SocketAddr::new(address, 0).into())?,
            Routing::Mark(mark) => socket.set_mark(mark)?,
        }

        Ok(match socket.connect(&self.target.address.into()) {
            Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => None,
            _ => Some(socket),
        })
    }

    fn outcome(&self, answer: &[u8]) -> Outcome {
        let answer = String::from_utf8_lossy(answer);
        let words = answer.trim_end().split_once(' ');
        let own = words.filter(|(name, _)| *name == self.target.container.name);
        own.and_then(|(_, peer)| peer.parse().ok()).map_or(Outcome::Closed, Outcome::Answered)
    }
}

/// Makes the calls from a namespace, and returns their outcomes in the same order.
pub(super) fn make(netns: &Netns, calls: &[Call]) -> Result<Vec<Outcome>> {
    let mut outcomes = vec![Outcome::Closed; calls.len()];
    netns.enter(|| {
        let mut pending = Vec::new();
        for (call, outcome) in calls.iter().zip(&mut outcomes) {
            let socket = call.connect()?;
            pending.extend(socket.map(|socket| Pending { call, socket, has_sent: false, outcome }));
        }
        drive(pending)
    })?;

    let mut arrivals: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (call, outcome) in calls.iter().zip(&mut outcomes) {
        let container = call.target.container;
        if !arrivals.contains_key(container.name.as_str()) {
            let tokens = container.read("/tmp/arrivals")?.lines().map(str::to_owned).collect();
            arrivals.insert(&container.name, tokens);
        }
        if arrivals.get(container.name.as_str()).is_some_and(|tokens| tokens.contains(&call.token))
        {
            *outcome = Outcome::Arrived.max(*outcome);
        }
    }
    Ok(outcomes)
}

struct Pending<'a> {
    call: &'a Call<'a>,
    socket: Socket,
    has_sent: bool,
    outcome: &'a mut Outcome,
}

impl Pending<'_> {
    fn awaited_event(&self) -> PollFd<'_> {
        PollFd::new(&self.socket, if self.has_sent { PollFlags::IN } else { PollFlags::OUT })
    }

    /// Sends the request or reads the answer. Returns false once the call has ended. Any error means a closed path.
    fn advance(&mut self) -> bool {
        if !self.has_sent {
            self.has_sent = true;
            return self.socket.send(format!("who {}\n", self.call.token).as_bytes()).is_ok();
        }

        let mut buffer = [0; 128];
        match self.socket.read(&mut buffer) {
            Ok(length) => {
                *self.outcome = self.call.outcome(buffer.get(..length).unwrap_or_default());
                false
            }
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        }
    }
}

fn drive(mut pending: Vec<Pending>) -> Result<()> {
    let mut deadline = Instant::now() + QUIET_TIMEOUT;
    while !pending.is_empty() {
        let timeout = deadline.saturating_duration_since(Instant::now()).try_into()?;
        let mut events: Vec<PollFd> = pending.iter().map(Pending::awaited_event).collect();
        match poll(&mut events, Some(&timeout)) {
            Ok(0) => break,
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }

        let ready: Vec<bool> = events.iter().map(|event| !event.revents().is_empty()).collect();
        let mut ready = ready.into_iter();
        pending.retain_mut(|call| {
            if ready.next() != Some(true) {
                return true;
            }
            let continues = call.advance();
            if continues || *call.outcome != Outcome::Closed {
                deadline = Instant::now() + QUIET_TIMEOUT;
            }
            continues
        });
    }
    Ok(())
}
