//! A client for the admin API. It uses HTTP over the agent's unix socket.

mod lines;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request, StatusCode, client::conn::http1::SendRequest, header};
use hyper_util::rt::TokioIo;
use portolan_api::ErrorBody;
use portolan_config::swarm_service;
use serde::{Serialize, de::DeserializeOwned};
use tokio::net::UnixStream;

pub use lines::Lines;

/// The longest wait for a switch of encryption: a trial, and the confirmations of all nodes. The agent ends both earlier.
pub const SWITCH_TIMEOUT: Duration = Duration::from_mins(15);

type Sender = SendRequest<Full<Bytes>>;
type Connection = hyper::client::conn::http1::Connection<TokioIo<UnixStream>, Full<Bytes>>;

/// A client for the agent at one socket. Each request opens a new connection.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
    warn: fn(&str),
}

/// An error of a request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The agent refused the request.
    #[error("{}", .0.errors.join("\n"))]
    Refused(ErrorBody),
    /// No agent listens at the socket, or this user may not connect. The request was not sent.
    #[error("no agent at {}: {}", .socket.display(), unreachable_because(.source))]
    Unreachable {
        /// The path of the socket.
        socket: PathBuf,
        /// The error of the connection attempt.
        source: io::Error,
    },
    /// The connection broke, or the answer was invalid. The agent may have carried out the request.
    #[error("no valid response from the agent at {}", .socket.display())]
    Broken {
        /// The path of the socket.
        socket: PathBuf,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The agent did not answer in time. It may still carry out the request.
    #[error("the agent at {} did not answer within {} s", .socket.display(), .after.as_secs())]
    Timeout {
        /// The path of the socket.
        socket: PathBuf,
        /// The time limit.
        after: Duration,
    },
}

fn unreachable_because(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused if swarm_service::is_on_swarm() => {
            let fact = if error.kind() == io::ErrorKind::NotFound { "the socket does not exist" } else { "nothing is listening on the socket" };
            format!(
                "{fact}; on a manager of this Swarm, `docker service ps --no-trunc {}` shows why no agent is running here, and `portolan swarm install` deploys the agents",
                swarm_service::SERVICE
            )
        }
        io::ErrorKind::NotFound => "the socket does not exist; start an agent with `portolan agent \
                                    --new-cluster` or `--join-token TOKEN`, or specify its socket with --socket"
            .to_owned(),
        io::ErrorKind::ConnectionRefused => "nothing is listening on the socket; the agent has stopped, so start it \
                                             again with `portolan agent`"
            .to_owned(),
        io::ErrorKind::PermissionDenied => {
            "permission denied; use sudo, or run as the agent's user".to_owned()
        }
        _ => error.to_string(),
    }
}

impl Client {
    /// Creates a client for the agent at a socket. Does not connect yet.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into(), timeout: Duration::from_secs(30), warn: |_| {} }
    }

    /// Sets the time limit for an answer. The default is 30 s.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the function that gets the agent's warnings about changes.
    #[must_use]
    pub fn with_warnings(self, warn: fn(&str)) -> Self {
        Self { warn, ..self }
    }

    /// Returns the path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.request(Method::GET, path, Bytes::new()).await
    }

    /// Sends a POST request.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        let body = serde_json::to_vec(body).map_err(|error| self.broken(error))?;
        self.request(Method::POST, path, body.into()).await
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.request(Method::DELETE, path, Bytes::new()).await
    }

    async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<T, ClientError> {
        let answer = tokio::time::timeout(self.timeout, self.exchange(method, path, body));
        let (status, bytes) = answer.await.map_err(|_| ClientError::Timeout {
            socket: self.socket.clone(),
            after: self.timeout,
        })??;
        if status.is_success() {
            return serde_json::from_slice(&bytes).map_err(|error| self.broken(error));
        }
        Err(self.refused(path, status, &bytes))
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), ClientError> {
        let (mut sender, connection) = self.connect().await?;
        let request = self.request_of(method, path, body)?;
        let answer = async {
            let response = sender.send_request(request).await?;
            let status = response.status();
            if let Some(warning) = response.headers().get(portolan_api::WARNING) {
                (self.warn)(&String::from_utf8_lossy(warning.as_bytes()));
            }
            let bytes = response.into_body().collect().await?.to_bytes();
            // Dropping the sender ends the connection, and with it the other future of the join.
            drop(sender);
            Ok::<_, hyper::Error>((status, bytes))
        };
        let (answer, _) = tokio::join!(answer, connection);
        answer.map_err(|error| self.broken(error))
    }

    async fn connect(&self) -> Result<(Sender, Connection), ClientError> {
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(|source| ClientError::Unreachable { socket: self.socket.clone(), source })?;
        hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.broken(error))
    }

    fn request_of(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, ClientError> {
        let mut request =
            Request::builder().method(method).uri(path).header(header::HOST, "portolan");
        if !body.is_empty() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        request.body(Full::new(body)).map_err(|error| self.broken(error))
    }

    /// Converts an answer with a status of 400 or above to an error.
    fn refused(&self, path: &str, status: StatusCode, body: &[u8]) -> ClientError {
        match serde_json::from_slice::<ErrorBody>(body) {
            Ok(body) if !body.errors.is_empty() => ClientError::Refused(body),
            // An agent of another version may not know the path, and then sends no `ErrorBody`.
            _ => self.broken(format!("status {status} for {path}")),
        }
    }

    fn broken(&self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ClientError {
        ClientError::Broken { socket: self.socket.clone(), source: source.into() }
    }
}
