//! Runs the core on real sockets: UDP and TCP on one port.

mod alarm;
mod command;
mod failures;
mod identities;
mod limiter;
mod paths;
mod sockets;
mod streams;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use portolan_model::{NodeId, Remedy};
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::{mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use crate::{
    boot,
    codec::datagram,
    config::Config,
    core::{Core, Input, Output, Settings, StreamId},
    encryption::{DatagramCipher, DatagramError, Secrets},
    failure::Failures,
    identity::Identity,
    question::Question,
    stats::Stats,
    trust::Credentials,
    view::View,
};
use alarm::Alarm;
use limiter::Limiter;
use paths::Paths;
use streams::{Event, Streams};

pub(crate) use command::{Command, Shared};
pub use paths::Tunnel;
pub use streams::StreamError;
pub(crate) use streams::{Visit, ask, visit};

/// An error that keeps gossip from starting. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address cannot be bound.
    #[error("cannot bind {addr}; free the port, or choose another listen address")]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// The kernel's error.
        source: io::Error,
    },
    /// Other nodes could not reach the advertised address.
    #[error("other nodes cannot reach {0}; advertise one of this node's addresses")]
    Advertise(IpAddr),
    /// The kernel gave no random bytes.
    #[error("cannot get random bytes from the kernel")]
    Random(#[source] io::Error),
}

/// An error that ends the driver.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// Another living node has this node's name.
    #[error(
        "the name '{name}' is taken: a node with this name is alive at {theirs}, and this one is at {ours}; {remedy}, or stop the other one", remedy = Remedy::RenameThisNode
    )]
    NameTaken {
        /// The name.
        name: String,
        /// This node's address.
        ours: SocketAddr,
        /// The other node's address.
        theirs: SocketAddr,
    },
    /// The socket failed.
    #[error("the gossip socket failed")]
    Socket(#[source] io::Error),
    /// The kernel refused a timer.
    #[error("cannot set a timer for gossip")]
    Timer(#[source] io::Error),
}

/// The driver of a core. It works while [`Driver::run`] is awaited.
pub struct Driver {
    core: Core,
    cipher: DatagramCipher,
    name: String,
    state_dir: PathBuf,
    start: Instant,
    udp: UdpSocket,
    tcp: TcpListener,
    /// The listener at this node's address in the tunnel.
    tunnel_tcp: Option<TcpListener>,
    paths: Paths,
    streams: Streams,
    limiter: Limiter,
    commands: mpsc::Receiver<Command>,
    records: watch::Receiver<Option<BTreeMap<Bytes, Bytes>>>,
    note: watch::Receiver<Option<Bytes>>,
    credentials: watch::Receiver<Option<Credentials>>,
    view: watch::Sender<Arc<View>>,
    published: Duration,
    traffic: Stats,
    /// The peers that were already logged as ignored, each with the reason.
    warned: BTreeSet<(IpAddr, &'static str)>,
    leaving: Vec<oneshot::Sender<()>>,
    /// The time of the last datagram of each node.
    heard: BTreeMap<NodeId, Instant>,
    max_heard: usize,
    failures: watch::Sender<Failures>,
}

/// The number of datagrams that are read in a row before other events get their turn.
const MAX_READS: usize = 512;
/// The minimum interval between published views. It keeps many small changes from copying the view
/// each time.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(10);
/// The number of commands that may wait for the driver.
const MAX_COMMANDS: usize = 1024;
/// The longest datagram that a node accepts.
const MAX_DATAGRAM: usize = 1500;
/// The maximum size of `warned`. Beyond it, the driver logs no more ignored peers.
const MAX_WARNED: usize = 1024;

impl Driver {
    pub(crate) async fn start(config: Config) -> Result<(Shared, Self), StartError> {
        let (tcp, udp, local) = sockets::bind(config.bind).await?;
        let mut advertise = config.advertise;
        if advertise.port() == 0 {
            advertise.set_port(local.port());
        }
        if advertise.ip().is_unspecified() || advertise.ip().is_multicast() {
            return Err(StartError::Advertise(advertise.ip()));
        }
        let boot = boot::next(&config.state_dir);
        let random = |error: getrandom::Error| StartError::Random(error.into());
        let session = getrandom::u64().map_err(random)?;
        let seed = getrandom::u64().map_err(random)?;
        let me = Identity { node: config.node, addr: advertise, boot, bump: 0 };
        let secrets = Secrets::new(config.keyring, config.cluster).with_trust(config.trust.clone());
        let core_settings = Settings {
            me,
            name: config.name.clone(),
            seeds: config.join,
            limits: config.limits,
            timing: config.timing.clone(),
            epoch: SystemTime::now(),
            seed,
        };
        let mut core = Core::new(core_settings);
        // Even the first view must have the roles. A core without members has no outputs.
        if let Some(admitted) =
            config.trust.read(|own| identities::admitted(own, me.node)).flatten()
        {
            core.step(Duration::ZERO, Input::Admitted(admitted));
        }
        let first = core.view().unwrap_or_else(|| View::empty(me.node));
        let (view, views) = watch::channel(Arc::new(first));
        let (command_sender, commands) = mpsc::channel(MAX_COMMANDS);
        let (record_sender, records) = watch::channel(None);
        let failures = watch::Sender::default();
        let shared = Shared {
            failures: failures.subscribe(),
            commands: command_sender,
            key_changes: Arc::default(),
            records: record_sender,
            view: views,
            rejected: 0.into(),
            limits: config.limits,
            local,
        };
        let driver = Self {
            core,
            cipher: DatagramCipher::new(secrets, me.node, session, config.limits.members),
            name: config.name,
            state_dir: config.state_dir,
            streams: Streams::new(config.timing.stream, config.trust.clone()),
            start: Instant::now(),
            udp,
            tcp,
            tunnel_tcp: None,
            paths: Paths::new(config.limits.members),
            limiter: Limiter::new(config.limits.datagrams_per_second),
            commands,
            records,
            note: config.trust.note.subscribe(),
            credentials: config.trust.changes(),
            view,
            published: Duration::ZERO,
            traffic: Stats::default(),
            warned: BTreeSet::new(),
            leaving: Vec::new(),
            heard: BTreeMap::new(),
            max_heard: config.limits.members,
            failures,
        };
        Ok((shared, driver))
    }

    /// Returns a channel with the questions that other nodes ask with [`crate::Gossip::ask`].
    /// Without this call, other nodes get no answers.
    pub fn questions(&mut self) -> mpsc::Receiver<Question> {
        self.streams.questions()
    }

    /// Runs until `shutdown` is cancelled, the node has left, or the node must stop.
    pub async fn run(mut self, shutdown: CancellationToken) -> Result<(), DriverError> {
        let alarm = Alarm::new().map_err(DriverError::Timer)?;
        self.credentials.mark_changed();
        loop {
            let wake = self.wake().map(|wake| self.start + wake);
            let mut left = false;
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return Ok(()),
                Ok(()) = self.credentials.changed() => left = self.take_credentials()?,
                Some(command) = self.commands.recv() => left = self.command(command)?,
                Ok(()) = self.records.changed() => left = self.take_records()?,
                Ok(()) = self.note.changed() => left = self.take_records()?,
                event = self.streams.next() => left = self.stream_event(event)?,
                accepted = self.tcp.accept() => self.accept(accepted),
                accepted = sockets::accept(self.tunnel_tcp.as_ref()) => self.accept(accepted),
                ready = self.udp.readable() => ready.map_err(DriverError::Socket)?,
                due = alarm.until(wake) => due.map_err(DriverError::Timer)?,
            }
            // Read all datagrams that have arrived before timers fire. Otherwise a process that was
            // stalled would suspect all members.
            left |= self.drain()?;
            let now = self.start.elapsed();
            if self.core.deadline().is_some_and(|deadline| deadline <= now) {
                left |= self.step(Input::Tick)?;
            }
            self.publish();
            if left {
                for reply in self.leaving.drain(..) {
                    let _ = reply.send(());
                }
                return Ok(());
            }
        }
    }

    /// Returns the time at which the loop must wake up even if nothing arrives.
    fn wake(&self) -> Option<Duration> {
        let publish = self.core.has_news().then(|| self.published + PUBLISH_INTERVAL);
        self.core.deadline().into_iter().chain(publish).min()
    }

    /// Runs one step of the core and executes its outputs. Returns true if the node has left.
    fn step(&mut self, input: Input) -> Result<bool, DriverError> {
        let outputs = self.core.step(self.start.elapsed(), input);
        let mut left = false;
        for output in outputs {
            match output {
                Output::Datagram { node, to, bytes } => self.send(node, to, &bytes),
                Output::Open { stream, to, bytes } => {
                    self.traffic.tcp_streams_out += 1;
                    let secrets = self.cipher.secrets().clone();
                    self.streams.open(stream, self.paths.of_stream(None, to), bytes, secrets);
                }
                Output::Send { stream, bytes } => self.streams.send(stream, bytes),
                Output::Close { stream } => self.streams.close(stream),
                Output::Boot(boot) => boot::keep_aside(&self.state_dir, boot, Duration::ZERO),
                Output::NameTaken { theirs } => {
                    return Err(DriverError::NameTaken {
                        name: self.name.clone(),
                        ours: self.core.me().addr,
                        theirs,
                    });
                }
                Output::Left => left = true,
            }
        }
        Ok(left)
    }

    fn send(&mut self, node: Option<NodeId>, to: SocketAddr, body: &[u8]) {
        self.cipher.mind_the_clock(SystemTime::now(), || getrandom::u64().unwrap_or_default());
        let Some(packet) = self.cipher.seal_for(node, body) else { return };
        for to in self.paths.of_datagram(to) {
            match self.udp.try_send_to(&packet, to) {
                Ok(_) => {
                    self.traffic.udp_packets_out += 1;
                    self.traffic.udp_bytes_out += packet.len() as u64;
                }
                // The protocol copes with lost datagrams.
                Err(error) => {
                    self.traffic.udp_send_errors += 1;
                    tracing::trace!(%to, %error, "datagram not sent");
                }
            }
        }
    }

    /// Reads the datagrams that have arrived.
    fn drain(&mut self) -> Result<bool, DriverError> {
        let mut left = false;
        let mut buffer = [0; MAX_DATAGRAM + 1];
        for _ in 0..MAX_READS {
            let (len, from) = match self.udp.try_recv_from(&mut buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // This is an ICMP error for an earlier datagram, not a failure of the socket.
                Err(error) => {
                    tracing::trace!(%error, "datagram not received");
                    continue;
                }
            };
            self.traffic.udp_packets_in += 1;
            self.traffic.udp_bytes_in += len as u64;
            let packet = buffer.get(..len).unwrap_or_default();
            if len > MAX_DATAGRAM {
                self.traffic.drops.malformed += 1;
            } else if !self.limiter.admit(from.ip(), self.start.elapsed()) {
                self.traffic.drops.rate_limited += 1;
            } else {
                match self.cipher.open(packet) {
                    Ok((sender, bytes)) => {
                        self.note_heard(sender);
                        self.forget_refusal(from);
                        self.note_path(sender, &bytes, from);
                        left |= self.step(Input::Datagram { sender, bytes })?;
                    }
                    Err(refusal) => self.refused(from, refusal),
                }
            }
        }
        Ok(left)
    }

    fn note_path(&mut self, sender: NodeId, body: &Bytes, from: SocketAddr) {
        if !self.paths.is_direct(self.core.address_of(sender), from)
            && let Some(source) = datagram::source(body.clone())
            && source.node == sender
        {
            self.paths.note((sender, source.addr), from, self.start.elapsed());
        }
    }

    fn set_tunnel(&mut self, tunnel: Tunnel) {
        if tunnel.own != self.paths.tunnel.own {
            let at = tunnel.own.map(|ip| SocketAddr::new(ip, self.core.me().addr.port()));
            let bound = at.map(sockets::listen_ahead).transpose();
            self.tunnel_tcp = bound.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot listen on the tunnel; if this node is behind NAT, it cannot receive requests from other nodes");
                None
            });
        }
        self.paths.tunnel = tunnel;
    }

    fn note_heard(&mut self, sender: NodeId) {
        if self.heard.len() >= self.max_heard && !self.heard.contains_key(&sender) {
            // The map is full. Nodes that are still alive get a new entry with their next datagram.
            self.heard.clear();
        }
        self.heard.insert(sender, Instant::now());
    }

    fn refused(&mut self, from: SocketAddr, refusal: DatagramError) {
        let drops = &mut self.traffic.drops;
        match refusal {
            DatagramError::Malformed => drops.malformed += 1,
            DatagramError::Replay => drops.replay += 1,
            DatagramError::Version(version) => {
                drops.version += 1;
                self.warn_once(from, "version", || {
                    format!("it uses protocol version {version}, but this node uses version 1")
                });
            }
            DatagramError::UnknownKey(id) => {
                drops.unknown_key += 1;
                self.warn_once(from, "key", || format!("its key {id} is not in this node's ring"));
            }
            // A new member's datagram can arrive before its admission. Streams tell the two cases apart.
            DatagramError::NotAdmitted => self.note_stranger(from),
            DatagramError::Decrypt => {
                drops.decrypt += 1;
                let cluster = self.cipher.secrets().cluster().to_owned();
                self.warn_once(from, "decrypt", || {
                    format!("its packets are damaged, forged, or not from cluster '{cluster}'")
                });
            }
        }
    }

    /// Logs why packets from a source are ignored, once for each source and kind of reason.
    fn warn_once(&mut self, from: SocketAddr, kind: &'static str, why: impl FnOnce() -> String) {
        if self.is_news(from, kind) {
            tracing::warn!(peer = %from, "ignoring this peer: {}", why());
        }
    }

    /// Returns true the first time that a source is ignored for a kind of reason.
    fn is_news(&mut self, from: SocketAddr, kind: &'static str) -> bool {
        self.warned.len() < MAX_WARNED && self.warned.insert((from.ip(), kind))
    }

    fn accept(&mut self, accepted: io::Result<(tokio::net::TcpStream, SocketAddr)>) {
        match accepted {
            Ok((stream, from)) => {
                let secrets = self.cipher.secrets().clone();
                let is_member = || {
                    let (ip, view) = (from.ip().to_canonical(), self.view.borrow());
                    view.members.values().any(|member| member.addr.ip() == ip)
                };
                if self.streams.accept((stream, from), is_member, secrets) {
                    self.traffic.tcp_streams_in += 1;
                } else {
                    self.traffic.drops.rate_limited += 1;
                }
            }
            // The process is out of file descriptors, or the peer has closed the stream already.
            // Gossip can continue in both cases.
            Err(error) => tracing::debug!(%error, "stream not accepted"),
        }
    }

    fn stream_event(&mut self, event: Event) -> Result<bool, DriverError> {
        match event {
            Event::Message { stream, peer, sender, bytes } => {
                if matches!(stream, StreamId::Out(_)) {
                    self.forget_failure(peer);
                }
                self.step(Input::Message { stream, sender, bytes })
            }
            Event::Moved { received, sent } => {
                self.traffic.tcp_bytes_in += received;
                self.traffic.tcp_bytes_out += sent;
                Ok(false)
            }
            Event::Failed { stream, peer, error } => {
                if matches!(stream, StreamId::Out(_)) {
                    self.note_failure(peer, &error);
                }
                self.stream_failed(stream, peer, &error);
                self.step(Input::Closed { stream })
            }
        }
    }

    fn stream_failed(&mut self, stream: StreamId, peer: SocketAddr, error: &StreamError) {
        let drops = &mut self.traffic.drops;
        let kind = match error {
            StreamError::UnknownKey(_) => {
                drops.unknown_key += 1;
                "key"
            }
            StreamError::OurKey(_) => "our key",
            StreamError::NotAdmitted => {
                self.note_stranger(peer);
                "admission"
            }
            // These precede the admission of each new node of a Swarm. If they last, the program reports a problem.
            StreamError::SharedKey | StreamError::NeedsIdentity | StreamError::NoIdentity => {
                drops.not_admitted += u64::from(matches!(error, StreamError::SharedKey));
                if self.is_news(peer, "no admission yet") {
                    tracing::info!(%peer, "ignoring this peer for now: {error}");
                }
                return;
            }
            StreamError::Refused => "our admission",
            StreamError::NotIssuer => "identity",
            StreamError::Busy => {
                drops.rate_limited += 1;
                "handshakes"
            }
            StreamError::Decrypt => {
                drops.decrypt += 1;
                "decrypt"
            }
            StreamError::Version(_) => {
                drops.version += 1;
                "version"
            }
            StreamError::TooLong => {
                drops.malformed += 1;
                "length"
            }
            StreamError::Io(_)
            | StreamError::Timeout
            | StreamError::Stalled
            | StreamError::Closed => {
                tracing::debug!(?stream, %peer, %error, "stream failed");
                return;
            }
        };
        self.warn_once(peer, kind, || error.to_string());
    }

    fn command(&mut self, command: Command) -> Result<bool, DriverError> {
        match command {
            Command::Join(addrs) => self.step(Input::Join(addrs)),
            Command::Leave(reply) => {
                self.leaving.push(reply);
                self.step(Input::Leave)
            }
            Command::Pause(time, reply) => {
                self.leaving.push(reply);
                self.step(Input::Pause(time))
            }
            Command::Keys(ring) => {
                self.cipher.set_ring(ring);
                // With the new keys, this node may understand other peers. So log ignored peers again.
                self.warned.clear();
                Ok(false)
            }
            Command::Secrets(done) => {
                let _ = done.send(self.cipher.secrets().clone());
                Ok(false)
            }
            Command::Tunnel(tunnel) => {
                self.set_tunnel(tunnel);
                Ok(false)
            }
            Command::StreamAddress(node, to, done) => {
                let _ = done.send(self.paths.of_stream(Some(node), to));
                Ok(false)
            }
            Command::Greet(to) => self.step(Input::Greet(to)),
            Command::LastHeard(node, done) => {
                let _ = done.send(self.heard.get(&node).map(Instant::elapsed));
                Ok(false)
            }
            Command::Stats(done) => {
                let _ = done.send(self.core.stats().with_traffic(&self.traffic));
                Ok(false)
            }
        }
    }

    fn publish(&mut self) {
        let now = self.start.elapsed();
        if self.core.has_news()
            && now >= self.published + PUBLISH_INTERVAL
            && let Some(view) = self.core.view()
        {
            self.published = now;
            self.view.send_replace(Arc::new(view));
        }
    }
}
