//! Connects to a backend, and tries others if it does not answer.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use portolan_model::Protocol;
use portolan_plane::Sources;
use socket2::{Domain, Socket, Type};
use tokio::time::{Instant as Deadline, sleep_until, timeout};

use super::stream::Stream;
use crate::{
    candidates::Candidates,
    engine::Engine,
    quarantine::Fault,
    served::{LiveBackend, Refusal, Reserved, Route, Served, lock},
    sources,
};

/// The same as `attempt_delay`, for the second and all later backends.
const LATER_ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// A connection to a backend.
pub(super) struct Connected {
    pub(super) stream: Stream,
    pub(super) address: SocketAddr,
    pub(super) reserved: Reserved,
    pub(super) route: Arc<Route>,
}

/// The result of one attempt.
struct Attempt {
    reserved: Reserved,
    address: SocketAddr,
    result: io::Result<Stream>,
    time: Duration,
}

/// Connects to the first backend that answers. Tries each at most once. If a backend is slow, the next attempt starts
/// while the first continues. So a dead node costs clients only a short delay, and a slow answer still counts.
/// If the caller `may_retry`, a failure is not yet that of the flow.
pub(super) async fn to_backend(
    engine: &Engine,
    served: &Served,
    client: IpAddr,
    destination_port: u16,
    dialled: impl Fn() -> Option<SocketAddr>,
    may_retry: bool,
) -> Result<Connected, Refusal> {
    let mut candidates = Candidates::new(served, &engine.quarantine, client);
    let without_candidate = candidates.exclude_refusing(destination_port, dialled);
    let first = candidates.next().ok_or(without_candidate)?;
    let route = Arc::clone(candidates.route());
    let mut pending = FuturesUnordered::new();
    // The backends that were asked, each with the time at which the next attempt may start. If another backend wins
    // after this time, the slow one counts as failed.
    let mut waiting: Vec<(Arc<LiveBackend>, Deadline)> = Vec::new();
    let mut next = Some(first);
    let mut attempt_delay = engine.config.attempt_delay;
    let mut next_attempt = Deadline::now();
    let mut tried = 0_u64;
    let mut exhausted = false;
    loop {
        if let Some(reserved) = next.take() {
            tried += 1;
            next_attempt = Deadline::now() + attempt_delay;
            waiting.push((Arc::clone(reserved.backend()), next_attempt));
            pending.push(attempt(engine, Arc::clone(&route), reserved, destination_port));
            attempt_delay = LATER_ATTEMPT_DELAY.min(engine.config.attempt_delay);
        }
        tokio::select! {
            biased;
            Some(attempt) = pending.next() => match attempt.result {
                Ok(stream) => {
                    lock(&engine.connect_times).add(attempt.time);
                    let winner = attempt.reserved;
                    engine.quarantine.answered(&winner.backend().spec, Protocol::Tcp);
                    let now = Deadline::now();
                    for (live, next_attempt) in &waiting {
                        if *next_attempt <= now && !Arc::ptr_eq(live, winner.backend()) {
                            failed(engine, live, Some(Fault::Unreachable));
                        }
                    }
                    served.counters.retries.fetch_add(u64::from(tried > 1), Ordering::Relaxed);
                    return Ok(Connected { stream, address: attempt.address, reserved: winner, route });
                }
                Err(error) => {
                    let task = &attempt.reserved.backend().spec.name;
                    tracing::debug!(task, address = %attempt.address, %error, "relay cannot connect to a task");
                    failed(engine, attempt.reserved.backend(), Fault::of(&error));
                    waiting.retain(|(live, _)| !Arc::ptr_eq(live, attempt.reserved.backend()));
                    next = candidates.next();
                    if next.is_none() && pending.is_empty() {
                        if !may_retry {
                            let last = attempt.reserved.backend();
                            last.count_failed(Protocol::Tcp, Fault::of(&error), destination_port);
                        }
                        return Err(Refusal::AllBackendsFailed);
                    }
                }
            },
            () = overdue(next_attempt), if !exhausted => {
                next = candidates.next();
                exhausted = next.is_none();
            }
            else => return Err(Refusal::AllBackendsFailed),
        }
    }
}

/// Waits until a deadline, and until the runtime has taken the events that came before it. After a stall of the thread,
/// timers may fire before those events. Then a backend that answered in time would lose its turn, and be quarantined.
async fn overdue(deadline: Deadline) {
    sleep_until(deadline).await;
    tokio::task::yield_now().await;
}

fn failed(engine: &Engine, live: &LiveBackend, fault: Option<Fault>) {
    live.counters.connect_failures.fetch_add(1, Ordering::Relaxed);
    if let Some(fault) = fault {
        engine.quarantine.failed(&live.spec, Protocol::Tcp, fault, Instant::now());
    }
}

async fn attempt(
    engine: &Engine,
    route: Arc<Route>,
    reserved: Reserved,
    destination_port: u16,
) -> Attempt {
    let backend = &reserved.backend().spec;
    let port = match backend.port {
        0 => destination_port,
        port => port,
    };
    let address = SocketAddr::new(backend.ip, port);
    let begun = Instant::now();
    let dial = dial(engine, route.spec.sources.as_ref(), address);
    let result = timeout(engine.config.connect_timeout, dial)
        .await
        .unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    Attempt { reserved, address, result, time: begun.elapsed() }
}

/// Connects, and tries one source address after the other.
async fn dial(engine: &Engine, sources: Option<&Sources>, to: SocketAddr) -> io::Result<Stream> {
    for from in engine.source_rotation.addresses_for(sources, to) {
        match dial_from(from, to).await {
            // The address is not configured yet, or has no free port.
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable && from.is_some() => {}
            result => return result,
        }
    }
    Err(ErrorKind::AddrNotAvailable.into())
}

async fn dial_from(from: Option<Ipv4Addr>, to: SocketAddr) -> io::Result<Stream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None)?;
    if let Some(from) = from {
        sources::bind(&socket, from)?;
    }
    Stream::connect(socket, to).await
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, pin::pin};

    use futures_util::FutureExt;
    use portolan_plane::contract;
    use tokio::runtime::Handle;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::RelayConfig;

    #[tokio::test]
    async fn a_client_that_the_present_policy_would_hide_gets_no_backend() {
        let engine = Engine::new(RelayConfig::default(), Handle::current());
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut spec = contract::spec(8080, Protocol::Tcp, &[Ipv4Addr::LOCALHOST]);
        spec.backends[0].port = listener.local_addr().unwrap().port();
        spec.policy.requires_client_address = true;
        let served = Served::new(&Arc::new(spec), &CancellationToken::new());
        let dialled = SocketAddr::from(([192, 0, 2, 1], 8080));
        for (client, refusal) in
            [([192, 0, 2, 7].into(), Some(Refusal::NotAllowed)), (dialled.ip(), None)]
        {
            let connected =
                to_backend(&engine, &served, client, 8080, || Some(dialled), false).await;
            assert_eq!(connected.err(), refusal);
        }
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the sleep is the stall under test")]
    async fn a_stalled_worker_does_not_blame_a_backend_that_has_answered() {
        const DELAY: Duration = Duration::from_millis(10);
        let config = RelayConfig { attempt_delay: DELAY, ..RelayConfig::default() };
        let engine = Engine::new(config, Handle::current());
        let ips = [Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 0, 0, 2)];
        let listeners = ips.map(|ip| TcpListener::bind((ip, 0)).unwrap());
        let mut spec = contract::spec(8080, Protocol::Tcp, &ips);
        for (backend, listener) in spec.backends.iter_mut().zip(&listeners) {
            backend.port = listener.local_addr().unwrap().port();
        }
        let served = Served::new(&Arc::new(spec), &CancellationToken::new());
        for (turn, listener) in listeners.iter().cycle().take(30).enumerate() {
            let mut connecting =
                pin!(to_backend(&engine, &served, ips[0].into(), 8080, || None, false));
            assert!(connecting.as_mut().now_or_never().is_none());
            let _accepted = listener.accept().unwrap();
            std::thread::sleep(2 * DELAY);
            let connected = connecting.await.unwrap();
            assert_eq!(connected.address, listener.local_addr().unwrap());
            assert_eq!(served.turn.load(Ordering::Relaxed), turn + 1, "it took a second turn");
        }
    }
}
