//! Sends SYNs whose handshakes are never completed. The kernel resets each answer, because no socket has the connection.
//! So the other end's kernel tells whether a port is open, and its application sees nothing.

use std::{
    collections::{BTreeMap, HashMap},
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use etherparse::{Ipv4HeaderSlice, TcpHeader, TcpHeaderSlice, TcpOptionElement};
use futures_util::future::join_all;
use nix::libc;
use portolan_plane::port_test::MARK;
use rustix::net::{RecvFlags, recvfrom};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::{
    net::UdpSocket,
    time::{Instant, timeout_at},
};

/// The maximum number of SYNs to one address and port in a call. Each needs a source port of its own.
pub(crate) const PER_DESTINATION: usize = 64;
/// The time after which an unanswered SYN is repeated, and the time for the answer to the repetition.
const SYN_TIMEOUTS: [Duration; 2] = [Duration::from_millis(400), Duration::from_millis(700)];
/// The number of SYNs that are sent at once, and the time before the next ones. A burst would overflow queues.
const BURST: usize = 32;
const BURST_INTERVAL: Duration = Duration::from_millis(1);

/// The MSS option of each SYN. A common firewall rule drops SYNs without one, or with one below 536.
const MSS: u16 = 1220;

/// A SYN to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Syn {
    pub to: SocketAddr,
    /// The task to which the fast path at the destination is to send it.
    pub task: Option<Ipv4Addr>,
}

/// The answer to a SYN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// A SYN-ACK has come.
    Accepted,
    /// A reset has come.
    Refused,
    /// No answer has come, or there is no route.
    Silent,
    /// This node could not send the SYN, which says nothing about the destination.
    #[serde(other)]
    Unsent,
}

/// Sends the SYNs, and returns their answers in the same order. Takes little more than a second at most.
pub(crate) async fn send(syns: &[Syn]) -> Vec<Reply> {
    let mut replies = vec![Reply::Unsent; syns.len()];
    let mut routes: HashMap<IpAddr, Result<IpAddr, Reply>> = HashMap::new();
    let mut by_source: BTreeMap<IpAddr, Vec<(usize, Syn)>> = BTreeMap::new();
    for ((at, syn), reply) in syns.iter().enumerate().zip(&mut replies) {
        let ip = syn.to.ip();
        match *routes.entry(ip).or_insert_with(|| source_for(ip).map_err(|error| of_error(&error)))
        {
            Ok(source) => by_source.entry(source).or_default().push((at, *syn)),
            Err(failure) => *reply = failure,
        }
    }
    let batches = by_source.into_iter().filter_map(|(source, syns)| {
        let batch = Batch::open(source, syns);
        batch.inspect_err(|error| tracing::debug!(%source, %error, "cannot test ports")).ok()
    });
    for (at, answer) in join_all(batches.map(Batch::run)).await.into_iter().flatten() {
        if let Some(reply) = replies.get_mut(at) {
            *reply = answer;
        }
    }
    replies
}

/// Returns the address from which the node's routes send to another one.
fn source_for(ip: IpAddr) -> io::Result<IpAddr> {
    let to = SocketAddr::new(ip, 0);
    let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None)?;
    socket.connect(&to.into())?;
    Ok(socket.local_addr()?.as_socket().ok_or(ErrorKind::Unsupported)?.ip())
}

fn of_error(error: &io::Error) -> Reply {
    match error.kind() {
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => Reply::Silent,
        _ => Reply::Unsent,
    }
}

/// The SYNs from one source address.
struct Batch {
    source: IpAddr,
    /// A raw socket for TCP. Tokio's type for datagrams fits it.
    raw: UdpSocket,
    /// Sockets that only keep other programs off the source ports.
    _ports: Vec<Socket>,
    /// The SYNs by destination and source port.
    attempts: BTreeMap<(SocketAddr, u16), Attempt>,
    unanswered: usize,
}

struct Attempt {
    /// The place in the caller's list.
    at: usize,
    sequence: u32,
    is_marked: bool,
    reply: Reply,
}

impl Attempt {
    const fn is_answered(&self) -> bool {
        matches!(self.reply, Reply::Accepted | Reply::Refused)
    }
}

impl Batch {
    fn open(source: IpAddr, syns: Vec<(usize, Syn)>) -> io::Result<Self> {
        let any_port = SocketAddr::new(source, 0);
        let (domain, random) = (Domain::for_address(any_port), getrandom::u32()?);
        let (mut sockets, mut ports, mut attempts) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (at, syn) in syns {
            let used = attempts.range((syn.to, 0)..=(syn.to, u16::MAX)).count();
            if used == ports.len() && used < PER_DESTINATION {
                let socket = Socket::new(domain, Type::STREAM, None)?;
                socket.bind(&any_port.into())?;
                ports.push(socket.local_addr()?.as_socket().map_or(0, |bound| bound.port()));
                sockets.push(socket);
            }
            let (sequence, is_marked) = (syn.task.map_or(random, u32::from), syn.task.is_some());
            let attempt = Attempt { at, sequence, is_marked, reply: Reply::Unsent };
            attempts.extend(ports.get(used).map(|port| ((syn.to, *port), attempt)));
        }
        let raw = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::TCP))?;
        raw.attach_filter(&filter(source, &ports))?;
        raw.bind(&any_port.into())?;
        let (raw, unanswered) = (UdpSocket::from_std(raw.into())?, attempts.len());
        Ok(Self { source, raw, _ports: sockets, attempts, unanswered })
    }

    async fn run(mut self) -> Vec<(usize, Reply)> {
        for wait in SYN_TIMEOUTS {
            let due = self.attempts.iter().filter(|(_, attempt)| !attempt.is_answered());
            let due: Vec<_> = due.map(|(key, _)| *key).collect();
            for burst in due.chunks(BURST) {
                for key in burst {
                    self.send(*key);
                }
                self.receive(BURST_INTERVAL).await;
            }
            self.receive(wait).await;
        }
        self.attempts.into_values().map(|attempt| (attempt.at, attempt.reply)).collect()
    }

    fn send(&mut self, (to, port): (SocketAddr, u16)) {
        let attempt = self.attempts.get_mut(&(to, port)).filter(|it| !it.is_answered());
        let Some(attempt) = attempt else { return };
        let mut header = TcpHeader::new(port, to.port(), attempt.sequence, u16::MAX);
        header.syn = true;
        if header.set_options(&[TcpOptionElement::MaximumSegmentSize(MSS)]).is_err() {
            return;
        }
        header.acknowledgment_number = if attempt.is_marked { MARK } else { 0 };
        let checksum = match (self.source, to.ip()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                header.calc_checksum_ipv4_raw(a.octets(), b.octets(), &[])
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                header.calc_checksum_ipv6_raw(a.octets(), b.octets(), &[])
            }
            _ => return,
        };
        header.checksum = checksum.unwrap_or_default();
        // A raw IPv6 socket takes the port for a protocol.
        let to = SocketAddr::new(to.ip(), 0).into();
        let sent = SockRef::from(&self.raw).send_to(&header.to_bytes(), &to);
        attempt.reply = sent.map_or_else(|error| of_error(&error), |_| Reply::Silent);
    }

    /// Takes answers for some time, or until all have come.
    async fn receive(&mut self, wait: Duration) {
        let (deadline, mut buffer) = (Instant::now() + wait, [0; 128]);
        while self.unanswered > 0 && Instant::now() < deadline {
            if let Ok(Ok((length, from))) =
                timeout_at(deadline, self.raw.recv_from(&mut buffer)).await
            {
                self.take(buffer.get(..length).unwrap_or_default(), from.ip());
            }
        }
        // After a stall, the timer may fire before the runtime has seen the answers that came in time.
        for _ in 0..self.unanswered {
            let Ok((length, _, Some(from))) = recvfrom(&self.raw, &mut buffer, RecvFlags::DONTWAIT)
            else {
                return;
            };
            if let Ok(from) = SocketAddr::try_from(from) {
                self.take(buffer.get(..length).unwrap_or_default(), from.ip());
            }
        }
    }

    fn take(&mut self, packet: &[u8], from: IpAddr) -> Option<()> {
        let start = match from {
            IpAddr::V4(_) => Ipv4HeaderSlice::from_slice(packet).ok()?.slice().len(),
            IpAddr::V6(_) => 0,
        };
        let tcp = TcpHeaderSlice::from_slice(packet.get(start..)?).ok()?;
        let key = (SocketAddr::new(from, tcp.source_port()), tcp.destination_port());
        let attempt = self.attempts.get_mut(&key).filter(|attempt| !attempt.is_answered())?;
        let fits = tcp.ack() && tcp.acknowledgment_number() == attempt.sequence.wrapping_add(1);
        if fits && (tcp.syn() || tcp.rst()) {
            attempt.reply = if tcp.rst() { Reply::Refused } else { Reply::Accepted };
            self.unanswered -= 1;
        }
        Some(())
    }
}

/// Returns a program that lets only segments to these ports reach the raw socket (`networking/filter.rst` of the kernel).
fn filter(source: IpAddr, ports: &[u16]) -> Vec<SockFilter> {
    let statement = |code: u32, value: u32| SockFilter::new(code as u16, 0, 0, value);
    // A raw socket gets the header of IPv4, but not that of IPv6.
    let start = if source.is_ipv4() { libc::BPF_B | libc::BPF_MSH } else { libc::BPF_IMM };
    let mut program = vec![
        statement(libc::BPF_LDX | start, 0),
        statement(libc::BPF_LD | libc::BPF_H | libc::BPF_IND, 2),
    ];
    for port in ports {
        let if_equal = (libc::BPF_JMP | libc::BPF_JEQ) as u16;
        program.push(SockFilter::new(if_equal, 0, 1, (*port).into()));
        program.push(statement(libc::BPF_RET, u32::MAX));
    }
    program.push(statement(libc::BPF_RET, 0));
    program
}
