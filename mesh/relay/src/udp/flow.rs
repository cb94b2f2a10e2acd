//! One UDP flow, its socket to the backend, and its failover to another backend.

use std::{
    io,
    net::SocketAddr,
    os::fd::AsFd,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Instant,
};

use portolan_model::{Protocol, TaskId, UdpTimeout};
use rustix::{
    io::Errno,
    net::{RecvFlags, SendFlags, recv, send},
};
use socket2::{Domain, Socket, Type};
use tokio::{
    io::Interest, net::UdpSocket, sync::Notify, task::coop::consume_budget, time::sleep_until,
};

use super::{Key, Table, datagram};
use crate::{
    candidates::Candidates,
    config::REPLY_MARK,
    engine::Engine,
    flows::{Direction, OpenFlow},
    handover::{FlowTimes, Luggage, ParkedFlow, ParkedUpstream},
    icmp, proxy_protocol,
    quarantine::Fault,
    raw_udp,
    served::{LiveBackend, Refusal, Reserved, Route, Served, lock},
    sources,
};

/// The way in which replies reach the client.
pub(super) enum Replies {
    /// Through the listening socket. Each reply sets its source address.
    Listener { listener: Arc<UdpSocket>, interface: u32 },
    /// Through a separate socket that is bound to the address that the client used.
    Own(Socket),
    /// Through a raw socket, because the listening socket has another port than the published one.
    Raw { socket: Arc<Socket>, interface: u32 },
}

/// A UDP flow.
pub(super) struct UdpFlow {
    engine: Arc<Engine>,
    served: Arc<Served>,
    client: SocketAddr,
    destination: SocketAddr,
    replies: Replies,
    /// The time of the last datagram on the engine's clock. It is negative if an earlier relay passed that datagram.
    last_ms: AtomicI64,
    /// The flow is brief while `last_ms` is before this time.
    brief_until_ms: AtomicI64,
    state: Mutex<State>,
    /// Notified when `upstream` changes.
    upstream_changed: Notify,
}

/// The current backend of a flow.
struct State {
    /// `None` before the flow begins, and if there is no backend left.
    upstream: Option<Arc<Upstream>>,
    /// The tasks that have failed since the last reply. They are not tried again, so each backend gets a datagram at
    /// most once.
    failed: Vec<TaskId>,
    /// The last of them, if it has refused the flow.
    refuser: Option<Arc<LiveBackend>>,
}

/// A socket connected to a backend.
struct Upstream {
    socket: UdpSocket,
    open: OpenFlow,
    /// The header of the PROXY protocol. It is empty if the service does not use the protocol.
    header: Vec<u8>,
    /// True if every datagram has the header, not only the first.
    repeats_header: bool,
    /// True if the next datagram needs the header.
    header_due: AtomicBool,
    /// False if the path to the backend does not support GSO.
    uses_gso: AtomicBool,
    /// The last datagram without a reply. ICMP reports a closed port only later, and the datagram then goes to the next
    /// backend.
    unanswered: Mutex<Option<Vec<u8>>>,
}

/// Opens a socket that sends from a virtual address. Many flows share the address.
pub(super) fn reply_socket(from: SocketAddr) -> io::Result<Socket> {
    let kind = Type::DGRAM.nonblocking();
    let socket = Socket::new(Domain::for_address(from), kind, None)?;
    socket.set_reuse_address(true)?;
    socket.set_ip_transparent_v4(true)?;
    socket.set_mark(REPLY_MARK)?;
    socket.bind(&from.into())?;
    Ok(socket)
}

impl UdpFlow {
    pub(super) fn new(
        engine: Arc<Engine>,
        served: Arc<Served>,
        client: SocketAddr,
        destination: SocketAddr,
        replies: Replies,
    ) -> Self {
        let now_ms = engine.now_ms().cast_signed();
        Self {
            last_ms: AtomicI64::new(now_ms),
            brief_until_ms: AtomicI64::new(now_ms + i64::from(UdpTimeout::BRIEF_MS)),
            engine,
            served,
            client,
            destination,
            replies,
            state: Mutex::new(State { upstream: None, failed: Vec::new(), refuser: None }),
            upstream_changed: Notify::new(),
        }
    }

    /// Chooses a backend and sends it the first datagrams.
    pub(super) fn begin(&self, payloads: &[&[u8]]) -> Result<(), Refusal> {
        let mut state = lock(&self.state);
        self.advance(&mut state, payloads)
    }

    /// Describes the flow for the next relay. Returns `None` if it has no backend, or if no descriptor is left.
    pub(super) fn park(
        &self,
        listener: usize,
        key: Key,
        luggage: &mut Luggage,
    ) -> Option<ParkedFlow> {
        let upstream = lock(&self.state).upstream.clone()?;
        let address = upstream.socket.peer_addr().ok()?;
        let socket = luggage.put(upstream.socket.as_fd().try_clone_to_owned().ok()?);
        let from_now = |time: &AtomicI64| time.load(Ordering::Relaxed) - self.now_ms();
        Some(ParkedFlow {
            times: Some(FlowTimes {
                last_ms: from_now(&self.last_ms),
                brief_until_ms: from_now(&self.brief_until_ms),
            }),
            frontend: self.served.frontend.clone(),
            listener,
            client: key.client,
            destination: key.destination,
            interface: match self.replies {
                Replies::Listener { interface, .. } | Replies::Raw { interface, .. } => interface,
                Replies::Own(_) => 0,
            },
            upstream: ParkedUpstream { socket, backend: upstream.live().spec.clone(), address },
        })
    }

    /// Takes the backend and the socket that the flow had in an earlier relay.
    pub(super) fn resume(&self, flow: &ParkedFlow, luggage: &mut Luggage) -> Option<()> {
        let parked = &flow.upstream;
        let socket = UdpSocket::from_std(luggage.take(parked.socket)?.into()).ok()?;
        let reserved = self.served.reserve(&parked.backend);
        let upstream = self.upstream(socket, parked.address, reserved, &self.served.route());
        // The earlier relay has sent the flow's first datagram.
        upstream.header_due.fetch_and(upstream.repeats_header, Ordering::Relaxed);
        lock(&self.state).upstream = Some(Arc::new(upstream));

        // A flow of unknown age may be a conversation.
        let times = flow.times.unwrap_or_default();
        let now_ms = self.now_ms();
        self.last_ms.store(now_ms.saturating_add(times.last_ms), Ordering::Relaxed);
        self.brief_until_ms.store(now_ms.saturating_add(times.brief_until_ms), Ordering::Relaxed);
        Some(())
    }

    /// Returns the client and the dialled address, if this is a flow of the frontend.
    pub(super) fn ends_at(&self, frontend: &portolan_plane::Frontend) -> Option<[SocketAddr; 2]> {
        (self.served.frontend == *frontend).then_some([self.client, self.destination])
    }

    /// Sends datagrams to the backend. If it fails at once, sends them to the next one. Returns false if the flow has
    /// ended and a new one must begin. Drops the datagrams if the network policy no longer allows the client.
    pub(super) fn forward(&self, payloads: &[&[u8]]) -> bool {
        // The client's address may belong to another task by now.
        if !self.served.allows_caller(self.client.ip(), || Some(self.destination.port())) {
            self.served.refuse(Refusal::NotAllowed);
            return true;
        }
        self.mark();
        let mut state = lock(&self.state);
        let Some(upstream) = state.upstream.clone() else {
            return false;
        };
        if self
            .served
            .refusing_tasks(self.client.ip(), self.destination.port())
            .contains(&upstream.live().spec.task)
        {
            self.served.refuse(Refusal::NotAllowed);
            return true;
        }
        let mut left = payloads;
        let fault = if upstream.live().gone.is_cancelled() {
            // The backend was removed, and the flow's tokio task has not noticed yet.
            None
        } else {
            match upstream.send(&mut left) {
                Ok(()) => return true,
                Err(fault) => Some(fault),
            }
        };
        self.leave(&mut state, &upstream, fault);
        if self.served.ended.is_cancelled() {
            return true;
        }
        // After a failure, also resend the last datagram. A removed backend may have processed it, so do not resend it
        // then.
        let kept = fault.and_then(|_| lock(&upstream.unanswered).take());
        let left = left.iter().copied();
        let datagrams: Vec<&[u8]> = kept.as_deref().into_iter().chain(left).collect();
        if let Err(why) = self.advance(&mut state, &datagrams) {
            self.served.refuse(why);
        }
        true
    }

    /// Forwards replies until the flow is idle or has no backend left.
    pub(super) async fn run(self: Arc<Self>, table: &Table, key: Key) {
        self.served.ended.run_until_cancelled(self.answers(table, &key)).await;
        table.remove_if(&key, |_, flow| Arc::ptr_eq(flow, &self));
    }

    async fn answers(self: &Arc<Self>, table: &Table, key: &Key) {
        // When the frontend ends, all its backends end too. Do not choose another one then.
        while !self.served.ended.is_cancelled() {
            let upstream_changed = self.upstream_changed.notified();
            let Some(upstream) = lock(&self.state).upstream.clone() else {
                return;
            };
            let gone = &upstream.live().gone;
            tokio::select! {
                () = gone.cancelled() => self.abandon(&upstream, None),
                fault = self.relay_answers(&upstream) => self.abandon(&upstream, Some(fault)),
                () = upstream_changed => {}
                () = upstream.open.banned.notified() => return,
                () = self.idle() => {
                    let idle = |_: &Key, flow: &Arc<Self>| Arc::ptr_eq(flow, self) && self.is_idle();
                    if table.remove_if(key, idle).is_some() {
                        return;
                    }
                }
            }
        }
    }

    /// Forwards replies until the backend fails.
    async fn relay_answers(&self, upstream: &Upstream) -> Fault {
        // For a closed port, the kernel reports an error and no data.
        let something = Interest::READABLE | Interest::ERROR;
        loop {
            // `try_io` does not work here, because it accepts only one interest.
            let received = upstream.socket.async_io(something, || {
                let mut buffer = self.engine.buffers.take();
                let (length, _) = recv(&upstream.socket, &mut *buffer, RecvFlags::DONTWAIT)?;
                Ok((buffer, length))
            });
            match received.await {
                Ok((buffer, length)) => {
                    self.answered(upstream);
                    self.reply(upstream, buffer.get(..length).unwrap_or_default());
                }
                // Other errors say nothing about the task, for example that a datagram was too large for the path.
                Err(error) => {
                    if let Some(fault) = Fault::of(&error) {
                        return fault;
                    }
                }
            }
            consume_budget().await;
        }
    }

    fn answered(&self, upstream: &Upstream) {
        self.mark();
        let spec = &upstream.live().spec;
        self.engine.quarantine.answered(spec, Protocol::Udp);
        lock(&upstream.unanswered).take();
        lock(&self.state).failed.clear();
    }

    fn reply(&self, upstream: &Upstream, payload: &[u8]) {
        let sent = match &self.replies {
            Replies::Listener { listener, interface } => {
                datagram::reply(listener, payload, self.client, self.destination.ip(), *interface)
            }
            Replies::Own(socket) => socket.send_to(payload, &self.client.into()).map(|_| ()),
            Replies::Raw { socket, interface } => {
                // A raw socket would take a port for a protocol number (ipv6(7)).
                let mut to = self.client;
                to.set_port(0);
                raw_udp::datagram(self.destination, self.client, payload).and_then(|bytes| {
                    datagram::reply(socket, &bytes, to, self.destination.ip(), *interface)
                })
            }
        };
        // If the reply cannot be sent, it is lost, as can happen anywhere on the way.
        if sent.is_ok() {
            upstream.open.count(Direction::Out, payload.len());
        }
    }

    /// Moves the flow away from a backend that was removed or has failed. Does nothing if `forward` has already done
    /// so.
    fn abandon(&self, upstream: &Arc<Upstream>, fault: Option<Fault>) {
        let mut state = lock(&self.state);
        let here = state.upstream.as_ref();
        if !here.is_some_and(|here| Arc::ptr_eq(here, upstream)) {
            return;
        }
        self.leave(&mut state, upstream, fault);
        // As in `forward`, resend the last datagram only after a failure.
        let again = fault.and_then(|_| lock(&upstream.unanswered).take());
        let datagrams: Vec<&[u8]> = again.as_deref().into_iter().collect();
        // A flow that only loses its backend has lost no datagram. The client's next one counts.
        if let Err(why) = self.advance(&mut state, &datagrams)
            && fault.is_some()
        {
            self.served.refuse(why);
        }
    }

    fn leave(&self, state: &mut State, upstream: &Upstream, fault: Option<Fault>) {
        let live = upstream.live();
        state.upstream = None;
        if let Some(fault) = fault {
            self.failed(state, live, fault);
        }
    }

    fn failed(&self, state: &mut State, live: &Arc<LiveBackend>, fault: Fault) {
        state.failed.push(live.spec.task.clone());
        state.refuser = (fault == Fault::Refused).then(|| Arc::clone(live));
        live.counters.connect_failures.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        self.engine.quarantine.failed(&live.spec, Protocol::Udp, fault, now);
    }

    /// Moves the flow to the next backend that accepts these datagrams, and notifies the flow's tokio task.
    fn advance(&self, state: &mut State, datagrams: &[&[u8]]) -> Result<(), Refusal> {
        let mut candidates =
            Candidates::new(&self.served, &self.engine.quarantine, self.client.ip());
        candidates.exclude(&state.failed);
        let without_candidate =
            candidates.exclude_refusing(self.destination.port(), || Some(self.destination));
        let mut refusal =
            if state.failed.is_empty() { without_candidate } else { Refusal::AllBackendsFailed };
        while let Some(reserved) = candidates.next() {
            refusal = Refusal::AllBackendsFailed;
            let live = Arc::clone(reserved.backend());
            let fault = match self.connect(candidates.route(), reserved) {
                Ok(upstream) => match upstream.send(&mut { datagrams }) {
                    Ok(()) => {
                        let retried = u64::from(!state.failed.is_empty());
                        self.served.counters.retries.fetch_add(retried, Ordering::Relaxed);
                        state.upstream = Some(Arc::new(upstream));
                        state.refuser = None;
                        self.upstream_changed.notify_one();
                        return Ok(());
                    }
                    Err(fault) => fault,
                },
                Err(error) => {
                    // Without a fault of the backend, this node has no free port or file descriptor. Other backends would
                    // not help.
                    let Some(fault) = Fault::of(&error) else {
                        refusal = Refusal::Limit;
                        break;
                    };
                    fault
                }
            };
            self.failed(state, &live, fault);
        }
        if let Some(last) = state.refuser.take().filter(|_| refusal == Refusal::AllBackendsFailed) {
            last.count_failed(Protocol::Udp, Some(Fault::Refused), self.destination.port());
            self.report_closed_port();
        }
        self.upstream_changed.notify_one();
        Err(refusal)
    }

    fn report_closed_port(&self) {
        if !self.engine.icmp_limiter.allows(self.engine.now_ms()) {
            return;
        }

        let is_virtual = matches!(self.replies, Replies::Own(_));
        if let Err(error) = icmp::send_port_unreachable(self.client, self.destination, is_virtual) {
            tracing::debug!(client = %self.client, %error, "cannot send an ICMP error");
        }
    }

    fn connect(&self, route: &Route, reserved: Reserved) -> io::Result<Upstream> {
        let spec = &reserved.backend().spec;
        let port = match spec.port {
            0 => self.destination.port(),
            port => port,
        };
        let address = SocketAddr::new(spec.ip, port);
        let socket = self.socket_to(route, address)?;
        Ok(self.upstream(socket, address, reserved, route))
    }

    fn upstream(
        &self,
        socket: UdpSocket,
        address: SocketAddr,
        reserved: Reserved,
        route: &Route,
    ) -> Upstream {
        let policy = &route.spec.policy;
        let header = policy
            .proxy_protocol
            .map(|version| proxy_protocol::for_udp(version, self.client, self.destination))
            .unwrap_or_default();
        let flows = &self.engine.flows;
        Upstream {
            socket,
            open: flows.begin(&self.served, self.client, address, reserved),
            repeats_header: policy.proxy_every_datagram,
            header_due: AtomicBool::new(!header.is_empty()),
            header,
            uses_gso: AtomicBool::new(true),
            unanswered: Mutex::default(),
        }
    }

    fn socket_to(&self, route: &Route, to: SocketAddr) -> io::Result<UdpSocket> {
        let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for from in self.engine.source_rotation.addresses_for(route.spec.sources.as_ref(), to) {
            let socket = Socket::new(Domain::for_address(to), Type::DGRAM.nonblocking(), None)?;
            // The overlay's packet filter accepts replies to transparent sockets, even after a long silence. If the
            // privilege for this option is missing, there is no such filter either.
            drop(socket.set_ip_transparent_v4(true));
            datagram::room_for_bursts(&socket)?;
            let connected = from
                .map_or(Ok(()), |from| sources::bind(&socket, from))
                .and_then(|()| socket.connect(&to.into()));
            match connected {
                Ok(()) => return UdpSocket::from_std(socket.into()),
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => last = error,
                // This address has no free port (udp(7)).
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => last = error,
                Err(error) => return Err(error),
            }
        }
        Err(last)
    }

    fn now_ms(&self) -> i64 {
        self.engine.now_ms().cast_signed()
    }

    fn mark(&self) {
        self.last_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    fn idle_at(&self) -> tokio::time::Instant {
        let route = self.served.route();
        let policy = &route.spec.policy;
        let last_ms = self.last_ms.load(Ordering::Relaxed);

        let mut idle_ms = i64::from(policy.udp_idle_ms);
        if policy.shortens_brief_flows && last_ms < self.brief_until_ms.load(Ordering::Relaxed) {
            idle_ms /= i64::from(UdpTimeout::CONVERSATION_FACTOR);
        }
        self.engine.at_ms(last_ms.saturating_add(idle_ms).try_into().unwrap_or(0))
    }

    fn is_idle(&self) -> bool {
        tokio::time::Instant::now() >= self.idle_at()
    }

    /// Waits until the flow has been idle for the time in the policy.
    async fn idle(&self) {
        while !self.is_idle() {
            sleep_until(self.idle_at()).await;
        }
    }
}

impl Upstream {
    fn live(&self) -> &Arc<LiveBackend> {
        self.open.reserved().backend()
    }

    /// Sends datagrams without blocking. If a queue is full they are lost, as on any router. Only failures of the
    /// backend are errors, and `left` then contains the datagrams that were not sent.
    fn send(&self, left: &mut &[&[u8]]) -> Result<(), Fault> {
        while let Some(first) = left.first() {
            let (sent, count) = if self.header_due.load(Ordering::Relaxed) {
                let first = [&self.header[..], first].concat();
                let sent = send(&self.socket, &first, SendFlags::DONTWAIT);
                self.header_due.store(self.repeats_header || sent.is_err(), Ordering::Relaxed);
                (sent, 1)
            } else if let Some(sent) = self.send_gso(left) {
                sent
            } else {
                (send(&self.socket, first, SendFlags::DONTWAIT), 1)
            };
            let fault = sent.err().and_then(|errno| Fault::of(&errno.into()));
            if let Some(fault) = fault {
                return Err(fault);
            }
            let (passed, later) = left.split_at(count);
            if let Some(last) = passed.last() {
                let mut unanswered = lock(&self.unanswered);
                let unanswered = unanswered.get_or_insert_default();
                unanswered.clear();
                unanswered.extend_from_slice(last);
            }
            if sent.is_ok() {
                let bytes = passed.iter().map(|payload| payload.len()).sum();
                self.open.count(Direction::In, bytes);
            }
            *left = later;
        }
        Ok(())
    }

    /// Sends several datagrams as one GSO batch, and returns their number. This costs little more than a single
    /// datagram. Returns `None` if GSO is not possible.
    fn send_gso(&self, datagrams: &[&[u8]]) -> Option<(rustix::io::Result<usize>, usize)> {
        if !self.uses_gso.load(Ordering::Relaxed) {
            return None;
        }
        let count = datagram::gso_batch(datagrams);
        if count < 2 {
            return None;
        }
        match datagram::send_gso(&self.socket, datagrams.get(..count)?) {
            // The batch is too large for the path, or the kernel or link does not support GSO.
            Err(Errno::INVAL | Errno::MSGSIZE | Errno::IO | Errno::OPNOTSUPP) => {
                self.uses_gso.store(false, Ordering::Relaxed);
                None
            }
            sent => Some((sent, count)),
        }
    }
}
