//! The servers in the tasks, the clients, and the record of what the clients saw.

use std::{
    fs::File,
    io,
    net::SocketAddr,
    os::fd::AsFd,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use portolan_e2e::{Cluster, HTTP_PORT, rows};
use portolan_testbed::{Namespace, Process, Protocol};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpStream, UdpSocket},
    task::JoinSet,
    time::{interval, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// The time after which a new connection counts as failed. It covers three repetitions of a SYN.
const CONNECT: Duration = Duration::from_secs(9);
/// The same time for a datagram, and for `/readyz`.
const ANSWER: Duration = Duration::from_secs(6);
/// The time that an open connection has for its last exchange. TCP may just have begun to wait for a repetition.
const LAST: Duration = Duration::from_secs(130);
/// The pause between two new connections, datagrams or exchanges of one client.
const PACE: Duration = Duration::from_millis(250);

/// The way to a service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Way {
    pub entry: usize,
    /// The place in the test's list of services.
    pub service: usize,
    /// True if the client is a process of the entry node.
    pub is_local: bool,
    pub to: SocketAddr,
    /// The kinds of datagrams that clients send.
    pub datagrams: &'static [Kind],
    /// The number of connections that are kept open.
    pub open: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A connection that is closed after the server's greeting.
    Short,
    /// A connection that is kept.
    Open,
    /// A datagram of a lasting flow.
    Datagram,
    /// A datagram that begins a flow.
    Query,
}

/// The server's greeting.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Answer {
    pub at: Duration,
    pub node: usize,
    pub is_extra: bool,
    /// True if the server sees another address than the client's.
    pub is_relayed: bool,
}

/// A connection or a datagram.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub kind: Kind,
    pub way: Way,
    pub began: Duration,
    pub answer: Option<Answer>,
    pub failure: Option<(Duration, String)>,
}

/// A question to `/readyz`: the node, the time, and the response or the error.
pub(crate) type Readiness = (usize, Duration, String);

#[derive(Debug, Default)]
pub(crate) struct Record {
    pub attempts: Vec<Attempt>,
    pub readiness: Vec<Readiness>,
    /// Each error or warning that a node has shown: the node, the time, and the code with the line.
    pub problems: Vec<(usize, Duration, String)>,
}

#[derive(Clone)]
struct Recorder {
    start: Instant,
    record: Arc<Mutex<Record>>,
    stop: CancellationToken,
}

/// All clients.
pub(crate) struct Traffic {
    recorder: Recorder,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

/// A server that greets each client with its node and the client's address, and then echoes. It ends when dropped.
pub(crate) struct Server {
    pub is_extra: bool,
    _process: Process,
}

/// Runs a future on a thread in a namespace.
fn inside<F: Future<Output = io::Result<()>>>(
    netns: &Namespace,
    work: impl FnOnce() -> F + Send + 'static,
) -> Result<JoinHandle<io::Result<()>>> {
    let netns = File::open(netns.path())?;
    Ok(thread::spawn(move || {
        move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?;
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work())
    }))
}

pub(crate) fn serve(netns: &Namespace, node: usize, is_extra: bool) -> Result<Server> {
    let mut command = netns.command(Cluster::WEB_SERVER);
    // The server reads its settings from the environment, so it must not inherit any.
    command.env_clear().env("GREET", format!("n{}", node + 1));
    if is_extra {
        command.env("EXTRA", "1");
    }
    let process = netns.spawn(&mut command)?.listening(80)?.bound(Protocol::Udp, 80)?;
    Ok(Server { is_extra, _process: process })
}

impl Traffic {
    /// Starts the clients of some ways, and asks each node for its problems and its readiness.
    pub(crate) fn start(cluster: &Cluster, ways: &[Way]) -> Result<Self> {
        let recorder = Recorder {
            start: Instant::now(),
            record: Arc::default(),
            stop: CancellationToken::new(),
        };
        let mut threads = Vec::new();
        // The entry after the last node is a floating address.
        let entries = (0..=cluster.len()).flat_map(|entry| [(entry, false), (entry, true)]);
        for (entry, is_local) in entries.take(2 * cluster.len() + 1) {
            let own = ways.iter().filter(|way| (way.entry, way.is_local) == (entry, is_local));
            let (recorder, own): (_, Vec<Way>) = (recorder.clone(), own.copied().collect());
            let from = if is_local { cluster.node(entry) } else { &cluster.client };
            threads.push(inside(from, async move || {
                let mut clients = JoinSet::new();
                for way in own {
                    clients.spawn(recorder.clone().connect_steadily(way));
                    for kind in way.datagrams {
                        clients.spawn(recorder.clone().send_steadily(way, *kind));
                    }
                    for number in 0..way.open {
                        clients.spawn(recorder.clone().keep_open(way, number % 3 == 0));
                    }
                }
                if is_local {
                    clients.spawn(recorder.clone().ask_problems(entry));
                    clients.spawn(recorder.ask_readiness(entry));
                }
                clients.join_all().await.into_iter().collect()
            })?);
        }
        Ok(Self { recorder, threads })
    }

    pub(crate) fn now(&self) -> Duration {
        self.recorder.start.elapsed()
    }

    pub(crate) fn record(&self) -> MutexGuard<'_, Record> {
        self.recorder.record()
    }

    /// Has each open connection make a last exchange. Returns the record, and the time of its end.
    pub(crate) fn stop(mut self) -> Result<(Record, Duration)> {
        self.recorder.stop.cancel();
        for thread in self.threads.drain(..) {
            thread.join().map_err(|_| anyhow!("a client has crashed"))??;
        }
        Ok((std::mem::take(&mut *self.record()), self.now()))
    }
}

impl Recorder {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(&self, kind: Kind, way: Way) -> usize {
        let attempts = &mut self.record().attempts;
        attempts.push(Attempt {
            kind,
            way,
            began: self.start.elapsed(),
            answer: None,
            failure: None,
        });
        attempts.len() - 1
    }

    fn answered(&self, attempt: usize, greeting: &str, own: SocketAddr) -> io::Result<()> {
        let [node, is_extra, seen] = greeting.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(io::Error::other(format!("the greeting is {greeting:?}")));
        };
        let (node, is_relayed) =
            (node.parse().map_err(io::Error::other)?, seen != own.ip().to_string());
        let answer =
            Answer { at: self.start.elapsed(), node, is_extra: is_extra == "true", is_relayed };
        self.record().attempts[attempt].answer = Some(answer);
        Ok(())
    }

    fn end(&self, attempt: usize, result: io::Result<()>) {
        self.record().attempts[attempt].failure =
            result.err().map(|error| (self.start.elapsed(), error.to_string()));
    }

    async fn connect(&self, attempt: usize, way: Way) -> io::Result<BufReader<TcpStream>> {
        timeout(CONNECT, async {
            let (mut stream, mut greeting) =
                (BufReader::new(TcpStream::connect(way.to).await?), String::new());
            stream.read_line(&mut greeting).await?;
            self.answered(attempt, &greeting, stream.get_ref().local_addr()?)?;
            Ok(stream)
        })
        .await?
    }

    async fn connect_steadily(self, way: Way) -> io::Result<()> {
        let (mut pace, mut running) =
            (interval(if way.is_local { 4 * PACE } else { PACE }), JoinSet::new());
        while self.stop.run_until_cancelled(pace.tick()).await.is_some() {
            let (this, attempt) = (self.clone(), self.begin(Kind::Short, way));
            running.spawn(
                async move { this.end(attempt, this.connect(attempt, way).await.map(drop)) },
            );
            while running.try_join_next().is_some() {}
        }
        running.join_all().await;
        Ok(())
    }

    /// Keeps a connection open, and opens the next one when it ends.
    async fn keep_open(self, way: Way, is_idle: bool) -> io::Result<()> {
        while !self.stop.is_cancelled() {
            let attempt = self.begin(Kind::Open, way);
            self.end(
                attempt,
                async { self.talk(self.connect(attempt, way).await?, is_idle).await }.await,
            );
            sleep(4 * PACE).await;
        }
        Ok(())
    }

    async fn talk(&self, mut stream: BufReader<TcpStream>, is_idle: bool) -> io::Result<()> {
        for number in 0_u64.. {
            tokio::select! {
                () = sleep(4 * PACE), if !is_idle => {}
                () = self.stop.cancelled() => {}
                read = stream.read_u8() => return Err(read.err().unwrap_or_else(|| io::Error::other("a byte too many"))),
            }
            let is_last = self.stop.is_cancelled();
            stream.write_u64(number).await?;
            let echo = tokio::select! {
                echo = stream.read_u64() => echo?,
                () = async { self.stop.cancelled().await; sleep(LAST).await } => return Err(io::Error::other("it hangs")),
            };
            if echo != number {
                return Err(io::Error::other(format!("sent {number}, got {echo}")));
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// Sends datagrams, each after the answer to the last one.
    async fn send_steadily(self, way: Way, kind: Kind) -> io::Result<()> {
        let mut socket = UdpSocket::bind("0.0.0.0:0").await?;
        while self.stop.run_until_cancelled(sleep(2 * PACE)).await.is_some() {
            if kind == Kind::Query {
                socket = UdpSocket::bind("0.0.0.0:0").await?;
            }
            let attempt = self.begin(kind, way);
            let exchange = async {
                let (number, mut answer) = ((attempt as u64).to_be_bytes(), [0; 64]);
                socket.send_to(&number, way.to).await?;
                loop {
                    let length = socket.recv(&mut answer).await?;
                    if let Some(greeting) = answer[..length].strip_prefix(&number) {
                        return self.answered(
                            attempt,
                            &String::from_utf8_lossy(greeting),
                            socket.local_addr()?,
                        );
                    }
                }
            };
            self.end(attempt, async { timeout(ANSWER, exchange).await? }.await);
        }
        Ok(())
    }

    async fn ask_readiness(self, node: usize) -> io::Result<()> {
        while self.stop.run_until_cancelled(sleep(2 * PACE)).await.is_some() {
            let asked = self.start.elapsed();
            let response = get("/readyz").await.map(|(status, body)| format!("{status} {body}"));
            self.record().readiness.push((
                node,
                asked,
                response.unwrap_or_else(|error| error.to_string()),
            ));
        }
        Ok(())
    }

    async fn ask_problems(self, node: usize) -> io::Result<()> {
        while self.stop.run_until_cancelled(sleep(6 * PACE)).await.is_some() {
            // An agent may be away.
            let Ok((_, body)) = get("/api/status.json").await else { continue };
            let status: Value = serde_json::from_str(&body).unwrap_or_default();
            let at = self.start.elapsed();
            let lines = rows(&status["findings"])
                .map(|it| format!("{} {}: {}", it["code"], it["subject"], it["observed"]));
            self.record().problems.extend(lines.map(|line| (node, at, line)));
        }
        Ok(())
    }
}

/// Asks the agent of this thread's node. Returns the status and the body.
async fn get(path: &str) -> io::Result<(String, String)> {
    let ask = async {
        let (mut stream, mut response) =
            (TcpStream::connect(("127.0.0.1", HTTP_PORT)).await?, String::new());
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        stream.read_to_string(&mut response).await?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((head.split(' ').nth(1).unwrap_or_default().to_owned(), body.trim().to_owned()))
    };
    timeout(2 * ANSWER, ask).await?
}
