//! The calls that the client makes during each change.

use std::{
    fmt,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result};
use portolan_e2e::{Cluster, PATIENCE};
use portolan_testbed::wait_until;

use super::{NEIGHBOUR, PROD, Project, STAGING};
use crate::{load::Request, netns::Netns, settings::stretched};

/// Longer than a redeployment, because a held client is not lost.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A request to a published port of one node.
#[derive(Debug, Clone)]
pub(super) struct Call {
    node: usize,
    server: SocketAddr,
    request: &'static str,
    /// The only server that may answer, such as `prod-db`.
    pub(super) owner: String,
    /// False if the port answers on this node only with the label.
    is_local: bool,
}

impl Request for Call {
    /// The name of the server that answered.
    type Reply = String;

    fn send(&self) -> Result<String> {
        let line = exchange(self.server, self.request)?;
        let (name, _) = line.split_once(' ').context("the connection ended early")?;
        Ok(name.to_owned())
    }

    fn needs_reply(&self) -> bool {
        self.is_local
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at n{}:{}", self.owner, self.node + 1, self.server.port())
    }
}

/// Returns a call to each container on its project's node, and one to `staging` through the other node.
pub(super) fn calls(cluster: &Cluster, has_database: bool) -> Vec<Call> {
    let call = |project: Project, node: usize, port: u16, request: &'static str, role: &str| Call {
        node,
        server: cluster.node(node).at(port),
        request,
        owner: format!("{}-{role}", project.name),
        is_local: node == project.node,
    };

    let mut calls = Vec::new();
    for project in [PROD, STAGING, NEIGHBOUR] {
        calls.push(call(project, project.node, project.port, "slow", "server"));
        calls.push(call(project, project.node, project.sidecar_port(), "slow", "sidecar"));
    }
    for project in [PROD, STAGING].into_iter().filter(|_| has_database) {
        calls.push(call(project, project.node, project.port, "call db", "db"));
    }
    calls.push(call(STAGING, PROD.node, STAGING.port, "slow", "server"));
    calls
}

/// Waits until the ports answer on the other nodes too. This proves that Portolan serves them.
pub(super) fn wait_on_all_nodes(client: &Netns, calls: &[Call]) -> Result<()> {
    calls.iter().filter(|call| !call.is_local).try_for_each(|call| {
        wait_until(PATIENCE, format!("{call} answers"), || client.enter(|| call.send()).map(Some))
            .map(drop)
    })
}

/// Makes a server exit with an error, without any announcement from the engine.
pub(super) fn crash(client: &Netns, server: SocketAddr) -> Result<()> {
    client.enter(|| exchange(server, "crash")).map(drop)
}

fn exchange(server: SocketAddr, request: &str) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&server, stretched(TIMEOUT))?;
    stream.set_read_timeout(Some(stretched(TIMEOUT)))?;
    stream.write_all(format!("{request}\n").as_bytes())?;

    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line)
}
