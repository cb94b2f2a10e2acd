//! Keeps the lists in the state directory: one file with the index, and one for each content, named after its hash.
//!
//! Contents are written before the index that names them, and removed after it. So after a crash, a node has each list whole, in
//! its old or its new version.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use base::cache;
use list_content::{Content, files};
use portolan_plane::AllowLists;
use serde::{Deserialize, Serialize};

use crate::index::{AllowListIndex, AllowListVersion};

const FILE: &str = "allow-lists.json";
const DIR: &str = "allow-lists";

/// What a node knows about the lists.
#[derive(Debug, Clone, Default)]
pub(crate) struct State {
    pub index: AllowListIndex,
    /// The contents that the node applies, by name. Each stays until the node has all of the next version.
    pub held: BTreeMap<String, Arc<Content>>,
    /// A number that rises with each change.
    pub revision: u64,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct StoredAllowLists {
    versions: AllowListIndex,
    /// The hashes of [`State::held`].
    held: BTreeMap<String, String>,
}

/// The lists that the disk has refused, which a reload hands to the next agent.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnsavedAllowLists {
    versions: AllowListIndex,
    /// The texts of [`State::held`].
    held: BTreeMap<String, String>,
}

/// Writes the states of one agent.
pub(crate) struct Store {
    state_dir: PathBuf,
    /// The last state that was read or written. A damaged file is left alone until there is something to replace it with.
    /// `None` after a failure.
    written: Option<StoredAllowLists>,
    /// The hashes of the contents whose files are intact.
    intact: BTreeSet<String>,
}

impl State {
    pub(crate) fn lists(&self) -> AllowLists {
        self.held
            .iter()
            .map(|(name, content)| (name.clone(), Arc::clone(&content.addresses)))
            .collect()
    }

    /// Returns the lists whose current version the node lacks, each with that version and its hash.
    pub(crate) fn lacking(&self) -> impl Iterator<Item = (&str, &AllowListVersion, &str)> {
        let is_held = |name: &str, hash| self.held.get(name).is_some_and(|held| held.hash == hash);
        self.index.lists().filter(move |(name, _, hash)| !is_held(name, *hash))
    }

    /// Applies a content to each list whose current version it is.
    pub(crate) fn offer(&mut self, content: &Arc<Content>) {
        let lacking = self.lacking().filter(|(.., hash)| *hash == content.hash);
        let names: Vec<String> = lacking.map(|(name, ..)| name.to_owned()).collect();
        for name in names {
            self.held.insert(name, Arc::clone(content));
            self.revision += 1;
        }
    }

    /// Changes the index, and stops applying the lists that it no longer has.
    pub(crate) fn change_index(&mut self, change: impl FnOnce(&mut AllowListIndex)) {
        let before = self.index.clone();
        change(&mut self.index);
        self.held.retain(|name, _| self.index.get(name).is_some());
        self.revision += u64::from(self.index != before);
    }

    pub(crate) fn find(&self, hash: &str) -> Option<&Arc<Content>> {
        self.held.values().find(|content| content.hash == hash)
    }

    fn stored(&self) -> StoredAllowLists {
        let held = self.held.iter().map(|(name, content)| (name.clone(), content.hash.clone()));
        StoredAllowLists { versions: self.index.clone(), held: held.collect() }
    }
}

impl UnsavedAllowLists {
    pub(crate) fn of(state: &State) -> Self {
        let held = state.held.iter().map(|(name, list)| (name.clone(), list.text().to_owned()));
        Self { versions: state.index.clone(), held: held.collect() }
    }

    /// A text that cannot be read counts as a list that the node lacks.
    pub(crate) fn into_state(self) -> State {
        let held = self.held.into_iter();
        let held =
            held.filter_map(|(name, text)| Some((name, Arc::new(Content::parse(text).ok()?))));
        State { index: self.versions, held: held.collect(), revision: 0 }
    }
}

impl Store {
    /// Reads the files. Leaves out each list that cannot be read, and returns the errors.
    pub(crate) fn open(state_dir: &Path) -> (Self, State, Vec<String>) {
        let mut errors = Vec::new();
        let path = state_dir.join(FILE);
        let stored: StoredAllowLists = cache::read(&path).unwrap_or_else(|error| {
            errors.push(format!("cannot read the allow lists in {}: {error}", path.display()));
            StoredAllowLists::default()
        });

        let dir = state_dir.join(DIR);
        let mut state = State { index: stored.versions, ..State::default() };
        for (name, hash) in stored.held {
            if state.index.get(&name).is_none() {
                errors.push(format!("{} has no version of the allow list {name}", path.display()));
                continue;
            }
            match read_content(&dir, &hash) {
                Ok(content) => drop(state.held.insert(name, Arc::new(content))),
                Err(error) => errors.push(format!(
                    "cannot read the allow list {name} in {}: {error}",
                    dir.display()
                )),
            }
        }

        let written = state.stored();
        let intact = written.held.values().cloned().collect();
        (Self { state_dir: state_dir.to_owned(), written: Some(written), intact }, state, errors)
    }

    /// Writes a state if it has changed or lacks a file, and waits for the disk.
    pub(crate) fn write(&mut self, state: &State) -> Result<(), String> {
        let stored = state.stored();
        let dir = self.state_dir.join(DIR);
        self.intact.retain(|hash| files::exists(&dir, hash));
        let is_present = stored.held.values().all(|hash| self.intact.contains(hash))
            && (state.index.is_empty() || self.state_dir.join(FILE).exists());
        if self.written.as_ref() == Some(&stored) && is_present {
            return Ok(());
        }

        self.written = None;
        self.replace(state, &stored).map_err(|error| {
            format!("cannot save the allow lists in {}: {error}", self.state_dir.display())
        })?;
        self.written = Some(stored);
        Ok(())
    }

    fn replace(&mut self, state: &State, stored: &StoredAllowLists) -> io::Result<()> {
        let dir = self.state_dir.join(DIR);
        for content in state.held.values() {
            if !self.intact.contains(&content.hash) {
                files::write(&dir, &content.hash, content)?;
                self.intact.insert(content.hash.clone());
            }
        }
        cache::write(&self.state_dir.join(FILE), stored)?;

        let hashes: Vec<&str> = stored.held.values().map(String::as_str).collect();
        self.intact.retain(|hash| hashes.contains(&hash.as_str()));
        files::retain(&dir, &hashes)
    }
}

pub(crate) fn remove(state_dir: &Path) -> Result<(), String> {
    cache::remove(&state_dir.join(FILE)).and(files::remove(&state_dir.join(DIR)))
}

fn read_content(dir: &Path, hash: &str) -> io::Result<Content> {
    let content = files::read(dir, hash)?;
    // Damage could turn an entry into a wider one.
    if content.hash != hash {
        return Err(io::Error::other("its checksum is wrong"));
    }
    Ok(content)
}
