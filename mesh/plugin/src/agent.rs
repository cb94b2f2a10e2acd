//! The connection to the node's agent.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::{
    net::UnixStream,
    time::{Instant, sleep, timeout_at},
};

/// The directory under which the plugin sees the node's `/run`. Error messages contain the node's own paths.
const HOST: &str = "/host";
/// The interval between attempts to reach an agent.
const AGAIN: Duration = Duration::from_millis(100);
/// The longest wait for an answer. The agent itself waits for at most 16 seconds.
const ANSWER: Duration = Duration::from_secs(25);
/// The longest answer, in bytes.
const MAX_ANSWER: usize = 1 << 20;

/// A client of the node's agent. It opens a connection for each call.
#[derive(Debug, Clone)]
pub struct Agent {
    socket: PathBuf,
}

/// The reason why a call has no answer.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// No agent was reached. Nothing was done.
    #[error(
        "no Portolan agent answers at {} on this node ({source}); start it and try again", on_the_node(.socket).display()
    )]
    Away {
        /// The agent's socket.
        socket: PathBuf,
        /// The error of the connection attempt.
        source: io::Error,
    },
    /// The agent did not answer. It may have carried out the call. Repeating the call is safe.
    #[error("the Portolan agent on this node did not answer: {0}; check its log and try again")]
    Broken(String),
    /// The agent refused the call.
    #[error("{0}")]
    Refused(String),
}

fn on_the_node(socket: &Path) -> PathBuf {
    socket.strip_prefix(HOST).map_or_else(|_| socket.to_owned(), |path| Path::new("/").join(path))
}

impl Agent {
    /// Creates a client for a socket.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into() }
    }

    /// Passes a call to the agent and returns the answer. If there is no agent, or if it ends before it has answered,
    /// the call is repeated until `patience` has passed. All calls are idempotent.
    ///
    /// # Errors
    /// Fails if no agent answers in time, or if the agent refuses.
    pub async fn ask(
        &self,
        call: &str,
        body: Bytes,
        patience: Duration,
    ) -> Result<Bytes, AgentError> {
        let start = Instant::now();
        loop {
            let asked = self.ask_once(call, body.clone());
            let error = match timeout_at(start + ANSWER, asked).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error @ AgentError::Refused(_))) => return Err(error),
                Ok(Err(error)) => error,
                Err(_) => {
                    return Err(AgentError::Broken(format!(
                        "timed out after {} s",
                        ANSWER.as_secs()
                    )));
                }
            };
            // The agent runs, but many other calls wait for it.
            let is_busy = matches!(&error, AgentError::Away { source, .. } if source.kind() == ErrorKind::WouldBlock);
            if start.elapsed() >= if is_busy { ANSWER } else { patience } {
                return Err(error);
            }
            sleep(AGAIN).await;
        }
    }

    async fn ask_once(&self, call: &str, body: Bytes) -> Result<Bytes, AgentError> {
        let stream = UnixStream::connect(&self.socket).await;
        let stream =
            stream.map_err(|source| AgentError::Away { socket: self.socket.clone(), source })?;
        let broken = |error: hyper::Error| AgentError::Broken(error.to_string());
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        let request = Request::post(format!("/v1/driver/{call}"))
            .header(header::HOST, "portolan")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(|error| AgentError::Broken(error.to_string()))?;
        let answer = async move {
            let answer = sender.send_request(request).await.map_err(broken)?;
            let status = answer.status();
            let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
            let body = body.map_err(|error| AgentError::Broken(error.to_string()))?;
            Ok((status, body.to_bytes()))
        };
        // The connection ends when its sender is dropped.
        let (answer, _) = tokio::join!(answer, connection);
        let (status, body) = answer?;
        if status.is_success() {
            return Ok(body);
        }
        let refused = AgentError::Refused(refusal(status, &body));
        // A stopping agent refuses calls. The next one will answer.
        if status == StatusCode::SERVICE_UNAVAILABLE {
            return Err(AgentError::Broken(refused.to_string()));
        }
        Err(refused)
    }
}

/// Returns the agent's error messages. If the answer has none, it may come from another program.
fn refusal(status: StatusCode, body: &[u8]) -> String {
    let body: Option<Value> = serde_json::from_slice(body).ok();
    let errors = body.as_ref().and_then(|body| body.get("errors")?.as_array());
    let lines: Vec<&str> = errors.into_iter().flatten().filter_map(Value::as_str).collect();
    if lines.is_empty() {
        format!("the Portolan agent on this node answered with status {status}")
    } else {
        lines.join("; ")
    }
}
