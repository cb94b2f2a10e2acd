//! A running container, seen from outside through `/proc`.

use std::{
    fs,
    io::{self, Write},
    net::SocketAddr,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use portolan_e2e::rows;
use serde_json::Value;

use crate::{netns::Netns, settings::stretched, workload::Port};

const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Container {
    /// The name of its workload.
    pub(crate) name: String,
    /// Its node, counted from 0.
    pub(crate) node: usize,
    pub(crate) pid: u32,
}

impl Container {
    /// Returns an engine's running containers. Polling with the `docker` command would keep an emulated CPU busy.
    pub(crate) fn list(engine: &Path, node: usize) -> Result<Vec<Self>> {
        let mut containers = Vec::new();
        for listed in rows(&get(engine, "/containers/json")?) {
            let id = listed["Id"].as_str().context("a container has no id")?;
            let details = get(engine, &format!("/containers/{id}/json"))?;
            let name = details.get("Name").and_then(Value::as_str);
            let pid = details.pointer("/State/Pid").and_then(Value::as_u64);
            // The container may have ended in the meantime.
            let (Some(name), Some(pid @ 1..)) = (name, pid) else { continue };

            // A task is called /SERVICE.SLOT.ID.
            let name = name.trim_start_matches('/').split('.').next().unwrap_or_default();
            containers.push(Self { name: name.to_owned(), node, pid: pid.try_into()? });
        }
        Ok(containers)
    }

    pub(crate) fn netns(&self) -> Netns {
        Netns(PathBuf::from(format!("/proc/{}/ns/net", self.pid)))
    }

    /// Reads one of the container's files.
    pub(crate) fn read(&self, path: &str) -> Result<String> {
        fs::read_to_string(format!("/proc/{}/root{path}", self.pid))
            .with_context(|| format!("{path} in {}", self.name))
    }

    /// Returns the ports at which something listens, except on loopback, where Docker's resolver has a random port.
    pub(crate) fn listening_ports(&self) -> Result<Vec<Port>> {
        let mut ports = Vec::new();
        for line in self.netns().sh("ss -Hlntu")?.lines() {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [protocol, _, _, _, local, ..] = fields.as_slice() else { continue };
            if local.parse().is_ok_and(|local: SocketAddr| local.ip().is_loopback()) {
                continue;
            }

            let (_, number) = local.rsplit_once(':').context("ss printed no port")?;
            ports.push(format!("{number}/{protocol}").parse()?);
        }
        Ok(ports)
    }
}

/// Queries an engine's API. With HTTP/1.0, the body is not chunked.
fn get(engine: &Path, path: &str) -> Result<Value> {
    let mut stream = UnixStream::connect(engine).with_context(|| engine.display().to_string())?;
    stream.set_read_timeout(Some(stretched(ENGINE_TIMEOUT)))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;

    let response = io::read_to_string(stream)?;
    let (_, body) = response.split_once("\r\n\r\n").context("the engine sent no body")?;
    Ok(serde_json::from_str(body)?)
}
