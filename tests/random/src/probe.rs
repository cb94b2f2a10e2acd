//! The clients. One thread drives all their sockets, each in its own network namespace.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    fs::File,
    io::{self, ErrorKind, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::Range,
    os::fd::AsFd,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use socket2::{Domain, Socket, Type};

use crate::{
    model::{Flow, Group, Outcomes, Protocol, Route, Server, Sight, Unserved},
    places::{self, Places},
};

/// The beginning of every request. It shows a payload in clear text.
pub(crate) const MARKER: &str = "probe-";

/// The source ports of datagrams, between those of the servers and those that the kernel assigns.
const UDP_PORTS: Range<u16> = 10_000..32_000;

/// The number of a probe, which its request carries.
pub(crate) type ProbeId = usize;

/// One request of a client.
#[derive(Debug)]
pub(crate) struct Probe {
    pub route: Route,
    /// The address of a client outside the cluster.
    pub source: Option<IpAddr>,
    pub phase: Phase,
    /// The answer that a server has recorded, whether or not the client has got it.
    pub arrival: Option<Answer>,
    pub launched: Instant,
    socket: Option<Socket>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Phase {
    Connecting,
    Asking,
    Answered(Answer),
    Failed(ErrorKind),
}

/// The report of a server about a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    pub server: String,
    pub peer: IpAddr,
    pub header: Option<Header>,
}

/// A header of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub version: u8,
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

/// All probes of one step.
pub(crate) struct Prober {
    probes: BTreeMap<ProbeId, Probe>,
    next_id: ProbeId,
    /// The addresses that a check has chosen. They may have used up their rate limit, so no new client gets them.
    spent: BTreeSet<IpAddr>,
    home: File,
    arrivals: File,
    /// The last line of `arrivals`, if it is not complete yet.
    partial_line: String,
}

impl Prober {
    /// Creates a prober that follows the file in which the servers record their requests.
    pub(crate) fn new(arrivals: &Path) -> Result<Self> {
        Ok(Self {
            probes: BTreeMap::new(),
            next_id: 0,
            spent: BTreeSet::new(),
            home: File::open("/proc/thread-self/ns/net")?,
            arrivals: File::open(arrivals)?,
            partial_line: String::new(),
        })
    }

    pub(crate) fn get(&self, id: ProbeId) -> &Probe {
        &self.probes[&id]
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Probe> {
        self.probes.values()
    }

    /// Sends a new client on a route. Returns `None` if the client or its target has no place.
    pub(crate) fn launch(&mut self, places: &Places, route: Route) -> Result<Option<ProbeId>> {
        self.connect(places, route, self.next_source(route))
    }

    /// Returns the address of the next client outside the cluster.
    pub(crate) fn next_source(&self, route: Route) -> Option<IpAddr> {
        route
            .group()
            .map(|group| places::unspent_source(group, route.ip, self.next_id, &self.spent))
    }

    /// Like [`Prober::launch`], from a given address, which no new client gets afterwards.
    pub(crate) fn launch_from(
        &mut self,
        places: &Places,
        route: Route,
        source: Option<IpAddr>,
    ) -> Result<Option<ProbeId>> {
        self.spent.extend(source.filter(|_| route.group() != Some(Group::Regular)));
        self.connect(places, route, source)
    }

    fn connect(
        &mut self,
        places: &Places,
        route: Route,
        source: Option<IpAddr>,
    ) -> Result<Option<ProbeId>> {
        let (Some(namespace), Some(to)) =
            (places.namespaces.get(&route.client), places.destination(route))
        else {
            return Ok(None);
        };
        let kind = if route.protocol == Protocol::Tcp { Type::STREAM } else { Type::DGRAM };
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), None);
        move_into_link_name_space(self.home.as_fd(), Some(LinkNameSpaceType::Network))?;
        let socket = socket.context("cannot open a client's socket")?;
        // With a port that an earlier probe has used, a datagram would continue that flow, to which no new restriction applies.
        let port = if route.protocol == Protocol::Udp {
            UDP_PORTS.start + (self.next_id % UDP_PORTS.len()) as u16
        } else {
            0
        };
        let any: IpAddr =
            if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let own = SocketAddr::from((source.unwrap_or(any), port));
        match socket.bind(&own.into()) {
            // An open flow has the port.
            Err(error) if error.kind() == ErrorKind::AddrInUse && port != 0 => {
                self.next_id += 1;
                return self.connect(places, route, source);
            }
            bound => bound.with_context(|| format!("cannot bind {own}"))?,
        }
        let phase = match socket.connect(&to.into()) {
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => {
                Phase::Failed(error.kind())
            }
            _ => Phase::Connecting,
        };
        Ok(Some(self.insert(route, source, socket, phase)))
    }

    /// Sends another request through the socket of an earlier probe.
    pub(crate) fn ask_again(
        &mut self,
        route: Route,
        source: Option<IpAddr>,
        socket: Socket,
    ) -> ProbeId {
        self.insert(route, source, socket, Phase::Connecting)
    }

    fn insert(
        &mut self,
        route: Route,
        source: Option<IpAddr>,
        socket: Socket,
        phase: Phase,
    ) -> ProbeId {
        // In a task, a UDP socket that could not connect would look like that of a server.
        let socket = (!matches!(phase, Phase::Failed(_))).then_some(socket);
        let probe = Probe { route, source, phase, arrival: None, launched: Instant::now(), socket };
        self.next_id += 1;
        self.probes.insert(self.next_id, probe);
        self.next_id
    }

    /// Takes a probe's socket, so that its connection stays open.
    pub(crate) fn take_socket(&mut self, id: ProbeId) -> Option<Socket> {
        self.probes.get_mut(&id)?.socket.take()
    }

    /// Closes a probe's socket. A client that still waits gives up, and sends nothing more.
    pub(crate) fn close(&mut self, id: ProbeId) {
        let is_waiting = self.get(id).is_waiting();
        if let Some(socket) = self.take_socket(id).filter(|_| is_waiting) {
            // Without this option, the kernel would keep sending the request. The socket is closed either way.
            socket.set_linger(Some(Duration::ZERO)).ok();
        }
    }

    /// Forgets a probe of an open flow. The rules for new clients do not apply to it.
    pub(crate) fn forget(&mut self, id: ProbeId) {
        self.probes.remove(&id);
    }

    /// Closes and forgets all probes.
    pub(crate) fn clear(&mut self) {
        for id in self.probes.keys().copied().collect::<Vec<_>>() {
            self.close(id);
        }
        self.probes.clear();
    }

    /// Drives the sockets for a time.
    pub(crate) fn drive(&mut self, time: Duration) -> Result<()> {
        self.drive_until(time, |_| false)
    }

    /// Drives the sockets until none of these probes waits any more, for `limit` at most.
    pub(crate) fn wait_for(&mut self, ids: &[ProbeId], limit: Duration) -> Result<()> {
        self.drive_until(limit, |prober| ids.iter().all(|id| !prober.get(*id).is_waiting()))
    }

    fn drive_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let end = Instant::now() + limit;
        let waiting =
            self.probes.iter().filter(|(_, probe)| probe.socket.is_some() && probe.is_waiting());
        let mut waiting: Vec<ProbeId> = waiting.map(|(id, _)| *id).collect();
        while !is_done(self) {
            let left = end.saturating_duration_since(Instant::now());
            let mut sockets: Vec<PollFd> =
                waiting.iter().filter_map(|id| self.get(*id).interest()).collect();
            match poll(&mut sockets, Some(&Timespec::try_from(left)?)) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error).context("poll"),
            }
            let ready =
                waiting.iter().zip(&sockets).filter(|(_, socket)| !socket.revents().is_empty());
            for id in ready.map(|(id, _)| *id).collect::<Vec<_>>() {
                self.probes.entry(id).and_modify(|probe| probe.advance(id));
            }
            waiting.retain(|id| self.get(*id).is_waiting());
            if left.is_zero() {
                break;
            }
        }
        Ok(())
    }

    /// Reads the requests that the servers have recorded since the last call.
    pub(crate) fn read_arrivals(&mut self) -> Result<()> {
        self.arrivals.read_to_string(&mut self.partial_line)?;
        let complete = self.partial_line.rfind('\n').map_or(0, |last| last + 1);
        for (id, answer) in self.partial_line[..complete].lines().filter_map(Answer::parse) {
            self.probes.entry(id).and_modify(|probe| probe.arrival = Some(answer));
        }
        self.partial_line.drain(..complete);
        Ok(())
    }
}

impl Probe {
    pub(crate) const fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Connecting | Phase::Asking)
    }

    pub(crate) const fn answer(&self) -> Option<&Answer> {
        match &self.phase {
            Phase::Answered(answer) => Some(answer),
            _ => None,
        }
    }

    /// Returns the server that has answered, if it is one of the allowed ones and has seen the allowed address.
    fn server_among(&self, outcomes: &Outcomes) -> Option<Server> {
        let answer = self.answer()?;
        let (server, sight) =
            outcomes.served.iter().find(|(server, _)| server.to_string() == answer.server)?;
        let is_right = match sight {
            Sight::Own => Some(answer.peer) == self.source && answer.header.is_none(),
            Sight::Header => answer.header.is_some() && answer.shows(self.source),
            Sight::Hidden => !answer.shows(self.source) && answer.header.is_none(),
            Sight::Either => true,
        };
        is_right.then_some(*server)
    }

    /// Returns the flow that the probe has opened, if its result is an allowed one.
    pub(crate) fn flow_among(&self, outcomes: &Outcomes) -> Option<Flow> {
        let is_fast = Some(self.answer()?.peer) == self.source;
        Some(Flow { route: self.route, server: self.server_among(outcomes)?, is_fast })
    }

    /// Returns true if the result so far is among the allowed ones.
    pub(crate) fn is_among(&self, outcomes: &Outcomes) -> bool {
        match (&self.phase, outcomes.unserved) {
            (Phase::Answered(_), _) => self.server_among(outcomes).is_some(),
            (_, None) => false,
            (_, Some(Unserved::Anyhow)) => true,
            (_, Some(Unserved::Held)) => self.is_waiting(),
            (_, Some(Unserved::Refused)) => !self.is_waiting(),
        }
    }

    fn interest(&self) -> Option<PollFd<'_>> {
        let event = if self.phase == Phase::Connecting { PollFlags::OUT } else { PollFlags::IN };
        Some(PollFd::new(self.socket.as_ref()?, event))
    }

    fn advance(&mut self, id: ProbeId) {
        match self.next_phase(id) {
            Ok(phase) => self.phase = phase,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => self.phase = Phase::Failed(error.kind()),
        }
    }

    fn next_phase(&self, id: ProbeId) -> io::Result<Phase> {
        let mut socket = self.socket.as_ref().ok_or(ErrorKind::NotConnected)?;
        if self.phase == Phase::Connecting {
            socket.send_with_flags(format!("{MARKER}{id}\n").as_bytes(), libc::MSG_NOSIGNAL)?;
            return Ok(Phase::Asking);
        }
        let mut buffer = [0; 512];
        let length = socket.read(&mut buffer)?;
        if length == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        // The answer to an earlier request may come first.
        let text = String::from_utf8_lossy(&buffer[..length]);
        let own = text.lines().filter_map(Answer::parse).find(|(other, _)| *other == id);
        Ok(own.map_or(Phase::Asking, |(_, answer)| Phase::Answered(answer)))
    }
}

impl Answer {
    fn parse(line: &str) -> Option<(ProbeId, Self)> {
        let mut words = line.strip_prefix(MARKER)?.split(' ');
        let id = words.next()?.parse().ok()?;
        let server = words.next()?.to_owned();
        let peer = words.next()?.parse().ok()?;
        let header = words.next().and_then(|version| {
            Some(Header {
                version: version.parse().ok()?,
                source: words.next()?.parse().ok()?,
                destination: words.next()?.parse().ok()?,
            })
        });
        Some((id, Self { server, peer, header }))
    }

    /// Returns true if the server has learned this address of a client.
    pub(crate) fn shows(&self, source: Option<IpAddr>) -> bool {
        Some(self.header.map_or(self.peer, |header| header.source.ip())) == source
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, which saw {}", self.server, self.peer)?;
        self.header.iter().try_for_each(|header| write!(f, " and {header:?}"))
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.phase, &self.arrival) {
            (Phase::Answered(answer), _) => write!(f, "was answered by {answer}"),
            (_, Some(arrival)) => write!(f, "got no answer, but reached {arrival}"),
            (Phase::Connecting, _) => write!(f, "got no connection"),
            (Phase::Asking, _) => write!(f, "got no answer"),
            (Phase::Failed(error), _) => write!(f, "failed: {error}"),
        }
    }
}
