//! The requests to a pair's twins, and a count of those that failed.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use super::step::Step;
use crate::{load::send_during, netns::Netns, settings::stretched};

/// Longer than a recreation, because a held client is not lost.
const LOAD_TIMEOUT: Duration = Duration::from_secs(25);
/// The timeout of a question that can be repeated.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(4);
/// A connection that ends sooner without an answer was open when its server stopped. A later end is a failed hold.
const CUT_WINDOW: Duration = Duration::from_secs(1);
/// The number of connections that may be open at the moment at which a server loses its address.
const MAX_STRANDED: u64 = 2;

/// The clients of one twin during one step.
#[derive(Debug)]
pub(super) struct Clients {
    netns: Netns,
    refused: AtomicU64,
    unserved: AtomicU64,
    stranded: AtomicU64,
}

impl Clients {
    pub(super) fn new(netns: Netns) -> Self {
        let [refused, unserved, stranded] = [0; 3].map(AtomicU64::new);
        Self { netns, refused, unserved, stranded }
    }

    /// Returns the number of steady clients that never reached a server.
    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the number of requests without an answer, including single questions and connections that were cut.
    pub(super) fn unserved(&self) -> u64 {
        self.unserved.load(Ordering::Relaxed)
    }

    /// Sends one request, and returns the answer.
    pub(super) fn ask(&self, server: SocketAddr, request: &str) -> Result<String> {
        let answer = self.netns.enter(|| {
            let timeout = stretched(QUESTION_TIMEOUT);
            Ok(exchange(&TcpStream::connect_timeout(&server, timeout)?, request, timeout)?)
        });
        self.unserved.fetch_add(answer.is_err().into(), Ordering::Relaxed);
        answer.with_context(|| format!("`{request}` at {server}"))
    }

    /// Calls the servers in turn, ten times a second, while `work` takes a step. Returns once all calls have ended.
    pub(super) fn during<T>(
        &self,
        step: Step,
        servers: &[SocketAddr],
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let call = |server: &SocketAddr| self.call(*server, step);
        send_during(&self.netns, servers.chunks(1).cycle(), call, work)
    }

    fn call(&self, server: SocketAddr, step: Step) {
        let timeout = stretched(LOAD_TIMEOUT);
        let is_refused = match TcpStream::connect_timeout(&server, timeout) {
            Ok(stream) => {
                let connected = Instant::now();
                let Err(error) = exchange(&stream, "name", timeout) else { return };
                !self.was_cut(step, error.kind(), connected.elapsed())
            }
            Err(error) => error.kind() != io::ErrorKind::ConnectionReset,
        };
        self.unserved.fetch_add(1, Ordering::Relaxed);
        self.refused.fetch_add(is_refused.into(), Ordering::Relaxed);
    }

    /// Returns true if a connection that got no answer had reached the server before the step cut it. A server that loses
    /// its address cannot send a reset, so its clients wait until their timeout, with `-p` too.
    fn was_cut(&self, step: Step, error: io::ErrorKind, open_for: Duration) -> bool {
        if matches!(step, Step::Disconnect(_)) && error == io::ErrorKind::WouldBlock {
            return self.stranded.fetch_add(1, Ordering::Relaxed) < MAX_STRANDED;
        }
        open_for <= stretched(CUT_WINDOW)
    }
}

fn exchange(mut stream: &TcpStream, request: &str, timeout: Duration) -> io::Result<String> {
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("{request}\n").as_bytes())?;

    let mut line = String::new();
    if BufReader::new(stream).read_line(&mut line)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(line.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use io::ErrorKind::{ConnectionReset, WouldBlock};

    use super::*;
    use crate::walk::step::Network;

    #[test]
    fn only_a_disconnection_excuses_silent_connections_and_only_two() {
        let (clients, disconnect) =
            (Clients::new(Netns("none".into())), Step::Disconnect(Network::Home));
        assert!(clients.was_cut(Step::Restart, ConnectionReset, Duration::ZERO));
        assert!(!clients.was_cut(Step::Restart, WouldBlock, LOAD_TIMEOUT));
        assert!(!clients.was_cut(disconnect, ConnectionReset, LOAD_TIMEOUT));

        let excused = [(); 3].map(|()| clients.was_cut(disconnect, WouldBlock, LOAD_TIMEOUT));
        assert_eq!(excused, [true, true, false]);
    }
}
