//! The admin API and the pages of a single agent, with plain HTTP requests.

mod admin;
mod pages;
mod tasks;

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    os::unix::net::UnixStream,
    path::PathBuf,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, HTTP_PORT, Options, PATIENCE};
use portolan_testbed::wait_until;
use serde_json::{Value, json};

/// The HTTP client of a cluster's only agent.
struct Agent {
    cluster: Cluster,
}

/// An answer of the agent.
#[derive(Debug)]
struct Answer {
    status: u16,
    head: String,
    body: String,
}

impl Answer {
    /// Returns the body. Fails if the agent refused the request.
    fn ok(&self) -> Result<Value> {
        ensure!(self.status == 200, "{} {}", self.status, self.body);
        Ok(serde_json::from_str(&self.body)?)
    }

    /// Returns the errors. Fails if the agent did not refuse the request with this status.
    fn refused(&self, status: u16) -> Result<String> {
        ensure!(self.status == status, "not {status} but {} {}", self.status, self.body);
        let body: Value = serde_json::from_str(&self.body)?;
        let errors = body.get("errors").and_then(Value::as_array).context("no errors")?;
        let lines: Option<Vec<&str>> = errors.iter().map(Value::as_str).collect();
        let lines = lines.context("errors are no text")?;
        ensure!(!lines.is_empty() && body.as_object().is_some_and(|o| o.len() == 1), "{body}");
        Ok(lines.join("\n"))
    }
}

impl Agent {
    /// Starts an agent without a key, and waits until it is ready.
    fn start() -> Result<Self> {
        let agent = Self::start_with(Self::without_key())?;
        agent.ready()?;
        Ok(agent)
    }

    /// Starts an agent that chooses its plane, and does not wait for it.
    fn start_with(options: Options) -> Result<Self> {
        let mut cluster = Cluster::prepare("http", options.args(&["--plane", "auto"]))?;
        cluster.start_agent(0)?;
        Ok(Self { cluster })
    }

    fn without_key() -> Options {
        Options { shared_key: false, ..Options::nodes(1) }.args(&["--insecure"])
    }

    /// Waits until the agent is ready.
    fn ready(&self) -> Result<()> {
        wait_until(PATIENCE, "the agent is ready", || {
            let answer = self.get("/readyz")?;
            ensure!(answer.status == 200, "{}", answer.body);
            Ok(Some(()))
        })
    }

    /// Makes the agent leave without removing its objects from the kernel. Then deletes its state
    /// and starts it again.
    fn begin_anew(&mut self) -> Result<()> {
        self.end(false)?;
        fs::remove_dir_all(self.cluster.file(0, "state"))?;
        self.cluster.start_agent(0)?;
        self.ready()
    }

    fn socket(&self) -> PathBuf {
        self.cluster.file(0, "agent.sock")
    }

    /// Sends a request to the admin API.
    fn ask(&self, method: &str, path: &str, body: &Value) -> Result<Answer> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(PATIENCE))?;
        exchange(stream, &request(method, path, &body))
            .with_context(|| format!("{method} {path} {body}"))
    }

    /// Requests a page over TCP.
    fn get(&self, path: &str) -> Result<Answer> {
        self.send(&request("GET", path, ""))
    }

    /// Sends these bytes to the agent's TCP port.
    fn send(&self, request: &str) -> Result<Answer> {
        let stream = self
            .cluster
            .node(0)
            .enter(|| Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, HTTP_PORT))?))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        exchange(stream, request)
    }

    /// Makes the agent leave and remove everything, and waits until it has ended.
    fn leave(mut self) -> Result<()> {
        self.end(true)
    }

    fn end(&mut self, clean: bool) -> Result<()> {
        let answer = self.ask("POST", "/v1/leave", &json!({ "clean": clean }))?;
        ensure!(answer.ok()? == json!({}), "{}", answer.body);
        let agent = self.cluster.agent(0)?;
        let status = agent.wait(PATIENCE)?;
        ensure!(status.success(), "{status}: {}", agent.log_tail());
        Ok(())
    }
}

fn request(method: &str, path: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{method} {path} HTTP/1.1\r\nHost: n1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

fn exchange(mut stream: impl Read + Write, request: &str) -> Result<Answer> {
    // An agent may refuse a request before it is sent completely, and close the connection. Its
    // answer still arrives.
    let sent = stream.write_all(request.as_bytes());
    let mut text = Vec::new();
    let received = stream.read_to_end(&mut text);
    let text = String::from_utf8(text)?;
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        sent?;
        received?;
        anyhow::bail!("no answer but {text:?}");
    };
    let status = head.split(' ').nth(1).context("no status")?.parse()?;
    Ok(Answer { status, head: head.to_ascii_lowercase(), body: body.to_owned() })
}
