//! The engine of a manager, and the Swarm's objects as far as an installation needs them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Result, bail};
use portolan_command::table::count;
use portolan_docker::{Control, EngineError};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{json::text, lines::say, spec::SERVICE};

/// The longest wait for nodes in the state `unknown`. Swarm marks them as down after six heartbeats, by default 30 s.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(35);
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The engine of a Swarm's manager.
#[derive(Debug, Clone)]
pub(super) struct Manager {
    pub(super) engine: Control,
}

/// A node of the Swarm.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) address: Option<IpAddr>,
    pub(super) is_manager: bool,
    /// The architecture as images name it: `amd64`.
    pub(super) architecture: String,
    /// The reason why Swarm starts no job on the node.
    pub(super) obstacle: Option<Obstacle>,
    /// The name and the address, in columns that fit all nodes.
    title: String,
}

/// A reason why Swarm starts no job on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    NotLinux,
    Down,
    Drained,
    Paused,
}

/// A service of the Swarm.
#[derive(Debug, Clone)]
pub(super) struct Service {
    pub(super) id: String,
    pub(super) version: u64,
    pub(super) spec: Value,
    /// True if Swarm has stopped an update, because a new task failed.
    pub(super) is_paused: bool,
}

/// A task of a service or a job.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Task {
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(rename = "NodeID")]
    pub(super) node: String,
    pub(super) created_at: String,
    pub(super) spec: Value,
    pub(super) status: TaskStatus,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct TaskStatus {
    pub(super) state: String,
    pub(super) err: String,
    container_status: Option<ContainerStatus>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ContainerStatus {
    exit_code: i64,
}

impl TaskStatus {
    /// Returns true if Docker could not create the container, and keeps the task in the state `preparing`. From 29.7 on,
    /// it does so for ever if the node lacks the image and the pull has failed in the network.
    pub(super) fn is_stuck(&self) -> bool {
        self.state == "preparing" && !self.err.is_empty()
    }

    /// Returns the exit code of a container that has failed. Docker also sets one if it cannot start the program.
    pub(super) fn exit_code(&self) -> Option<i64> {
        Some(self.container_status.as_ref()?.exit_code).filter(|code| *code > 0)
    }
}

impl Manager {
    /// Connects to an engine.
    ///
    /// # Errors
    /// Fails with a remedy if the engine is not a manager of a Swarm.
    pub(super) async fn connect(socket: &Path) -> Result<Self> {
        let engine = match Control::connect(socket).await {
            Err(error @ EngineError::Unreachable { .. }) if is_in_container() => {
                bail!(
                    "{error}; a container needs `-v /var/run/docker.sock:/var/run/docker.sock`, under SELinux also `--security-opt label=disable`, and with userns-remap `--userns host`"
                )
            }
            connected => connected?,
        };
        let info: Value = engine.get("/info").await?;
        match text(&info, "/Swarm/LocalNodeState") {
            "active" if is_manager(&info) => Ok(Self { engine }),
            "active" => bail!(
                "this node is a worker; run the command on a manager, such as {}",
                text(&info, "/Swarm/RemoteManagers/0/Addr").trim_end_matches(":2377")
            ),
            "locked" => bail!("this node's Swarm is locked; run `docker swarm unlock` first"),
            "inactive" | "" => bail!(
                "this engine is not part of a Swarm; create one with `docker swarm init`, or run `portolan agent` without a Swarm (docs/install.md)"
            ),
            state => bail!(
                "this node's Swarm is in the state {state}: {}; try again when `docker node ls` works",
                text(&info, "/Swarm/Error")
            ),
        }
    }

    /// Returns the nodes, by name. After an election or a restart of the only manager, nodes are `unknown` until they
    /// reconnect, so this first waits for them.
    pub(super) async fn nodes(&self) -> Result<Vec<Node>> {
        let (begin, mut has_told) = (Instant::now(), false);
        loop {
            let listed: Vec<Value> = self.engine.get("/nodes").await?;
            let unknown = listed.iter().filter(|it| text(it, "/Status/State") == "unknown").count();
            if unknown == 0 || begin.elapsed() > RECONNECT_TIMEOUT {
                return Ok(Node::parse_all(&listed));
            }
            if !std::mem::replace(&mut has_told, true) {
                say(&format!(
                    "Waiting for {} to connect to the Swarm's leader",
                    count(unknown, "node")
                ));
            }
            sleep(RECONNECT_POLL_INTERVAL).await;
        }
    }

    /// Returns the id of this engine's node.
    pub(super) async fn own_id(&self) -> Result<String> {
        let info: Value = self.engine.get("/info").await?;
        Ok(text(&info, "/Swarm/NodeID").to_owned())
    }

    /// Returns the agents' service, if it exists.
    pub(super) async fn service(&self) -> Result<Option<Service>> {
        let found: Option<Value> = self.engine.find(&format!("/services/{SERVICE}")).await?;
        // The engine also accepts the beginning of a name or an id.
        let found = found.filter(|service| text(service, "/Spec/Name") == SERVICE);
        Ok(found.map(|service| Service {
            id: text(&service, "/ID").to_owned(),
            version: service.pointer("/Version/Index").and_then(Value::as_u64).unwrap_or(0),
            is_paused: text(&service, "/UpdateStatus/State").ends_with("paused"),
            spec: service.get("Spec").cloned().unwrap_or_default(),
        }))
    }

    /// Returns the tasks of a service, the oldest first.
    pub(super) async fn tasks(&self, service: &str) -> Result<Vec<Task>> {
        let mut tasks: Vec<Task> = self.engine.list("/tasks", ("service", service)).await?;
        tasks.sort_by(|a, b| a.created_at.cmp(&b.created_at));
        Ok(tasks)
    }

    /// Returns the running tasks of a service, by the ids of their nodes.
    pub(super) async fn running(
        &self,
        service: Option<&Service>,
    ) -> Result<BTreeMap<String, Task>> {
        let Some(service) = service else { return Ok(BTreeMap::new()) };
        let tasks = self.tasks(&service.id).await?.into_iter();
        let running = tasks.filter(|task| task.status.state == "running");
        Ok(running.map(|task| (task.node.clone(), task)).collect())
    }
}

impl Node {
    /// Parses the answer to `/nodes`.
    pub(super) fn parse_all(listed: &[Value]) -> Vec<Self> {
        let mut nodes: Vec<Self> = listed.iter().map(Self::parse).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let address = |node: &Self| node.address.map(|ip| ip.to_string()).unwrap_or_default();
        let names = nodes.iter().map(|node| node.name.chars().count()).max().unwrap_or(0);
        let addresses = nodes.iter().map(|node| address(node).len()).max().unwrap_or(0);
        for node in &mut nodes {
            node.title = format!("{:names$}   {:addresses$}", node.name, address(node));
        }
        nodes
    }

    fn parse(node: &Value) -> Self {
        // A manager may list its own address as 0.0.0.0 or 127.0.0.1.
        let of_manager = text(node, "/ManagerStatus/Addr").parse().map(|at: SocketAddr| at.ip());
        let mut addresses = of_manager.into_iter().chain(text(node, "/Status/Addr").parse());
        let system = text(node, "/Description/Platform/OS");
        let obstacle = match (text(node, "/Status/State"), text(node, "/Spec/Availability")) {
            _ if !["linux", ""].contains(&system) => Some(Obstacle::NotLinux),
            ("ready", "drain") => Some(Obstacle::Drained),
            ("ready", "pause") => Some(Obstacle::Paused),
            ("ready", _) => None,
            _ => Some(Obstacle::Down),
        };
        let architecture = match text(node, "/Description/Platform/Architecture") {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let id = text(node, "/ID");
        let name = Some(text(node, "/Description/Hostname")).filter(|name| !name.is_empty());
        Self {
            id: id.to_owned(),
            name: name.unwrap_or(id).to_owned(),
            address: addresses.find(|ip: &IpAddr| !ip.is_unspecified() && !ip.is_loopback()),
            is_manager: text(node, "/Spec/Role") == "manager",
            architecture: architecture.to_owned(),
            obstacle,
            title: String::new(),
        }
    }

    /// Prints the node's line.
    pub(super) fn say(&self, state: &str) {
        say(&format!("{}   {state}", self.title));
    }
}

/// Returns true if the answer to `/info` is that of a manager.
pub(super) fn is_manager(info: &Value) -> bool {
    info.pointer("/Swarm/ControlAvailable") == Some(&Value::Bool(true))
}

/// Returns true if this process runs in a container of Docker.
pub(super) fn is_in_container() -> bool {
    Path::new("/.dockerenv").exists()
}

/// Returns the names of some nodes, for a sentence.
pub(super) fn names<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> String {
    let names: Vec<&str> = nodes.into_iter().map(|node| node.name.as_str()).collect();
    portolan_command::table::shorten(&names, 5)
}

/// Returns the addresses of some nodes, as arguments of a job.
pub(super) fn addresses<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Vec<String> {
    nodes.into_iter().filter_map(|node| Some(node.address?.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nodes_have_addresses_and_obstacles() {
        let node = |name: &str, system: &str, state: &str, availability: &str| {
            json!({
                "Description": {"Hostname": name, "Platform": {"OS": system, "Architecture": "aarch64"}},
                "Spec": {"Availability": availability},
                "Status": {"State": state, "Addr": "0.0.0.0"},
                "ManagerStatus": {"Addr": "10.0.0.1:2377"},
            })
        };
        let nodes = Node::parse_all(&[
            node("e", "windows", "ready", "active"),
            node("d", "linux", "down", "drain"),
            node("c", "linux", "ready", "drain"),
            node("b", "linux", "ready", "pause"),
            node("a", "linux", "ready", "active"),
        ]);
        let obstacles: Vec<_> = nodes.iter().filter_map(|node| node.obstacle).collect();
        assert_eq!(
            obstacles,
            [Obstacle::Paused, Obstacle::Drained, Obstacle::Down, Obstacle::NotLinux]
        );
        assert_eq!((nodes[0].title.as_str(), &*nodes[0].architecture), ("a   10.0.0.1", "arm64"));
    }
}
