//! The requests that deploy and remove services.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use hyper::{Method, Request, header};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Client, EngineError, http};

/// The timeout of an answer. A manager takes up to 20 s to report that its Swarm has no leader.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a log, which a manager fetches from the task's node.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that the engine has to pack an image.
const SAVE_TIMEOUT: Duration = Duration::from_mins(3);

/// A client that may change the engine and its Swarm.
///
/// Requests use the engine's latest API, because an update through an older one drops the newer fields of a service.
#[derive(Debug, Clone)]
pub struct Control {
    client: Client,
    /// The value of the header `X-Registry-Auth`.
    credentials: Option<Credentials>,
}

#[derive(Clone)]
struct Credentials(String);

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

impl Control {
    /// Checks that an engine answers at a socket.
    pub async fn connect(socket: &Path) -> Result<Self, EngineError> {
        let mut client = Client::connect(socket).await?;
        if let Some(latest) =
            client.get("/version").await?.get("ApiVersion").and_then(Value::as_str)
        {
            client.prefix = format!("/v{latest}");
        }
        Ok(Self { client, credentials: None })
    }

    /// Sends a registry's credentials with all later requests, encoded as `X-Registry-Auth` requires.
    pub fn set_credentials(&mut self, encoded: String) {
        self.credentials = Some(Credentials(encoded));
    }

    /// Requests a path, and parses the answer.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        parse(path, &self.request(Method::GET, path, Bytes::new(), TIMEOUT).await?)
    }

    /// Returns an object, or `None` if the engine has no such object.
    pub async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, EngineError> {
        match self.get(path).await {
            Err(error) if error.is_absent() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Lists the objects at a path that pass one of the engine's filters, such as `label`.
    pub async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        (filter, value): (&str, &str),
    ) -> Result<Vec<T>, EngineError> {
        let filters = serde_json::json!({ filter: [value] }).to_string();
        let separator = if path.contains('?') { '&' } else { '?' };
        let listed: Option<Vec<T>> =
            self.get(&format!("{path}{separator}filters={}", http::escape(&filters))).await?;
        Ok(listed.unwrap_or_default())
    }

    /// Creates or updates an object, and parses the answer.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        object: &Value,
    ) -> Result<T, EngineError> {
        parse(path, &self.request(Method::POST, path, object.to_string().into(), TIMEOUT).await?)
    }

    /// Waits until a container has ended.
    pub async fn wait(&self, id: &str) -> Result<(), EngineError> {
        let path = format!("/containers/{id}/wait");
        self.request(Method::POST, &path, Bytes::new(), Duration::MAX).await.map(drop)
    }

    /// Starts a container, and creates it unless one has this name.
    pub async fn run(&self, name: &str, container: &Value) -> Result<(), EngineError> {
        if self.find::<Value>(&format!("/containers/{name}/json")).await?.is_none() {
            self.post::<Value>(&format!("/containers/create?name={name}"), container).await?;
        }
        let start = format!("/containers/{name}/start");
        self.request(Method::POST, &start, Bytes::new(), TIMEOUT).await.map(drop)
    }

    /// Removes an object. Accepts that it does not exist.
    pub async fn remove(&self, path: &str) -> Result<(), EngineError> {
        match self.request(Method::DELETE, path, Bytes::new(), TIMEOUT).await {
            Err(error) if !error.is_absent() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the last 1000 lines that a task of the Swarm has printed.
    pub async fn task_log(&self, task: &str) -> Result<String, EngineError> {
        let path = format!("/tasks/{task}/logs?stdout=1&stderr=1&tail=1000");
        let frames = self.request(Method::GET, &path, Bytes::new(), LOG_TIMEOUT).await?;
        Ok(String::from_utf8_lossy(&unframe(&frames)).into_owned())
    }

    /// Returns an image as `docker save` writes it.
    pub async fn save_image(&self, name: &str) -> Result<Bytes, EngineError> {
        self.request(Method::GET, &format!("/images/{name}/get"), Bytes::new(), SAVE_TIMEOUT).await
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        content: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, EngineError> {
        let mut head =
            Request::builder().method(method).header(header::CONTENT_TYPE, "application/json");
        if let Some(Credentials(encoded)) = &self.credentials {
            head = head.header("X-Registry-Auth", encoded);
        }
        let full = format!("{}{path}", self.client.prefix);
        let answer = http::exchange(&self.client.socket, &full, head, content);
        let silent = |_| EngineError::Silent { path: path.to_owned(), after: timeout };
        tokio::time::timeout(timeout, answer).await.map_err(silent)?
    }
}

fn parse<T: DeserializeOwned>(path: &str, answer: &[u8]) -> Result<T, EngineError> {
    serde_json::from_slice(answer)
        .map_err(|error| EngineError::Broken { path: path.to_owned(), source: error.into() })
}

/// Joins the contents of a log's frames. Each frame begins with its stream, three zeros and its length.
fn unframe(mut frames: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    while let Some(([_, 0, 0, 0, length @ ..], rest)) = frames.split_first_chunk::<8>() {
        let length = u32::from_be_bytes(*length) as usize;
        let (content, next) = rest.split_at(length.min(rest.len()));
        text.extend(content);
        frames = next;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::unframe;

    #[test]
    fn frames_are_joined_even_if_the_last_one_is_cut_off() {
        let frames = b"\x01\0\0\0\0\0\0\x02ab\x02\0\0\0\0\0\0\x02c\n\x01\0\0\0\0\0\0\x09d";
        assert_eq!(unframe(frames), b"abc\nd");
        assert_eq!(unframe(b"\x01\0\0"), b"");
    }
}
