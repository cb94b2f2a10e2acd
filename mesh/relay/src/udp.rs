//! UDP flows. All datagrams of a client go to the same backend while it answers.

pub mod datagram;
mod flow;

use std::{io, net::SocketAddr, ops::Range, sync::Arc, time::Duration};

use dashmap::DashMap;
use socket2::{SockRef, Socket};
use tokio::{io::Interest, net::UdpSocket, task::coop::consume_budget};

use crate::{
    admission::Admitted,
    engine::Engine,
    handover::{Handover, Luggage, ParkedFlow},
    pool::BUFFER,
    served::{Refusal, Served, Serves},
};
use datagram::Received;
use flow::{Replies, UdpFlow};

/// The pause after an error of the listening socket.
const ERROR_WAIT: Duration = Duration::from_millis(50);
/// The maximum number of datagrams that are read before they are forwarded.
const BURST: usize = 64;

/// The addresses that identify a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Key {
    client: SocketAddr,
    destination: SocketAddr,
}

type Table = DashMap<Key, Arc<UdpFlow>>;

/// A socket with the flows of its clients.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) socket: Arc<UdpSocket>,
    table: Arc<Table>,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Listener({} flows)", self.table.len())
    }
}

impl Listener {
    /// Registers a socket. The caller must be in the context of the runtime.
    pub(crate) fn new(socket: Socket) -> io::Result<Self> {
        Ok(Self { socket: Arc::new(UdpSocket::from_std(socket.into())?), table: Arc::default() })
    }

    /// Returns the client and the dialled address of each flow of a frontend.
    pub(crate) fn flows_of(&self, frontend: &portolan_plane::Frontend) -> Vec<[SocketAddr; 2]> {
        self.table.iter().filter_map(|flow| flow.ends_at(frontend)).collect()
    }

    /// Adds the flows to a handover. `place` is that of the socket there.
    pub(crate) fn park(&self, place: usize, handover: &mut Handover) {
        let flows: Vec<(Key, Arc<UdpFlow>)> =
            self.table.iter().map(|it| (*it.key(), Arc::clone(it.value()))).collect();
        let parked =
            flows.iter().filter_map(|(key, flow)| flow.park(place, *key, &mut handover.luggage));
        handover.parked.flows.extend(parked);
    }

    /// Goes on with a flow of an earlier relay. If that fails, the client's next datagram begins a new one.
    pub(crate) fn resume(
        &self,
        engine: &Arc<Engine>,
        served: &Arc<Served>,
        parked: &ParkedFlow,
        luggage: &mut Luggage,
    ) {
        let _runtime = engine.runtime.enter();
        let key = Key { client: parked.client, destination: parked.destination };
        if let Ok(flow) = self.flow(engine, served, key, parked.interface)
            && flow.resume(parked, luggage).is_some()
        {
            self.run(engine, served, key, flow, engine.readmit(served, key.client.ip()));
        }
    }

    fn flow(
        &self,
        engine: &Arc<Engine>,
        served: &Arc<Served>,
        key: Key,
        interface: u32,
    ) -> io::Result<UdpFlow> {
        // Port 0 means that this is an ordinary socket, which can also send the replies. A transparent socket reports the
        // port, and replies then need a socket that is bound to this address.
        let (destination, replies) = if key.destination.port() == 0 {
            let destination = SocketAddr::new(key.destination.ip(), served.frontend.port);
            // A published port's socket is transparent only if it is a detour.
            if engine.config.raw_replies && SockRef::from(&*self.socket).ip_transparent_v4()? {
                let socket = engine.raw_sockets.for_client(key.client.ip())?;
                (destination, Replies::Raw { socket, interface })
            } else {
                (destination, Replies::Listener { listener: Arc::clone(&self.socket), interface })
            }
        } else {
            (key.destination, Replies::Own(flow::reply_socket(key.destination)?))
        };
        Ok(UdpFlow::new(Arc::clone(engine), Arc::clone(served), key.client, destination, replies))
    }

    fn run(
        &self,
        engine: &Engine,
        served: &Served,
        key: Key,
        flow: UdpFlow,
        admitted: Option<Admitted>,
    ) {
        let (flow, table) = (Arc::new(flow), Arc::clone(&self.table));
        table.insert(key, Arc::clone(&flow));
        let life = async move {
            flow.run(&table, key).await;
            drop(admitted);
        };
        served.tasks.spawn_on(life, &engine.runtime);
    }
}

/// Receives datagrams until the frontend closes.
pub(crate) async fn receive(engine: Arc<Engine>, listener: Listener, serves: Serves) {
    engine.resuming.cancelled().await;
    loop {
        if listener.socket.readable().await.is_err() {
            tokio::time::sleep(ERROR_WAIT).await;
            continue;
        }
        let mut buffer = engine.bursts.take();
        loop {
            let burst = take(&listener.socket, &mut buffer);
            if burst.is_empty() {
                break;
            }
            for datagrams in burst.chunk_by(|a, b| a.key == b.key) {
                forward(&engine, &listener, datagrams, &buffer, &serves);
            }
            consume_budget().await;
        }
    }
}

/// A datagram in the shared buffer.
struct Datagram {
    key: Key,
    received: Received,
    payload: Range<usize>,
}

/// Reads the available datagrams that fit into the buffer, and groups them by flow. Each flow keeps its order.
fn take(listener: &UdpSocket, buffer: &mut [u8]) -> Vec<Datagram> {
    let mut burst = Vec::new();
    let mut begin = 0;
    // The kernel would truncate a datagram that does not fit.
    while burst.len() < BURST && begin + BUFFER <= buffer.len() {
        let room = buffer.get_mut(begin..).unwrap_or_default();
        let received = listener.try_io(Interest::READABLE, || datagram::receive(listener, room));
        let Ok(received) = received else { break };
        let payload = begin..begin + received.length;
        begin = payload.end;
        if let Some(destination) = received.destination {
            burst.push(Datagram {
                key: Key { client: received.client, destination },
                received,
                payload,
            });
        }
    }
    burst.sort_by_key(|datagram| datagram.key);
    burst
}

/// Forwards datagrams of one flow.
fn forward(
    engine: &Arc<Engine>,
    listener: &Listener,
    datagrams: &[Datagram],
    buffer: &[u8],
    serves: &Serves,
) {
    let Some(first) = datagrams.first() else {
        return;
    };
    let payload = |datagram: &Datagram| buffer.get(datagram.payload.clone()).unwrap_or_default();
    let payloads: Vec<&[u8]> = datagrams.iter().map(payload).collect();
    // Hold the guard while sending, so that the flow cannot end meanwhile.
    let flow = listener.table.get(&first.key);
    if flow.is_some_and(|flow| flow.forward(&payloads)) {
        return;
    }
    let Some(served) = serves.frontend(|| Some(first.key.destination)) else {
        return;
    };
    let begun = begin(engine, listener, first, &served, &payloads);
    if let Err(why) = begun {
        served.refuse(why);
    }
}

fn begin(
    engine: &Arc<Engine>,
    listener: &Listener,
    first: &Datagram,
    served: &Arc<Served>,
    payloads: &[&[u8]],
) -> Result<(), Refusal> {
    let Datagram { key, received, .. } = first;
    let key = *key;
    if !served.allows(key.client.ip(), || Some(key.destination)) {
        return Err(Refusal::NotAllowed);
    }
    let admitted = engine.admit(served, key.client.ip())?;
    let flow =
        listener.flow(engine, served, key, received.interface).map_err(|_| Refusal::Limit)?;
    flow.begin(payloads)?;
    listener.run(engine, served, key, flow, Some(admitted));
    Ok(())
}
