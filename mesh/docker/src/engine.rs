//! Clients of the engine's API, which is HTTP over a unix socket. Only [`Control`] changes anything.

mod container;
mod control;
mod dns_clients;
mod dns_setting;
mod event;
mod http;
mod nodes;
mod overlays;
mod running;
mod swarm_tasks;
mod task_errors;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use portolan_model::Remedy;
use serde_json::Value;

use crate::observed::{Engine, Swarm, read};

pub use control::Control;
pub use dns_clients::dns_clients;
pub use dns_setting::dns_setting;
pub(crate) use event::{Change, Event, Events};
pub use nodes::{ListedNode, NodeLookup};
pub use overlays::{OverlayEndpoints, OverlayUse, overlay_endpoints, overlay_use};
pub use running::running_containers;
pub use swarm_tasks::{SwarmTask, swarm_tasks};
pub use task_errors::task_errors;

/// The preferred version of the API, which is that of Docker 20.10 from December 2020.
const API: (u32, u32) = (1, 41);
/// The first version of the API in which `/info` names the firewall back end.
const INFO_API: (u32, u32) = (1, 49);
/// The timeout of an answer. Answers usually take a millisecond, and up to a second while a
/// container starts.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why the engine cannot be asked or does not answer.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// There is no engine at the socket, or the user may not access it.
    #[error("no Docker engine at {}: {}", .socket.display(), unreachable_because(.source))]
    Unreachable {
        /// The socket.
        socket: PathBuf,
        /// The error of the connection attempt.
        source: io::Error,
    },
    /// The engine supports no version of the API that this client understands.
    #[error(
        "the {product} engine at {} is too old: it supports API version {api}, but Portolan needs {}.{}; install {product} {release} or later",
        .socket.display(), API.0, API.1
    )]
    TooOld {
        /// The socket.
        socket: PathBuf,
        /// The latest version that it supports.
        api: String,
        /// `Docker` or `Podman`.
        product: &'static str,
        /// The product's first release that is recent enough.
        release: &'static str,
    },
    /// The program at the socket is not a Docker engine.
    #[error(
        "the program at {} is not a Docker engine; give the engine's socket with --docker PATH",
        .0.display()
    )]
    NoEngine(PathBuf),
    /// The engine refused a request.
    #[error("the Docker engine refused {path} ({status}): {message}")]
    Refused {
        /// The requested path.
        path: String,
        /// The HTTP status.
        status: u16,
        /// The engine's message.
        message: String,
    },
    /// The engine did not answer in time.
    #[error("the Docker engine did not answer {path} within {} s", .after.as_secs())]
    Silent {
        /// The requested path.
        path: String,
        /// The timeout.
        after: Duration,
    },
    /// The connection broke, or the answer was not understood.
    #[error("cannot read the Docker engine's answer to {path}")]
    Broken {
        /// The requested path.
        path: String,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The stream of events has ended. This happens when the engine stops.
    #[error("the Docker engine closed its event stream; it is restarting or has stopped")]
    Ended,
}

impl EngineError {
    /// Returns true if the socket does not exist.
    pub(crate) fn finds_no_socket(&self) -> bool {
        matches!(self, Self::Unreachable { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Returns true if the engine reports that the object does not exist.
    pub(crate) fn is_absent(&self) -> bool {
        matches!(self, Self::Refused { status: 404, .. })
    }
}

/// Returns the role of an engine in its Swarm, or `None` if it is in none.
///
/// # Errors
/// The engine cannot be asked, or does not answer.
pub async fn own_swarm(socket: &Path) -> Result<Option<Swarm>, EngineError> {
    let info = Client::connect(socket).await?.info().await?;
    let engine = read::<Engine>(info).ok();
    Ok(engine.and_then(|engine| engine.swarm))
}

/// Returns true if an answer to `/version` comes from Podman.
fn is_podman(version: &Value) -> bool {
    let components = version.get("Components").and_then(Value::as_array).into_iter().flatten();
    let mut names = components.filter_map(|component| component.get("Name")?.as_str());
    names.any(|name| name.starts_with("Podman"))
}

fn unreachable_because(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => {
            "the socket does not exist; start Docker, or give its socket with --docker PATH"
                .to_owned()
        }
        io::ErrorKind::ConnectionRefused => {
            format!("nothing is listening on the socket; {}", Remedy::StartDocker)
        }
        io::ErrorKind::PermissionDenied => {
            "permission denied; run the agent as root, or as a member of the docker group"
                .to_owned()
        }
        _ => error.to_string(),
    }
}

/// A client of one engine. Each request has its own connection, so that a slow answer does not
/// delay others.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    socket: PathBuf,
    /// The prefix of all paths, such as `/v1.41`.
    prefix: String,
    /// The prefix of `/info`, which may have a later version.
    info_prefix: String,
    is_podman: bool,
    images: container::ImageLabels,
}

impl Client {
    /// Asks the engine which versions of the API it supports, and chooses one.
    pub(crate) async fn connect(socket: &Path) -> Result<Self, EngineError> {
        let mut client = Self {
            socket: socket.to_owned(),
            prefix: String::new(),
            info_prefix: String::new(),
            is_podman: false,
            images: container::ImageLabels::default(),
        };
        let answer = client.get("/version").await?;
        let version = |key: &str| {
            let (major, minor) = answer.get(key)?.as_str()?.split_once('.')?;
            Some((major.parse().ok()?, minor.parse().ok()?))
        };
        let Some(latest) = version("ApiVersion") else {
            return Err(EngineError::NoEngine(client.socket));
        };
        client.is_podman = is_podman(&answer);
        if latest < API {
            let (product, release) =
                if client.is_podman { ("Podman", "4.2") } else { ("Docker", "20.10") };
            return Err(EngineError::TooOld {
                socket: client.socket,
                api: format!("{}.{}", latest.0, latest.1),
                product,
                release,
            });
        }

        let oldest = version("MinAPIVersion").unwrap_or(API).max(API);
        let for_info = if latest >= INFO_API { oldest.max(INFO_API) } else { oldest };
        let prefix = |(major, minor): (u32, u32)| format!("/v{major}.{minor}");
        client.prefix = prefix(oldest);
        client.info_prefix = prefix(for_info);
        Ok(client)
    }

    /// Requests a path of the engine's API.
    pub(crate) async fn get(&self, path: &str) -> Result<Value, EngineError> {
        self.get_with(&self.prefix, path).await
    }

    /// Returns the engine's description of itself.
    pub(crate) async fn info(&self) -> Result<Value, EngineError> {
        self.get_with(&self.info_prefix, "/info").await
    }

    async fn get_with(&self, prefix: &str, path: &str) -> Result<Value, EngineError> {
        let full = format!("{prefix}{path}");
        let answer = tokio::time::timeout(TIMEOUT, http::get(&self.socket, &full));
        match answer.await {
            Ok(answer) => answer,
            Err(_) => Err(EngineError::Silent { path: path.to_owned(), after: TIMEOUT }),
        }
    }

    /// Returns the tasks of one node of the Swarm.
    pub(crate) async fn tasks_of(&self, node: &str) -> Result<Value, EngineError> {
        let filters = serde_json::json!({ "node": [node] }).to_string();
        self.get(&format!("/tasks?filters={}", http::escape(&filters))).await
    }

    /// Returns the tasks of some services on all nodes, including those that have ended.
    pub(crate) async fn tasks_of_services(&self, ids: &[String]) -> Result<Value, EngineError> {
        // An empty filter would match all tasks.
        if ids.is_empty() {
            return Ok(Value::Null);
        }
        let filters = serde_json::json!({ "service": ids }).to_string();
        self.get(&format!("/tasks?filters={}", http::escape(&filters))).await
    }

    /// Returns the Swarm's networks, as far as this node knows them. This is the cheapest request
    /// for an engine, and no engine logs it.
    pub(crate) async fn swarm_networks(&self) -> Result<Value, EngineError> {
        let filters = serde_json::json!({ "scope": ["swarm"] }).to_string();
        self.get(&format!("/networks?filters={}", http::escape(&filters))).await
    }

    /// Follows the events from now on, or from the time of the last event, in nanoseconds.
    pub(crate) async fn events(&self, since_ns: Option<u64>) -> Result<Events, EngineError> {
        let opened = Events::open(&self.socket, &self.prefix, since_ns);
        match tokio::time::timeout(TIMEOUT, opened).await {
            Ok(opened) => opened,
            Err(_) => Err(EngineError::Silent { path: "/events".into(), after: TIMEOUT }),
        }
    }
}
