//! TCP streams. Each stream has a task that owns the socket and exchanges messages with the
//! driver's loop.

mod cipher;
mod error;
mod noise;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use portolan_identity::{NodeKey, message::Stage};
use portolan_model::NodeId;
use portolan_model::shares::{Share, Shares, source};
use tokio::{
    net::TcpStream,
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use super::limiter::Limiter;
use crate::{
    core::StreamId,
    encryption::{PAIRED, Secrets},
    question::{Answer, Question, answer_in, call_in, encode_answer, encode_call, question_in},
    trust::{Call, Caller, Trust},
};
use cipher::{EncryptedStream, HELLO, read_exact};
pub use error::StreamError;
pub(crate) use noise::Visit;

/// The maximum number of accepted streams. One address can hold at most as many streams as remain
/// free, so that there is always room for others.
const MAX_ACCEPTED: usize = 64;
/// The number of further streams that only the addresses of members get.
const RESERVED: usize = 32;
/// The timeout of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The handshakes with identities that one address may start in a second, with bursts of twice as many.
const HANDSHAKES_PER_SECOND: u32 = 50;
/// The capacity of the channel to the driver's loop.
const EVENTS: usize = 256;

/// The maximum number of questions that wait for the program.
const QUESTIONS: usize = 16;
/// The timeout of a question, from the connection to the answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a request for an admission, which the signer writes to its disk.
const VISIT_TIMEOUT: Duration = Duration::from_secs(5);

/// An event on a stream.
#[derive(Debug)]
pub(super) enum Event {
    Message {
        stream: StreamId,
        peer: SocketAddr,
        sender: Option<NodeId>,
        bytes: Bytes,
    },
    /// The bytes that a stream received and sent, including encryption.
    Moved {
        received: u64,
        sent: u64,
    },
    Failed {
        stream: StreamId,
        peer: SocketAddr,
        error: StreamError,
    },
}

enum Order {
    Send(Bytes),
    Close,
}

/// All streams of a node.
pub(super) struct Streams {
    stream_timeout: Duration,
    tasks: JoinSet<StreamId>,
    orders: BTreeMap<StreamId, mpsc::UnboundedSender<Order>>,
    accepted: u64,
    places: Arc<Shares<IpAddr>>,
    reserved: Arc<Shares<IpAddr>>,
    handshakes: Arc<Mutex<Limiter>>,
    start: Instant,
    inboxes: Inboxes,
    events: mpsc::Receiver<Event>,
}

/// The channels to which the task of a stream passes messages.
#[derive(Clone)]
struct Inboxes {
    events: mpsc::Sender<Event>,
    questions: Option<mpsc::Sender<Question>>,
    trust: Trust,
}

impl Streams {
    pub(super) fn new(stream_timeout: Duration, trust: Trust) -> Self {
        let (sender, events) = mpsc::channel(EVENTS);
        Self {
            stream_timeout,
            tasks: JoinSet::new(),
            orders: BTreeMap::new(),
            accepted: 0,
            places: Shares::new(MAX_ACCEPTED, 1),
            reserved: Shares::new(RESERVED, 1),
            handshakes: Arc::new(Mutex::new(Limiter::new(HANDSHAKES_PER_SECOND))),
            start: Instant::now(),
            inboxes: Inboxes { events: sender, questions: None, trust },
            events,
        }
    }

    pub(super) fn questions(&mut self) -> mpsc::Receiver<Question> {
        let (sender, questions) = mpsc::channel(QUESTIONS);
        self.inboxes.questions = Some(sender);
        questions
    }

    /// Waits for the next event. Cancel safe.
    pub(super) async fn next(&mut self) -> Event {
        loop {
            tokio::select! {
                biased;
                Some(event) = self.events.recv() => return event,
                Some(ended) = self.tasks.join_next() => {
                    if let Ok(stream) = ended {
                        self.orders.remove(&stream);
                    }
                }
                else => std::future::pending().await,
            }
        }
    }

    pub(super) fn open(&mut self, id: u64, to: SocketAddr, first: Bytes, secrets: Secrets) {
        let stream = StreamId::Out(id);
        let deadline = Instant::now() + self.stream_timeout;
        self.spawn((stream, to), None, deadline, async move {
            let socket = dial(to, deadline).await?;
            let mut encrypted = connect(socket, &secrets).await?;
            encrypted.write(&first).await?;
            Ok(encrypted)
        });
    }

    /// Serves an accepted connection. Closes it and returns false if its address has too many
    /// connections.
    pub(super) fn accept(
        &mut self,
        (socket, from): (TcpStream, SocketAddr),
        is_member: impl FnOnce() -> bool,
        secrets: Secrets,
    ) -> bool {
        let reserved = || is_member().then(|| self.reserved.take(from.ip()))?;
        let Some(place) = self.places.take(source(from.ip())).or_else(reserved) else {
            return false;
        };
        self.accepted += 1;
        let stream = StreamId::In(self.accepted);
        let (handshakes, start) = (Arc::clone(&self.handshakes), self.start);
        let may_start = move || {
            let mut handshakes = handshakes.lock().unwrap_or_else(PoisonError::into_inner);
            handshakes.admit(source(from.ip()), start.elapsed())
        };
        let deadline = Instant::now() + self.stream_timeout;
        self.spawn((stream, from), Some(place), deadline, async move {
            let handshake = timeout(HANDSHAKE_TIMEOUT, accept(socket, &secrets, may_start));
            handshake.await.unwrap_or(Err(StreamError::Stalled))
        });
        true
    }

    pub(super) fn send(&self, stream: StreamId, bytes: Bytes) {
        self.order(stream, Order::Send(bytes));
    }

    pub(super) fn close(&self, stream: StreamId) {
        self.order(stream, Order::Close);
    }

    fn order(&self, stream: StreamId, order: Order) {
        if let Some(orders) = self.orders.get(&stream) {
            // If the stream has just ended, its task reports that.
            let _ = orders.send(order);
        }
    }

    fn spawn(
        &mut self,
        (stream, peer): (StreamId, SocketAddr),
        place: Option<Share<IpAddr>>,
        deadline: Instant,
        setup: impl Future<Output = Result<EncryptedStream, StreamError>> + Send + 'static,
    ) {
        let (orders, mut ordered) = mpsc::unbounded_channel();
        self.orders.insert(stream, orders);
        let inboxes = self.inboxes.clone();
        self.tasks.spawn(async move {
            let events = &inboxes.events;
            let talk = async {
                let mut encrypted = setup.await?;
                let result = converse((stream, peer), &mut encrypted, &mut ordered, &inboxes).await;
                let (received, sent) = encrypted.moved();
                let _ = events.send(Event::Moved { received, sent }).await;
                result
            };
            let result = timeout_at(deadline, talk).await;
            if let Err(error) = result.unwrap_or(Err(StreamError::Stalled)) {
                // If the loop has ended, nobody needs the event.
                let _ = events.send(Event::Failed { stream, peer, error }).await;
            }
            drop(place);
            stream
        });
    }
}

/// Opens a connection. It gives up shortly before the deadline of the whole stream, whose expiry is another error.
async fn dial(to: SocketAddr, deadline: Instant) -> Result<TcpStream, StreamError> {
    let connected = timeout_at(deadline - Duration::from_millis(10), TcpStream::connect(to)).await;
    Ok(connected.map_err(|_| StreamError::Timeout)??)
}

/// Runs the client's side of the handshake that the node's stage requires.
async fn connect(socket: TcpStream, secrets: &Secrets) -> Result<EncryptedStream, StreamError> {
    if secrets.trust().stage() >= Some(Stage::Sending) {
        noise::connect(socket, secrets).await
    } else {
        EncryptedStream::connect(socket, secrets).await
    }
}

/// Runs the server's side of the handshake that the client has chosen.
async fn accept(
    mut socket: TcpStream,
    secrets: &Secrets,
    may_start: impl FnOnce() -> bool,
) -> Result<EncryptedStream, StreamError> {
    socket.set_nodelay(true)?;
    let mut hello = [0; HELLO];
    read_exact(&mut socket, &mut hello).await?;
    match hello {
        [PAIRED, ..] => noise::accept(socket, hello, secrets, may_start).await,
        _ => EncryptedStream::accept(socket, hello, secrets).await,
    }
}

/// Passes messages in both directions until the loop closes the stream.
async fn converse(
    (stream, addr): (StreamId, SocketAddr),
    encrypted: &mut EncryptedStream,
    orders: &mut mpsc::UnboundedReceiver<Order>,
    inboxes: &Inboxes,
) -> Result<(), StreamError> {
    loop {
        // The two sides take turns, so reads and writes never block each other.
        let bytes = tokio::select! {
            biased;
            order = orders.recv() => match order {
                Some(Order::Send(bytes)) => {
                    encrypted.write(&bytes).await?;
                    continue;
                }
                Some(Order::Close) | None => return encrypted.finish().await,
            },
            bytes = encrypted.read() => bytes?,
        };
        let caller = encrypted.caller();
        let sender = inboxes.trust.node_of(caller);
        if let Some(call) = call_in(&bytes) {
            let wrap = |question| Call { caller, addr, question };
            return answer(encrypted, (sender, call), Some(&inboxes.trust.calls), wrap).await;
        }
        if !matches!(caller, Caller::Shared | Caller::Member(_)) {
            return Err(StreamError::NotAdmitted);
        }
        if let Some(question) = question_in(&bytes) {
            return answer(encrypted, (sender, question), inboxes.questions.as_ref(), |it| it)
                .await;
        }
        let event = Event::Message { stream, peer: addr, sender, bytes };
        if inboxes.events.send(event).await.is_err() {
            return Ok(());
        }
        match orders.recv().await {
            Some(Order::Send(bytes)) => encrypted.write(&bytes).await?,
            Some(Order::Close) | None => return encrypted.finish().await,
        }
    }
}

/// Passes a question to the program, and sends the answer.
async fn answer<T>(
    encrypted: &mut EncryptedStream,
    (sender, bytes): (Option<NodeId>, Bytes),
    questions: Option<&mpsc::Sender<T>>,
    wrap: impl FnOnce(Question) -> T,
) -> Result<(), StreamError> {
    let Some(questions) = questions else {
        return encrypted.finish().await;
    };
    let (reply, answer) = oneshot::channel();
    // If the program has ended, `answer` returns an error.
    drop(questions.send(wrap(Question { sender, bytes, reply })).await);
    if let Ok(answer) = answer.await {
        encrypted.write(&encode_answer(&answer)).await?;
    }
    encrypted.finish().await
}

/// Sends an encoded question to the program on the node at this address, and returns its answer.
pub(crate) async fn ask(
    to: SocketAddr,
    question: &[u8],
    secrets: &Secrets,
) -> Result<Answer, StreamError> {
    let start = Instant::now();
    let socket = dial(to, start + ASK_TIMEOUT).await?;
    let round_trip = start.elapsed();
    let talk = async {
        let mut encrypted = connect(socket, secrets).await?;
        encrypted.write(question).await?;
        let message = encrypted.read().await?;
        let bytes = answer_in(&message).ok_or(StreamError::Closed)?;
        Ok(Answer { sender: secrets.trust().node_of(encrypted.caller()), bytes, round_trip })
    };
    timeout_at(start + ASK_TIMEOUT, talk).await.unwrap_or(Err(StreamError::Stalled))
}

/// Sends a call to a node of which this one is not known to be a member, and returns the answer.
pub(crate) async fn visit(
    to: SocketAddr,
    call: &[u8],
    secrets: &Secrets,
    (key, visit): (&NodeKey, Visit),
) -> Result<Bytes, StreamError> {
    let deadline = Instant::now() + VISIT_TIMEOUT;
    let socket = dial(to, deadline).await?;
    let talk = async {
        let mut encrypted = noise::visit(socket, secrets, key, visit).await?;
        encrypted.write(&encode_call(call)).await?;
        answer_in(&encrypted.read().await?).ok_or(StreamError::Closed)
    };
    timeout_at(deadline, talk).await.unwrap_or(Err(StreamError::Stalled))
}
