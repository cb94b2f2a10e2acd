//! Sends single HTTP requests over a unix socket.

use std::{error::Error, future::Future, path::Path, pin::Pin};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response, body::Incoming, header, http::request::Builder};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::UnixStream;

use super::EngineError;

/// The maximum length of an answer. Thousands of services take about ten MiB.
const MAX_BODY: usize = 256 << 20;

/// The future that transfers the data of a connection. It must be polled together with the future
/// that waits for the data.
pub(super) type Connection = Pin<Box<dyn Future<Output = Result<(), hyper::Error>> + Send>>;

/// Requests a path, and returns the start of the answer.
pub(super) async fn open(
    socket: &Path,
    path: &str,
) -> Result<(Response<Incoming>, Connection), EngineError> {
    send(socket, path, Request::builder(), Bytes::new()).await
}

/// Sends a request with the method and the headers of `head`, and returns the start of the answer.
async fn send(
    socket: &Path,
    path: &str,
    head: Builder,
    content: Bytes,
) -> Result<(Response<Incoming>, Connection), EngineError> {
    let broken = |error: Box<dyn Error + Send + Sync>| EngineError::Broken {
        path: path.to_owned(),
        source: error,
    };
    let stream = UnixStream::connect(socket)
        .await
        .map_err(|source| EngineError::Unreachable { socket: socket.to_owned(), source })?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| broken(error.into()))?;
    let mut connection: Connection = Box::pin(connection);
    let request = head
        .uri(path)
        .header(header::HOST, "docker")
        .body(Full::new(content))
        .map_err(|error| broken(error.into()))?;
    let mut answer = std::pin::pin!(sender.send_request(request));
    let answer = tokio::select! {
        biased;
        answer = &mut answer => answer,
        ended = &mut connection => {
            // The connection may end together with the last bytes of the answer.
            connection = Box::pin(std::future::ready(ended));
            answer.await
        }
    };
    let answer = answer.map_err(|error| broken(error.into()))?;
    if answer.status().is_success() {
        return Ok((answer, connection));
    }
    let status = answer.status().as_u16();
    let text = body(answer, &mut connection).await.map_err(broken)?;
    let message = match serde_json::from_slice::<Value>(&text) {
        Ok(json) => json.get("message").and_then(Value::as_str).map(str::to_owned),
        Err(_) => None,
    };
    let text = || String::from_utf8_lossy(&text).chars().take(200).collect();
    Err(EngineError::Refused {
        path: path.to_owned(),
        status,
        message: message.unwrap_or_else(text),
    })
}

/// Requests a path, and returns the whole answer.
pub(super) async fn get(socket: &Path, path: &str) -> Result<Value, EngineError> {
    let (answer, mut connection) = open(socket, path).await?;
    let broken = |source| EngineError::Broken { path: path.to_owned(), source };
    let body = body(answer, &mut connection).await.map_err(broken)?;
    serde_json::from_slice(&body).map_err(|error| broken(error.into()))
}

/// Sends a request with the method and the headers of `head`, and returns the whole answer.
pub(super) async fn exchange(
    socket: &Path,
    path: &str,
    head: Builder,
    content: Bytes,
) -> Result<Bytes, EngineError> {
    let (answer, mut connection) = send(socket, path, head, content).await?;
    let broken = |source| EngineError::Broken { path: path.to_owned(), source };
    body(answer, &mut connection).await.map_err(broken)
}

async fn body(
    answer: Response<Incoming>,
    connection: &mut Connection,
) -> Result<Bytes, Box<dyn Error + Send + Sync>> {
    let mut body = std::pin::pin!(Limited::new(answer.into_body(), MAX_BODY).collect());
    let body = tokio::select! {
        biased;
        body = &mut body => body,
        ended = connection => {
            ended?;
            body.await
        }
    };
    Ok(body?.to_bytes())
}

/// Escapes a text for use as a value in a query (RFC 3986, section 2.1).
pub(super) fn escape(text: &str) -> String {
    use std::fmt::Write;
    text.bytes().fold(String::new(), |mut escaped, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            // Writing to a string does not fail.
            let _ = write!(escaped, "%{byte:02X}");
        }
        escaped
    })
}

#[cfg(test)]
mod tests {
    use super::escape;

    #[test]
    fn special_characters_are_escaped() {
        assert_eq!(escape(r#"{"a":["b c"]}"#), "%7B%22a%22%3A%5B%22b%20c%22%5D%7D");
    }
}
