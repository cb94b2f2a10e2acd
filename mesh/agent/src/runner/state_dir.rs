//! The state directory.
//!
//! The state is one JSON file there. Each change replaces the whole file and syncs it. If the disk is
//! full or read-only, the agent continues with the state in memory. A copy stands in if the file is damaged.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener},
    },
    path::{Path, PathBuf},
};

use portolan_config::{IDENTITY_COPY, IDENTITY_FILE};
use portolan_node::state::{FORMAT, LocalState};
use rustix::fs::FlockOperation;
use serde::Deserialize;

use super::members::MemberFiles;

const FILE: &str = "node.json";
const COPY: &str = "node.json.copy";
const DAMAGED: &str = "node.json.damaged";
const MEMBERS: &str = "members";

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
    #[error(
        "{path} is not a valid state file; restore it, or move it away to start without state; tasks stay attached, and `portolan task add` adds them back to their services"
    )]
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
            let place = format!("is using the state directory {}", self.0.display());
            return Err(StateError::Busy(place));
        }
        // An abstract socket belongs to its network namespace (unix(7)) and disappears with its
        // process.
        let namespace = SocketAddr::from_abstract_name("portolan agent")
            .and_then(|name| UnixListener::bind_addr(&name))
            .map_err(|_| StateError::Busy("is running in this network namespace".to_owned()))?;
        Ok(Exclusive { _directory: directory, _namespace: namespace })
    }

    /// Removes the agent's files from its state directory, and the directory if it is empty then.
    pub(crate) fn remove(path: &Path) -> Result<(), StateError> {
        for (file, removed) in [
            (path.join(FILE), fs::remove_file(path.join(FILE))),
            (path.join(COPY), fs::remove_file(path.join(COPY))),
            (path.join(DAMAGED), fs::remove_file(path.join(DAMAGED))),
            (path.join(IDENTITY_FILE), fs::remove_file(path.join(IDENTITY_FILE))),
            (path.join(IDENTITY_COPY), fs::remove_file(path.join(IDENTITY_COPY))),
            (path.join(MEMBERS), fs::remove_dir_all(path.join(MEMBERS))),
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

    /// Returns the files with the records of other nodes.
    pub(crate) fn members(&self) -> MemberFiles {
        MemberFiles(self.0.join(MEMBERS))
    }

    /// Returns the last saved state, or `None` if there is none. If the copy stands in, also returns a notice.
    pub(crate) fn load(&self) -> Result<Option<(LocalState, Option<String>)>, StateError> {
        match self.read(FILE) {
            Err(error @ (StateError::Damaged { .. } | StateError::Io { .. })) => {
                let copy = self.copy().ok_or(error)?;
                let (path, kept) = (self.0.join(FILE), self.0.join(DAMAGED));
                // The next save replaces the file. The disk may refuse that as well as this.
                drop(fs::copy(&path, &kept));
                let (path, kept) = (path.display(), kept.display());
                let notice = format!(
                    "{path} was damaged and was restored from its backup; the damaged file is kept as {kept}"
                );
                Ok(Some((copy, Some(notice))))
            }
            state => Ok(state?.map(|state| (state, None))),
        }
    }

    /// Returns the state in the copy, if that can be read.
    pub(crate) fn copy(&self) -> Option<LocalState> {
        self.read(COPY).ok().flatten()
    }

    fn read(&self, name: &str) -> Result<Option<LocalState>, StateError> {
        let path = self.0.join(name);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io_error("read", &path)(e)),
        };
        let format = serde_json::from_slice::<FormatOnly>(&text);
        if let Ok(FormatOnly { format: found }) = format
            && found > FORMAT
        {
            return Err(StateError::Newer { path, found });
        }
        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|source| StateError::Damaged { path, source })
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
        dir.sync_all().map_err(io_error("sync", &self.0))?;
        let copy = self.0.join(COPY);
        if fs::write(&new, &text).and_then(|()| fs::rename(&new, &copy)).is_err() {
            // An outdated copy would bring back what was removed.
            drop((fs::remove_file(new), fs::remove_file(copy)));
        }
        Ok(())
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
    use portolan_model::Service;

    use super::*;

    #[test]
    fn saved_state_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::new(&dir.path().join("deep/er"));
        assert_eq!(state_dir.load().unwrap(), None);
        let mut state = LocalState::default();
        let service = Service::new("web".parse().unwrap());
        state.services.insert(service.id.clone(), service.into());
        state_dir.save(&state).unwrap();
        assert_eq!(state_dir.load().unwrap(), Some((state.clone(), None)));

        fs::write(state_dir.0.join(FILE), "{").unwrap();
        let (copy, notice) = state_dir.load().unwrap().unwrap();
        assert_eq!(copy, state);
        assert!(notice.unwrap().contains(DAMAGED));
        assert_eq!(fs::read(state_dir.0.join(DAMAGED)).unwrap(), b"{");
    }

    #[test]
    fn a_directory_is_one_agents_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::new(dir.path());
        let first = state_dir.lock().unwrap();
        let second = state_dir.lock().unwrap_err().to_string();
        assert!(second.contains("is using the state directory"), "{second}");
        let elsewhere = tempfile::tempdir().unwrap();
        let beside = StateDir::new(elsewhere.path()).lock();
        let beside = beside.unwrap_err().to_string();
        assert!(beside.contains("is running in this network namespace"), "{beside}");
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
