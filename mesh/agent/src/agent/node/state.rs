//! The state that a node keeps over a restart: the declarations made on it, its tasks and its
//! claims.
//!
//! The state is one JSON file in the state directory. Each change replaces the whole file and syncs
//! it before other nodes hear of the change. If the disk is full or read-only, the agent continues
//! with the state in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write},
    net::{IpAddr, Ipv4Addr},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener},
    },
    path::{Path, PathBuf},
};

use ipnetwork::Ipv4Network;
use portolan_model::{
    DockerAddress, Endpoint, MacAddress, Network, NetworkName, Service, ServiceId, Slice, TaskId,
    TaskState,
};
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use super::origin::Origin;
use crate::api::TaskLocator;

const FILE: &str = "node.json";
const FORMAT: u32 = 1;

/// A task that runs on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalTask {
    pub id: TaskId,
    /// The service, or `None` for a namespace that is only attached.
    pub service: Option<ServiceId>,
    pub slot: u32,
    pub weight: u16,
    pub place: TaskLocator,
    /// The start of the process of [`TaskLocator::Pid`], in clock ticks since boot. The kernel may reuse
    /// the PID, so the PID alone does not identify the process.
    #[serde(default)]
    pub pid_started: Option<u64>,
    /// The networks of the task, in the order of its interfaces.
    pub networks: Vec<NetworkName>,
    /// The addresses that the task has been given so far.
    pub endpoints: Vec<Endpoint>,
    /// The stack file that declares the task. Such a task waits for its namespace if that is
    /// missing. Other tasks are removed with their namespace.
    pub file: Option<String>,
    /// Docker's report about the task, or `None` if Docker does not run it.
    #[serde(default)]
    pub docker: Option<DockerTask>,
    /// The last result of the health checks, or `None` before the first. It stays valid over a
    /// restart of the agent.
    #[serde(default)]
    pub healthy: Option<bool>,
    /// The end of the drain, in Unix milliseconds. The task is removed then.
    pub drain_until_ms: Option<u64>,
}

/// A container of Docker's that is a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DockerTask {
    /// The container's name.
    pub name: String,
    /// The last start of the container, in Unix milliseconds.
    pub started_ms: u64,
    /// The endpoints whose addresses and interfaces come from Docker. The agent does not attach
    /// them again.
    pub given: Vec<Endpoint>,
    /// The container's addresses on Docker's own overlay networks.
    #[serde(default)]
    pub addresses: Vec<DockerAddress>,
    /// The state of the task, as far as Docker knows.
    pub state: TaskState,
    /// True if a HEALTHCHECK determines the state.
    pub checked: bool,
    /// The reason why the task is not in rotation.
    pub reason: Option<String>,
}

/// The declarations of this node's Docker engine, by name. Each value is the identity of the engine
/// in its Swarm, or `None` for a declaration of the engine alone. Only the engine that declared
/// something removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DockerDeclared {
    pub services: BTreeMap<ServiceId, Option<String>>,
    pub networks: BTreeMap<NetworkName, Option<String>>,
}

/// The requests of Docker to its network driver on this node, by Docker's identities.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DockerDriverState {
    pub networks: BTreeMap<String, DriverNetwork>,
    /// The endpoints by the first digits of their Docker identity.
    pub endpoints: BTreeMap<TaskId, DriverEndpoint>,
}

/// A network that Docker has created with its network driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriverNetwork {
    pub subnet: Ipv4Network,
    /// The VNI, if the network was created with one. In a Swarm the manager chooses it.
    pub vni: Option<u32>,
}

/// An address that Docker has assigned on a [`DriverNetwork`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriverEndpoint {
    /// Docker's identity of the network.
    pub network: String,
    pub address: Ipv4Addr,
    pub mac: MacAddress,
    /// The creation of the endpoint, in Unix milliseconds.
    pub since_ms: u64,
    /// The place of the container. It is `None` before the container joins and after it leaves.
    pub place: Option<DriverPlace>,
}

/// A container's place on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriverPlace {
    pub network: NetworkName,
    pub netns: PathBuf,
}

/// The slices held on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldSlices {
    pub slices: Vec<Slice>,
    /// The time since which this node has no task on the network, in Unix milliseconds.
    pub unused_since_ms: Option<u64>,
}

/// A declaration of another node that this node repeats, so that its tasks are served without the
/// other node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Repeated {
    /// The record's original bytes. A newer version may have put more into it than this version
    /// knows.
    #[serde(with = "hexadecimal")]
    pub came: Vec<u8>,
    /// The identity of this node's engine in the Swarm that declares it.
    pub swarm: Option<String>,
    /// The time since which nothing on this node uses the declaration, in Unix milliseconds.
    pub unused_since_ms: Option<u64>,
}

mod hexadecimal {
    use std::fmt::Write;

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        let digits = bytes.iter().fold(String::new(), |mut digits, byte| {
            // Writing to a string does not fail.
            let _ = write!(digits, "{byte:02x}");
            digits
        });
        to.serialize_str(&digits)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        let digits = String::deserialize(from)?;
        let pairs = digits.as_bytes().chunks(2);
        let byte = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
        let bytes: Option<Vec<u8>> = pairs.map(byte).collect();
        bytes.ok_or_else(|| {
            D::Error::custom("a record contains other characters than hexadecimal digits")
        })
    }
}

/// Everything that a node remembers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalState {
    format: u32,
    /// The machine that wrote the state.
    #[serde(default)]
    pub origin: Origin,
    /// The start of the node's drain, in Unix milliseconds.
    pub draining_since_ms: Option<u64>,
    /// The declarations that this node publishes: its own and the repeated ones.
    pub services: BTreeMap<ServiceId, Service>,
    pub networks: BTreeMap<NetworkName, Network>,
    /// The repeated declarations, by kind and name.
    #[serde(default)]
    pub repeated: BTreeMap<String, Repeated>,
    /// The published removals, by kind and name, with the time of each in Unix milliseconds.
    pub removals: BTreeMap<String, u64>,
    pub tasks: BTreeMap<TaskId, LocalTask>,
    pub slices: BTreeMap<NetworkName, HeldSlices>,
    /// The names of the cluster's members, including this node.
    #[serde(default)]
    pub nodes: BTreeSet<String>,
    /// The addresses of the other members and of the missing ones, by name. The next agent joins them, because the nodes
    /// in its configuration may not exist any more.
    #[serde(default)]
    pub addresses: BTreeMap<String, IpAddr>,
    /// The members that disappeared, with the time of each in Unix milliseconds.
    #[serde(default)]
    pub missing: BTreeMap<String, u64>,
    /// The declarations of this node's Docker engine.
    #[serde(default)]
    pub docker: DockerDeclared,
    /// The requests of Docker to its network driver.
    #[serde(default)]
    pub driver: DockerDriverState,
    /// The stack files applied at the start: the SHA-256 of the applied text by path.
    pub stack_files: BTreeMap<String, String>,
}

impl Default for LocalState {
    fn default() -> Self {
        Self {
            format: FORMAT,
            origin: Origin::default(),
            draining_since_ms: None,
            services: BTreeMap::new(),
            networks: BTreeMap::new(),
            repeated: BTreeMap::new(),
            removals: BTreeMap::new(),
            tasks: BTreeMap::new(),
            slices: BTreeMap::new(),
            nodes: BTreeSet::new(),
            addresses: BTreeMap::new(),
            missing: BTreeMap::new(),
            docker: DockerDeclared::default(),
            driver: DockerDriverState::default(),
            stack_files: BTreeMap::new(),
        }
    }
}

/// A reason why the state cannot be read or saved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    /// The disk refuses the operation. The previous state is still on it.
    #[error("cannot {operation} {path}")]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is damaged or not a state file.
    #[error("{path} is not a valid state file; restore it, or move it away to start without state")]
    Damaged {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    /// Another agent runs on this directory, or in this network namespace.
    #[error(
        "another agent {0}; stop it first, or give this one its own state directory and network namespace"
    )]
    Busy(String),
    /// A later version wrote the file.
    #[error(
        "{path} was written by a later version of portolan (format {found}, this version supports up to {FORMAT}); install that version, or move the file away"
    )]
    Newer { path: PathBuf, found: u32 },
}

/// The locks that only one agent can hold: on its state directory, and on the links, rules and
/// ports of its network namespace. They are released when the process ends, even if it crashes.
#[derive(Debug)]
pub(crate) struct Exclusive {
    _directory: Option<File>,
    _namespace: UnixListener,
}

/// The state directory.
#[derive(Debug, Clone)]
pub(crate) struct StateDir(PathBuf);

impl StateDir {
    /// Creates a handle. The directory itself is created when something is saved.
    pub(crate) fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Makes sure that no other agent uses the directory or the network namespace.
    pub(crate) fn lock(&self) -> Result<Exclusive, StateError> {
        // Lock the directory itself, because a read-only disk takes no new lock file. If the
        // directory cannot be created, no other agent uses it.
        let made = fs::create_dir_all(&self.0);
        let directory = made.and_then(|()| File::open(&self.0)).ok();
        let lock = |dir| rustix::fs::flock(dir, FlockOperation::NonBlockingLockExclusive);
        if directory.as_ref().is_some_and(|dir| lock(dir).is_err()) {
            let place = format!("runs on the state directory {}", self.0.display());
            return Err(StateError::Busy(place));
        }
        // An abstract socket belongs to its network namespace (unix(7)) and disappears with its
        // process.
        let namespace = SocketAddr::from_abstract_name("portolan agent")
            .and_then(|name| UnixListener::bind_addr(&name))
            .map_err(|_| StateError::Busy("runs in this network namespace".to_owned()))?;
        Ok(Exclusive { _directory: directory, _namespace: namespace })
    }

    /// Removes the agent's files from its state directory, and the directory if it is empty then.
    pub(crate) fn remove(path: &Path) -> Result<(), StateError> {
        for (file, removed) in [
            (path.join(FILE), fs::remove_file(path.join(FILE))),
            // Earlier versions created this file.
            (path.join("lock"), fs::remove_file(path.join("lock"))),
            (path.join("gossip"), fs::remove_dir_all(path.join("gossip"))),
        ] {
            if let Err(error) = removed
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(io_error("remove", &file)(error));
            }
        }
        // The directory may contain files of the user. Then it stays.
        drop(fs::remove_dir(path));
        Ok(())
    }

    /// Returns the last saved state, or the default if there is none.
    pub(crate) fn load(&self) -> Result<LocalState, StateError> {
        let path = self.0.join(FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(LocalState::default()),
            Err(e) => return Err(io_error("read", &path)(e)),
        };
        let format = serde_json::from_slice::<FormatOnly>(&text);
        if let Ok(FormatOnly { format: found }) = format
            && found > FORMAT
        {
            return Err(StateError::Newer { path, found });
        }
        serde_json::from_slice(&text).map_err(|source| StateError::Damaged { path, source })
    }

    /// Saves the state. It is synced to disk when this returns.
    pub(crate) fn save(&self, state: &LocalState) -> Result<(), StateError> {
        let (path, new) = (self.0.join(FILE), self.0.join("node.json.new"));
        let text = serde_json::to_vec_pretty(state)
            .map_err(|source| StateError::Damaged { path: path.clone(), source })?;
        fs::create_dir_all(&self.0).map_err(io_error("create", &self.0))?;
        let written = File::create(&new).and_then(|mut file| {
            file.write_all(&text)?;
            file.sync_all()
        });
        if let Err(error) = written {
            // A partial file would only take space on a full disk.
            drop(fs::remove_file(&new));
            return Err(io_error("write", &new)(error));
        }
        fs::rename(&new, &path).map_err(io_error("replace", &path))?;
        let dir = File::open(&self.0).map_err(io_error("open", &self.0))?;
        dir.sync_all().map_err(io_error("sync", &self.0))
    }
}

#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StateError {
    let path = path.to_owned();
    move |source| StateError::Io { operation, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_state_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::new(&dir.path().join("deep/er"));
        assert_eq!(state_dir.load().unwrap(), LocalState::default());
        let mut state = LocalState::default();
        let service = Service::new("web".parse().unwrap());
        state.services.insert(service.id.clone(), service);
        state_dir.save(&state).unwrap();
        assert_eq!(state_dir.load().unwrap(), state);
    }

    #[test]
    fn a_directory_is_one_agents_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::new(dir.path());
        let first = state_dir.lock().unwrap();
        let second = state_dir.lock().unwrap_err().to_string();
        assert!(second.contains("runs on the state directory"), "{second}");
        let elsewhere = tempfile::tempdir().unwrap();
        let beside = StateDir::new(elsewhere.path()).lock();
        let beside = beside.unwrap_err().to_string();
        assert!(beside.contains("runs in this network namespace"), "{beside}");
        drop(first);
        state_dir.lock().unwrap();
    }

    #[test]
    fn a_damaged_or_newer_file_is_named_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::new(dir.path());
        let path = dir.path().join(FILE);
        fs::write(&path, "{").unwrap();
        assert!(state_dir.load().unwrap_err().to_string().contains("node.json"));
        fs::write(&path, r#"{"format": 9}"#).unwrap();
        assert!(matches!(state_dir.load(), Err(StateError::Newer { found: 9, .. })));
        assert!(path.exists());
    }
}
