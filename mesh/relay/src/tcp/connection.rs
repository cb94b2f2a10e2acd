//! One TCP connection, from the choice of its backend to its end or its handover.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use socket2::Socket;
use tokio::time::sleep;

use super::{
    KEEPALIVE, hold,
    pump::{self, Backlog, End, Unsent},
    refuse, reset,
    stream::Stream,
};
use crate::{
    admission::Admitted,
    client_table::Charge,
    engine::Engine,
    handover::{Luggage, ParkedConnection, ParkedUpstream, Phase},
    proxy_protocol,
    served::{Refusal, Reserved, Served, lock},
    workers::Worker,
};

/// The age at which a connection to a task gets these checks. Most connections end before, and save three system calls.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(1);

/// The intervals at which a connection is checked if its service limits the connections of a client, and if it does not yet.
const LIMITED_INTERVAL: Duration = Duration::from_secs(5);
const UNLIMITED_INTERVAL: Duration = Duration::from_secs(45);

/// The point at which this relay takes up a connection, as in [`Phase`].
pub(super) enum Start {
    Connecting,
    Open(Box<Upstream<Socket>>),
    Answered,
}

/// The side of a connection that leads to the backend.
pub(super) struct Upstream<S> {
    socket: S,
    address: SocketAddr,
    reserved: Reserved,
    unsent: Unsent,
}

struct Connection {
    engine: Arc<Engine>,
    served: Arc<Served>,
    client: Stream,
    peer: SocketAddr,
}

/// Goes on with a connection of an earlier relay.
pub(crate) fn resume(
    engine: &Arc<Engine>,
    served: &Arc<Served>,
    parked: ParkedConnection,
    luggage: &mut Luggage,
) {
    let Some(client) = luggage.take(parked.client) else { return };
    let start = match parked.phase {
        Phase::Connecting => Start::Connecting,
        Phase::Answered => Start::Answered,
        Phase::Open {
            upstream: ParkedUpstream { socket, backend, address },
            to_backend,
            to_client,
            client_reset,
            backend_reset,
        } => {
            let (Some(socket), Some(inward), Some(outward)) =
                (luggage.take(socket), luggage.bytes.get(to_backend), luggage.bytes.get(to_client))
            else {
                return reset(&client);
            };
            let unsent = Unsent {
                inward: Backlog::new(inward, client_reset),
                outward: Backlog::new(outward, backend_reset),
            };
            Start::Open(Box::new(Upstream {
                socket,
                address,
                reserved: served.reserve(&backend),
                unsent,
            }))
        }
    };
    let admitted = engine.readmit(served, parked.peer.ip());
    spawn(engine, engine.workers.next(), served, (client, parked.peer), admitted, start);
}

/// Serves a client on a worker.
pub(super) fn spawn(
    engine: &Arc<Engine>,
    worker: &Worker,
    served: &Arc<Served>,
    (client, peer): (Socket, SocketAddr),
    admitted: Option<Admitted>,
    start: Start,
) {
    let shared = (Arc::clone(engine), Arc::clone(served));
    let serve = async move {
        let (engine, served) = shared;
        let charge = admitted.as_ref().and_then(|it| it.charge.as_ref());
        // Register the socket here, because this code runs on the worker's own runtime.
        match Stream::new(client) {
            Ok(client) => Connection { engine, served, client, peer }.serve(start, charge).await,
            Err(_) => served.refuse(Refusal::Limit),
        }
    };
    // The future is large, and each wrapper would copy it.
    engine.workers.least_loaded(worker).spawn(served.tasks.track_future(Box::pin(serve)));
}

impl Connection {
    async fn serve(self, start: Start, charge: Option<&Charge>) {
        let upstream = match start {
            Start::Connecting => tokio::select! {
                upstream = self.connect() => upstream,
                () = self.served.closing.cancelled() => return self.close(|_| Some(Phase::Connecting)),
            },
            Start::Open(upstream) => {
                let Upstream { socket, address, reserved, unsent } = *upstream;
                let socket = Stream::new(socket).inspect_err(|_| reset(&self.client));
                socket.ok().map(|socket| Upstream { socket, address, reserved, unsent })
            }
            Start::Answered => return self.linger().await,
        };
        let Some(Upstream { socket, address, reserved, unsent }) = upstream else { return };
        let flow = self.engine.flows.begin(&self.served, self.peer, address, reserved);
        let idle =
            self.served.route().spec.policy.tcp_idle_ms.map(|ms| Duration::from_millis(ms.into()));
        let backend = flow.reserved().backend();
        let end = tokio::select! {
            // A client that was banned while it waited may have sent its request already.
            biased;
            () = flow.banned.notified() => Some(End::Broken),
            () = self.served.closing.cancelled() => None,
            never = self.watch(&socket, charge) => match never {},
            end = pump::both_ways(&self.engine, &flow, (&self.client, &socket), &unsent, idle) => Some(end),
        };
        let Some(end) = end else {
            let mut socket = Some(socket);
            self.close(|luggage| {
                let socket = luggage.put(socket.take()?.into_socket());
                Some(Phase::Open {
                    upstream: ParkedUpstream { socket, backend: backend.spec.clone(), address },
                    to_backend: luggage.put_bytes(&lock(&unsent.inward.bytes)),
                    to_client: luggage.put_bytes(&lock(&unsent.outward.bytes)),
                    client_reset: unsent.inward.ends_in_reset(),
                    backend_reset: unsent.outward.ends_in_reset(),
                })
            });
            return socket.iter().for_each(reset);
        };
        if let End::Idle { .. } = end {
            self.served.counters.idle_timeouts.fetch_add(1, Ordering::Relaxed);
        }
        if end != End::Finished {
            // The server must not take a part of the client's data for all of it.
            reset(&socket);
        }
        match end {
            End::Answered => {
                drop(socket);
                self.linger().await;
            }
            // The kernel may still be sending the answer.
            End::Finished | End::Idle { answered: true } => {}
            End::Broken | End::Idle { answered: false } => reset(&self.client),
        }
    }

    /// Looks after a lasting connection. One that its client has abandoned stays open, because the client may come back, but it
    /// does not count against the client's limit.
    async fn watch(&self, upstream: &Stream, charge: Option<&Charge>) -> Infallible {
        sleep(KEEPALIVE_AFTER).await;
        let _ = upstream.socket().set_tcp_keepalive(&KEEPALIVE);
        let Some(charge) = charge else { return std::future::pending().await };
        loop {
            let is_limited = self.served.route().spec.policy.limits.connections.is_some();
            charge.set_counted(!(is_limited && self.client.is_abandoned()));
            sleep(if is_limited { LIMITED_INTERVAL } else { UNLIMITED_INTERVAL }).await;
        }
    }

    /// Connects to a backend. Resets the client if that fails.
    async fn connect(&self) -> Option<Upstream<Stream>> {
        let Self { engine, served, client, peer } = self;
        let port = self.destination_port().inspect_err(|_| reset(client)).ok()?;
        let connected = hold::until_connected(engine, served, (client, peer.ip()), port).await;
        let connected = connected.map_err(|why| refuse(served, client, why)).ok()?;
        let _ = connected.stream.socket().set_tcp_nodelay(true);
        let mut unsent = Unsent::default();
        if let Some(version) = connected.route.spec.policy.proxy_protocol {
            let destination = client.local_addr().inspect_err(|_| reset(client)).ok()?;
            let header = proxy_protocol::for_tcp(version, *peer, destination);
            // The header always fits into the empty send buffer of a new connection.
            let sent = connected.stream.socket().send(&header);
            // If it fails, the server has reset the connection, and may have answered before.
            unsent.outward = Backlog::new(&[], sent.ok() != Some(header.len()));
        }
        let socket = connected.stream;
        Some(Upstream { socket, address: connected.address, reserved: connected.reserved, unsent })
    }

    /// Returns the port that the client dialled. It differs from the frontend's port only for virtual addresses, which
    /// accept every port.
    fn destination_port(&self) -> io::Result<u16> {
        match self.served.frontend.port {
            0 => Ok(self.client.local_addr()?.port()),
            port => Ok(port),
        }
    }

    /// Waits until the client has the answer of a server that is gone.
    async fn linger(self) {
        tokio::select! {
            () = pump::discard(&self.engine, &self.client) => {}
            () = self.served.closing.cancelled() => {
                if lock(&self.engine.parking).is_some() {
                    self.close(|_| Some(Phase::Answered));
                }
            }
        }
    }

    /// Passes the connection to the next relay if there is one, and otherwise resets the client.
    fn close(self, phase: impl FnOnce(&mut Luggage) -> Option<Phase>) {
        let mut parking = lock(&self.engine.parking);
        let Some((phase, handover)) =
            parking.as_mut().and_then(|it| Some((phase(&mut it.luggage)?, it)))
        else {
            return reset(&self.client);
        };
        let frontend = self.served.frontend.clone();
        let client = handover.luggage.put(self.client.into_socket());
        handover.parked.connections.push(ParkedConnection {
            frontend,
            client,
            peer: self.peer,
            phase,
        });
    }
}
