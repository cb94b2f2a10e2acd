//! The contract's clauses about traffic: the behaviour that clients and tasks see, and the counters. A plane's own
//! tests implement [`Traffic`] with their clients and tasks, and call [`check`].
//!
//! | | new flows | open TCP connections | open UDP flows |
//! |---|---|---|---|
//! | active backend | by weight, in turn | stay | stay |
//! | draining backend, or weight 0 | none | stay | stay |
//! | removed backend | none | reset at both ends | move to another backend at once |
//! | removed frontend | refused | reset at both ends | end |
//! | backend that refuses | tried elsewhere, counted | | |
//! | client not in `allow` | refused, counted as `not_allowed` | stay | stay |
//! | banned client | refused or dropped, counted as `banned` | reset at both ends | end |
//! | client at a limit | refused or dropped, counted by the limit's name | stay | stay |
//! | idle timeout | | reset at both ends, counted | end: the next datagram begins a new flow |
//!
//! For TCP, planes get an unhealthy task as a draining backend. For UDP, they do not get the task at all
//! ([`crate::frontends`]).

mod clients;

use std::{
    io::{self, ErrorKind, Read, Write},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use portolan_model::{Balancing, Protocol, UdpTimeout};

use super::{holds, plan, upsert};
use crate::{
    BackendState, BanList, ClientStats, Clients, FlowView, FrontendSpec, FrontendStats, Op, Plan,
};

/// The deadline for every step.
const DEADLINE: Duration = Duration::from_secs(5);
/// The idle timeout, in ms.
const IDLE: u32 = 500;

/// Three tasks, and two clients with different addresses. Each task accepts TCP connections, and answers each datagram
/// with its own number.
pub trait Traffic {
    /// A TCP connection. Reads and writes fail after some seconds instead of blocking forever.
    type Stream: Read + Write;
    /// A client's UDP socket.
    type Socket;

    /// Returns a frontend with the three tasks as active backends of weight 1, in the order of their numbers. Only the
    /// first one is on this node. Always returns the same frontend for a protocol.
    fn spec(&self, protocol: Protocol) -> FrontendSpec;
    /// Returns a client's address.
    fn client(&self, client: usize) -> IpAddr;
    /// Makes the plane apply a plan, which must succeed.
    fn apply(&mut self, plan: &Plan);
    /// Connects a client to the TCP frontend.
    ///
    /// # Errors
    /// Returns the client's error.
    fn connect(&mut self, client: usize) -> io::Result<Self::Stream>;
    /// Returns a connection that a task has accepted, with the task's number. Does not wait.
    fn accept(&mut self) -> Option<(usize, Self::Stream)>;
    /// Makes a task refuse connections from now on. Only the last two clauses call this.
    fn refuse(&mut self, task: usize);
    /// Closes the sending direction of a connection.
    fn finish(stream: &Self::Stream);
    /// Returns true if a connection has been reset. Does not wait. The connection has no unread data.
    fn is_reset(stream: &Self::Stream) -> bool;
    /// Opens a UDP socket of a client.
    fn socket(&mut self, client: usize) -> Self::Socket;
    /// Sends a datagram of one byte to the UDP frontend. Returns the number of the task that answers, or `None` after a
    /// second.
    fn ask(&mut self, socket: &Self::Socket) -> Option<usize>;
    /// Returns the counters of the only frontend.
    fn stats(&mut self) -> FrontendStats;
    /// Replaces the plane's bans.
    fn set_bans(&mut self, bans: Arc<BanList>);

    /// Returns the counts of the clients.
    fn clients(&mut self) -> Vec<ClientStats>;

    /// Returns true if a new connection of a client is reset, or is not answered within half a second.
    fn is_kept_out(&mut self, client: usize) -> bool;

    /// Returns the live flows.
    fn flows(&mut self) -> Vec<FlowView>;
    /// Does the plane's periodic work, which the agent does in production. Every wait calls this.
    fn attend(&mut self);
}

/// Runs all clauses, and panics with the name of the broken one. The plane serves nothing before and after.
pub fn check(traffic: &mut impl Traffic) {
    let clauses: [(&str, Clause<_>); 16] = [
        ("round robin is exact, and follows the weights", turns),
        ("balancing follows the policy", balancing),
        ("draining keeps open connections, removal ends them", ends),
        ("a removed frontend ends its connections", removal),
        ("one direction may close before the other", half_closed),
        ("clients not on the list are refused", allow_list),
        ("idle connections are reset", idle_connections),
        ("datagrams of a client stay together", datagrams),
        ("idle flows end", idle_datagrams),
        ("a brief flow ends before a conversation", brief_flows),
        ("bytes and flows are counted", counting),
        ("a ban ends all flows of a client", clients::bans),
        ("a client has a limited number of flows", clients::connection_limit),
        ("a client begins flows at a limited rate", clients::rate_limit),
        ("clients do not notice a task that refuses", refusal),
        ("a far task serves if the near one refuses", near_refusal),
    ];
    for (name, clause) in clauses {
        let mut bench = Bench { traffic, name };
        clause(&mut bench);
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            bench.remove(protocol);
        }
    }
}

type Clause<T> = fn(&mut Bench<'_, T>);

/// The traffic, with the name of the current clause for messages.
struct Bench<'a, T> {
    traffic: &'a mut T,
    name: &'static str,
}

/// Both ends of a connection, and the number of its task.
struct Pair<S> {
    client: S,
    task: S,
    at: usize,
}

fn turns<T: Traffic>(bench: &mut Bench<'_, T>) {
    let mut spec = bench.serve(Protocol::Tcp, |_| {});
    let counts = bench.count(9);
    bench.holds(counts == [3, 3, 3], "nine connections to three tasks");
    for (backend, weight) in spec.backends.iter_mut().zip([3, 1, 0]) {
        backend.weight = weight;
    }
    bench.upsert(&spec);
    let counts = bench.count(8);
    bench.holds(counts == [6, 2, 0], "weights of 3, 1 and 0");
}

fn balancing<T: Traffic>(bench: &mut Bench<'_, T>) {
    let mut spec = bench.serve(Protocol::Tcp, |spec| spec.policy.local_first = true);
    let counts = bench.count(3);
    bench.holds(counts == [3, 0, 0], "this node's tasks first");
    bench.set_state(&mut spec, 0, BackendState::Draining);
    let counts = bench.count(4);
    bench.holds(counts == [0, 2, 2], "other nodes' tasks if this node has none");

    bench.serve(Protocol::Tcp, |spec| {
        spec.policy.balancing = Balancing::SourceHash;
    });
    for client in [0, 1] {
        let first = bench.open_from(client).at;
        let same = (0..3).all(|_| bench.open_from(client).at == first);
        bench.holds(same, "a client keeps its task");
    }

    bench.serve(Protocol::Tcp, |spec| {
        spec.policy.balancing = Balancing::LeastConnections;
    });
    bench.until("all earlier connections have ended", |bench| bench.active() == 0);
    let mut pairs = [bench.open(), bench.open(), bench.open()];
    pairs.sort_by_key(|pair| pair.at);
    let [first, second, third] = pairs;
    let at = [first.at, second.at, third.at];
    bench.holds(at == [0, 1, 2], "each task has one connection");
    drop(second);
    bench.until("the connection has ended", |bench| bench.active() == 2);
    let next = bench.open().at;
    bench.holds(next == 1, "the task with the fewest connections gets the next one");
}

fn ends<T: Traffic>(bench: &mut Bench<'_, T>) {
    let mut spec = bench.serve(Protocol::Tcp, |_| {});
    let mut pairs = [bench.open(), bench.open(), bench.open()];
    pairs.sort_by_key(|pair| pair.at);
    let [first, second, third] = &mut pairs;
    bench.set_state(&mut spec, 0, BackendState::Draining);
    let counts = bench.count(4);
    bench.holds(counts == [0, 2, 2], "a draining task gets no connection");
    bench.holds(first.exchange().is_ok(), "its connection stays");
    spec.backends.remove(0);
    bench.upsert(&spec);
    bench.expect_reset(first, "a removed task's connection is reset");
    let others = second.exchange().and_then(|()| third.exchange());
    bench.holds(others.is_ok(), "the others' connections stay");
}

fn removal<T: Traffic>(bench: &mut Bench<'_, T>) {
    bench.serve(Protocol::Tcp, |_| {});
    let pair = bench.open();
    bench.remove(Protocol::Tcp);
    bench.expect_reset(&pair, "a removed frontend's connection is reset");
    let refused = bench.traffic.connect(0).is_err();
    bench.holds(refused, "a removed frontend refuses connections");
    bench.serve(Protocol::Tcp, |_| {});
    let again = bench.open().exchange();
    bench.holds(again.is_ok(), "it is served again");
}

fn half_closed<T: Traffic>(bench: &mut Bench<'_, T>) {
    bench.serve(Protocol::Tcp, |_| {});
    let mut pair = bench.open();
    T::finish(&pair.client);
    let end = pair.task.read(&mut [0]);
    bench.holds(matches!(end, Ok(0)), "the task reads the end");
    let answer = pair.task.write_all(b"x").and_then(|()| pair.client.read_exact(&mut [0]));
    bench.holds(answer.is_ok(), "and still answers");
    let shown = bench.traffic.flows().len();
    bench.holds(shown == 1, "it is still a live flow");
    T::finish(&pair.task);
    let end = pair.client.read(&mut [0]);
    bench.holds(matches!(end, Ok(0)), "the client reads the end");
    bench.until("no live flow is left", |bench| bench.traffic.flows().is_empty());
}

fn allow_list<T: Traffic>(bench: &mut Bench<'_, T>) {
    let mut spec = bench.serve(Protocol::Tcp, |_| {});
    let mut open = bench.open();
    spec.policy.allow = bench.traffic.client(1).into();
    bench.upsert(&spec);
    bench.holds(open.exchange().is_ok(), "open connections stay");
    let refused = bench.traffic.connect(0).and_then(|mut stream| stream.read(&mut [0]));
    bench.holds(is_refusal(&refused), "a client that is not on the list is refused");
    bench.until("it is counted", |bench| bench.refused("not_allowed") == 1);
    let allowed = bench.open_from(1).exchange();
    bench.holds(allowed.is_ok(), "a client on the list is served");
    spec.policy.allow = Clients::all();
    bench.upsert(&spec);
    let everyone = bench.open().exchange();
    bench.holds(everyone.is_ok(), "without a list everyone is served");
    bench.remove(Protocol::Tcp);

    let list = bench.traffic.client(1).into();
    bench.serve(Protocol::Udp, |spec| spec.policy.allow = list);
    let [refused, allowed] = [0, 1].map(|client| bench.traffic.socket(client));
    let asked = bench.traffic.ask(&refused);
    bench.holds(asked.is_none(), "a datagram from a client that is not on the list is dropped");
    bench.until("it is counted", |bench| bench.refused("not_allowed") == 1);
    let asked = bench.traffic.ask(&allowed);
    bench.holds(asked.is_some(), "a datagram from a client on the list is answered");
}

fn idle_connections<T: Traffic>(bench: &mut Bench<'_, T>) {
    bench.serve(Protocol::Tcp, |spec| spec.policy.tcp_idle_ms = Some(IDLE));
    let mut pairs = [bench.open(), bench.open(), bench.open()];
    let began = Instant::now();
    let time = Duration::from_millis(IDLE.into());
    while began.elapsed() < 2 * time {
        for pair in &mut pairs {
            let exchanged = pair.exchange();
            bench.holds(exchanged.is_ok(), "data keeps a connection open");
        }
        bench.pause(time / 4);
    }
    for pair in &mut pairs {
        bench.expect_reset(pair, "an idle connection is reset");
    }
    bench.until("they are counted", |bench| bench.traffic.stats().idle_timeouts == 3);
    bench.serve(Protocol::Tcp, |_| {});
    let mut pair = bench.open();
    bench.pause(2 * time);
    bench.holds(pair.exchange().is_ok(), "without a timeout an idle connection stays");
}

fn datagrams<T: Traffic>(bench: &mut Bench<'_, T>) {
    let mut spec = bench.serve(Protocol::Udp, |_| {});
    let sockets = [0, 1, 0].map(|client| bench.traffic.socket(client));
    let first = bench.ask_all(&sockets);
    let mut sorted = first;
    sorted.sort_unstable();
    bench.holds(sorted == [Some(0), Some(1), Some(2)], "each task gets one flow");
    let again = bench.ask_all(&sockets);
    bench.holds(again == first, "flows stay at their tasks");
    bench.set_state(&mut spec, 0, BackendState::Draining);
    let draining = bench.ask_all(&sockets);
    bench.holds(draining == first, "flows stay while their task drains");
    let new = [0; 4].map(|client| bench.traffic.socket(client));
    let new = bench.ask_all(&new);
    bench.holds(!new.contains(&Some(0)), "a draining task gets no new flow");
    spec.backends.remove(0);
    bench.upsert(&spec);
    let moved = bench.ask_all(&sockets);
    let stays = |(was, is): (&Option<usize>, &Option<usize>)| match was {
        Some(0) => is.is_some_and(|task| task != 0),
        _ => was == is,
    };
    bench.holds(
        first.iter().zip(&moved).all(stays),
        "the next datagram of a removed task's flow goes to another task",
    );
}

fn idle_datagrams<T: Traffic>(bench: &mut Bench<'_, T>) {
    bench.serve(Protocol::Udp, |spec| spec.policy.udp_idle_ms = IDLE);
    let socket = bench.traffic.socket(0);
    let began = Instant::now();
    let time = Duration::from_millis(IDLE.into());
    let first = bench.traffic.ask(&socket);
    while began.elapsed() < 2 * time {
        let same = bench.traffic.ask(&socket) == first;
        bench.holds(same, "datagrams keep a flow alive");
        bench.pause(time / 4);
    }
    bench.until("the flow is over", |bench| bench.traffic.flows().is_empty());
    let next = bench.traffic.ask(&socket);
    bench.holds(next.is_some() && next != first, "another task gets the next flow");
}

fn brief_flows<T: Traffic>(bench: &mut Bench<'_, T>) {
    let brief = Duration::from_millis(IDLE.into());
    bench.serve(Protocol::Udp, |spec| {
        spec.policy.udp_idle_ms = IDLE * UdpTimeout::CONVERSATION_FACTOR;
        spec.policy.shortens_brief_flows = true;
    });
    let conversation = bench.traffic.socket(0);
    let task = bench.traffic.ask(&conversation);
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(UdpTimeout::BRIEF_MS.into()) + brief / 2 {
        bench.pause(brief / 4);
        let same = bench.traffic.ask(&conversation) == task;
        bench.holds(same, "datagrams keep a brief flow alive");
    }

    // This flow is the younger one, so it ends first only if its timeout is shorter.
    let query = bench.traffic.socket(0);
    let answered = bench.traffic.ask(&query).is_some();
    bench.holds(answered, "a query is answered");
    bench.until("one flow is over", |bench| bench.traffic.flows().len() < 2);
    let same = bench.traffic.ask(&conversation) == task;
    let is_left = bench.traffic.flows().len() == 1;
    bench.holds(same && is_left, "a conversation outlasts a query");
}

fn counting<T: Traffic>(bench: &mut Bench<'_, T>) {
    bench.serve(Protocol::Tcp, |_| {});
    let mut pairs = [bench.open(), bench.open()];
    for pair in &mut pairs {
        bench.holds(pair.exchange().is_ok(), "bytes move");
    }
    // `open` also transfers one byte in each direction, like `exchange`.
    bench.until("data bytes are counted in each direction", |bench| {
        let stats = bench.traffic.stats();
        let sum = |of: fn(&crate::BackendStats) -> u64| -> u64 {
            stats.backends.iter().map(|row| of(&row.2)).sum()
        };
        (sum(|row| row.bytes_in), sum(|row| row.bytes_out)) == (4, 4)
            && (sum(|row| row.flows), sum(|row| row.active)) == (2, 2)
    });
    let flows = bench.traffic.flows();
    let client = bench.traffic.client(0);
    let shown = flows
        .iter()
        .filter(|flow| flow.client.ip() == client && (flow.bytes_in, flow.bytes_out) == (2, 2));
    bench.holds(shown.count() == 2, "live flows are listed");
    drop(pairs);
    bench.until("no flow is active", |bench| bench.active() == 0);
    let none = bench.traffic.flows().is_empty();
    bench.holds(none, "no flow is listed");
}

fn refusal<T: Traffic>(bench: &mut Bench<'_, T>) {
    bench.serve(Protocol::Tcp, |_| {});
    bench.traffic.refuse(0);
    let counts = bench.count(6);
    bench.holds(counts.iter().sum::<usize>() == 6, "all clients connect");
    bench.holds(counts[0] == 0, "they reach the other tasks");
    bench.until("it is counted", |bench| {
        let stats = bench.traffic.stats();
        let backends = stats.backends.iter().map(|(_, _, stats)| stats);
        let mut failed = backends.filter(|stats| stats.connect_failures > 0).peekable();
        stats.retries > 0 && failed.peek().is_some() && failed.all(|stats| stats.quarantined)
    });
}

fn near_refusal<T: Traffic>(bench: &mut Bench<'_, T>) {
    bench.traffic.refuse(0);
    for (local_first, far, balancing, wanted) in [
        (true, [false, false, true], Balancing::RoundRobin, [0, 4, 0]),
        (false, [false, true, true], Balancing::LeastConnections, [0, 4, 0]),
        (true, [false, true, false], Balancing::SourceHash, [0, 0, 4]),
    ] {
        bench.serve(Protocol::Tcp, |spec| {
            (spec.policy.local_first, spec.policy.balancing) = (local_first, balancing);
            spec.backends.iter_mut().zip(far).for_each(|(backend, far)| backend.far = far);
            if !local_first {
                spec.backends.truncate(2);
            }
        });
        let counts = bench.count(4);
        bench.holds(counts == wanted, "the nearest of the other tasks gets all clients");
        bench.remove(Protocol::Tcp);
    }
}

fn is_refusal<V>(result: &io::Result<V>) -> bool {
    let refusals = [ErrorKind::ConnectionReset, ErrorKind::ConnectionRefused];
    matches!(result, Err(error) if refusals.contains(&error.kind()))
}

impl<S: Read + Write> Pair<S> {
    /// Transfers one byte in each direction.
    fn exchange(&mut self) -> io::Result<()> {
        self.client.write_all(b"x")?;
        self.task.read_exact(&mut [0])?;
        self.task.write_all(b"y")?;
        self.client.read_exact(&mut [0])
    }
}

impl<T: Traffic> Bench<'_, T> {
    fn serve(
        &mut self,
        protocol: Protocol,
        change: impl FnOnce(&mut FrontendSpec),
    ) -> FrontendSpec {
        let mut spec = self.traffic.spec(protocol);
        change(&mut spec);
        self.upsert(&spec);
        spec
    }

    fn upsert(&mut self, spec: &FrontendSpec) {
        self.traffic.apply(&plan([upsert(spec)]));
    }

    fn set_state(&mut self, spec: &mut FrontendSpec, at: usize, state: BackendState) {
        if let Some(backend) = spec.backends.get_mut(at) {
            backend.state = state;
        }
        self.upsert(spec);
    }

    fn remove(&mut self, protocol: Protocol) {
        let frontend = self.traffic.spec(protocol).frontend;
        self.traffic.apply(&plan([Op::Remove(frontend)]));
    }

    fn open(&mut self) -> Pair<T::Stream> {
        self.open_from(0)
    }

    /// Opens a connection and transfers one byte in each direction.
    fn open_from(&mut self, client: usize) -> Pair<T::Stream> {
        let connected = self.traffic.connect(client);
        let mut accepted = None;
        self.until("a client reaches a task", |bench| {
            accepted = bench.traffic.accept();
            accepted.is_some()
        });
        let (Ok(client), Some((at, task))) = (connected, accepted) else {
            panic!("clause broken: {}: a client connects", self.name)
        };
        let mut pair = Pair { client, task, at };
        let exchanged = pair.exchange();
        self.holds(exchanged.is_ok(), "a client and a task exchange data");
        pair
    }

    /// Opens connections one after the other, and counts them by task.
    fn count(&mut self, connections: usize) -> [usize; 3] {
        let mut counts = [0; 3];
        for _ in 0..connections {
            let at = self.open().at;
            if let Some(count) = counts.get_mut(at) {
                *count += 1;
            }
        }
        counts
    }

    fn active(&mut self) -> u64 {
        self.traffic.attend();
        let backends = self.traffic.stats().backends;
        backends.iter().map(|row| row.2.active).sum()
    }

    fn ask_all<const N: usize>(&mut self, sockets: &[T::Socket; N]) -> [Option<usize>; N] {
        sockets.each_ref().map(|socket| self.traffic.ask(socket))
    }

    fn refused(&mut self, reason: &str) -> u64 {
        let refused = self.traffic.stats().refused;
        let counts = refused.iter().filter(|(name, _)| *name == reason);
        counts.map(|(_, count)| count).sum()
    }

    /// Waits until both ends of a connection are reset.
    fn expect_reset(&mut self, pair: &Pair<T::Stream>, when: &str) {
        let (mut client, mut task) = (false, false);
        self.until(when, |bench| {
            bench.traffic.attend();
            client = client || T::is_reset(&pair.client);
            task = task || T::is_reset(&pair.task);
            client && task
        });
    }

    fn until(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        let began = Instant::now();
        while !condition(self) {
            self.holds(began.elapsed() < DEADLINE, what);
            self.pause(Duration::from_millis(10));
        }
    }

    fn pause(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.traffic.attend();
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }

    fn holds(&self, condition: bool, part: &str) {
        holds(condition, &format!("{}: {part}", self.name));
    }
}
