//! The entries of block lists. The ledger names each list's version. This fetches its entries from a member, and keeps them in
//! one file for each list. A node applies the earlier version of a list until it has the whole new one.

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use base::cache;
use list_content::{Content, files};
use peers::Request;
use serde::{Deserialize, Serialize};
use tokio::{task::block_in_place, time::timeout};

use crate::{
    Clients,
    ledger::{Ledger, ListVersion},
    report::Progress,
};

/// The directory of the lists, in the state directory.
const DIR: &str = "lists";
/// The wait after a list could not be fetched or saved.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// The contents that this node has, by the names of their lists.
#[derive(Debug, Clone, Default)]
pub(crate) struct Contents {
    /// The lists to apply.
    pub held: BTreeMap<String, Arc<Content>>,
    /// The revision of the ledger for which `held` was last brought up to date.
    pub revision: u64,
    /// The new versions that commands on this node have brought. This changes only while the ledger is locked.
    pub offered: BTreeMap<String, Arc<Content>>,
    /// The hashes of the files at the agent's start, by the names of their lists.
    pub on_disk: BTreeMap<String, String>,
}

/// Asks for a part of a list's text.
#[derive(Debug, Serialize, Deserialize)]
pub struct BlockListRequest {
    hash: String,
    offset: usize,
}

impl Request for BlockListRequest {
    const NAME: &'static str = "block_list";
    /// The part, which is empty at the end. `None` if the node lacks that version.
    type Response = Option<String>;
}

impl Contents {
    /// Reads the files of a ledger's lists. A list whose file is missing or damaged is fetched again.
    pub(crate) fn load(state_dir: &Path, ledger: &Ledger) -> Self {
        let held = ledger.lists().into_keys().filter_map(|name| {
            let content = files::read(&state_dir.join(DIR), name).ok()?;
            Some((name.to_owned(), Arc::new(content)))
        });
        let held = held.collect();
        Self { on_disk: hashes(&held), held, ..Self::default() }
    }

    /// Returns true if these are the current entries of all lists in a ledger.
    pub(crate) fn has_all(&self, ledger: &Ledger) -> bool {
        let mut lists = ledger.lists().into_iter();
        lists.all(|(name, version)| {
            self.held.get(name).is_some_and(|held| held.hash == version.hash)
        })
    }

    fn find(&self, hash: &str) -> Option<Arc<Content>> {
        self.held.values().chain(self.offered.values()).find(|it| it.hash == hash).cloned()
    }
}

impl Clients {
    /// Answers another node.
    pub fn list_page(&self, request: &BlockListRequest) -> Option<String> {
        let content = self.contents.borrow().find(&request.hash)?;
        content.page(request.offset).map(str::to_owned)
    }

    /// Gets and saves the contents of the ledger's lists, and removes the others.
    pub(crate) async fn follow_lists(self) {
        let mut changes = self.ledger.subscribe();
        let mut saved = self.contents.borrow().on_disk.clone();
        let dir = self.inputs.config.state_dir.join(DIR);
        let mut is_tidy = false;
        loop {
            let ledger = changes.borrow_and_update().clone();
            let mut held = self.contents.borrow().held.clone();
            let wanted = ledger.lists();
            held.retain(|name, _| wanted.contains_key(name.as_str()));
            let mut missing = None;
            for version in wanted.into_values() {
                match self.content_of(version).await {
                    Ok(content) => drop(held.insert(version.name.clone(), content)),
                    Err(reason) => missing = Some(lacks(version, &held, &reason)),
                }
            }
            self.hold(held.clone(), ledger.revision);

            let mut unsaved = None;
            block_in_place(|| saved.retain(|name, _| files::exists(&dir, name)));
            if !is_tidy || saved != hashes(&held) {
                let state_dir = &self.inputs.config.state_dir;
                unsaved = block_in_place(|| save(state_dir, &held, &mut saved)).err();
                is_tidy = unsaved.is_none();
            }
            let has_failed = missing.is_some() || unsaved.is_some();
            self.status.send_modify(|it| {
                let revision = ledger.revision;
                it.lists_fetched.advance(Progress { revision, failure: missing });
                it.lists_saved.advance(Progress { revision, failure: unsaved });
            });
            let wait = if has_failed { RETRY_DELAY } else { cache::PRESENCE_INTERVAL };
            while timeout(wait, changes.changed()).await.is_err()
                && !has_failed
                && block_in_place(|| saved.keys().all(|name| files::exists(&dir, name)))
            {
            }
        }
    }

    /// Publishes the lists to apply, and drops the offers that are of no more use.
    fn hold(&self, held: BTreeMap<String, Arc<Content>>, revision: u64) {
        let ledger = self.ledger.borrow();
        let wanted = ledger.lists();
        self.contents.send_modify(|contents| {
            contents.offered.retain(|name, offer| {
                wanted.get(name.as_str()).is_some_and(|it| it.hash == offer.hash)
                    && held.get(name).is_none_or(|it| it.hash != offer.hash)
            });
            contents.held = held;
            contents.revision = revision;
        });
    }

    /// Returns the contents of a version, from this node or from the first member that has them.
    async fn content_of(&self, version: &ListVersion) -> Result<Arc<Content>, String> {
        if let Some(content) = self.contents.borrow().find(&version.hash) {
            return Ok(content);
        }
        let (mut sources, _) = self.members();
        sources.sort_by_key(|it| it.name != version.node);
        let request = |hash, offset| BlockListRequest { hash, offset };
        let content = list_content::fetch(&self.peers, &sources, &version.hash, request).await?;
        content.map(Arc::new).ok_or_else(|| {
            format!(
                "no reachable member has it; run `portolan ban --list {} -f FILE` again",
                version.name
            )
        })
    }
}

fn hashes(held: &BTreeMap<String, Arc<Content>>) -> BTreeMap<String, String> {
    held.iter().map(|(name, list)| (name.clone(), list.hash.clone())).collect()
}

/// Removes the files of all lists.
pub(crate) fn remove(state_dir: &Path) -> Result<(), String> {
    files::remove(&state_dir.join(DIR))
}

/// Writes the lists whose hashes differ from those in `saved`, and removes all other files.
fn save(
    state_dir: &Path,
    held: &BTreeMap<String, Arc<Content>>,
    saved: &mut BTreeMap<String, String>,
) -> Result<(), String> {
    saved.retain(|name, _| held.contains_key(name));
    let dir = state_dir.join(DIR);
    let mut write = || {
        for (name, content) in held {
            if saved.get(name) != Some(&content.hash) {
                files::write(&dir, name, content)?;
                saved.insert(name.clone(), content.hash.clone());
            }
        }
        files::retain(&dir, &held.keys().map(String::as_str).collect::<Vec<_>>())
    };
    write().map_err(|error: io::Error| {
        format!("cannot save the block lists in {}: {error}", dir.display())
    })
}

fn lacks(version: &ListVersion, held: &BTreeMap<String, Arc<Content>>, reason: &str) -> String {
    let effect = if held.contains_key(&version.name) {
        "its previous version still applies"
    } else {
        "it may not be enforced"
    };
    format!("cannot fetch the block list {}, so {effect} on this node: {reason}", version.name)
}
