//! The current version of each list, as all nodes merge it. This has no clock and no I/O.
//!
//! Of two versions of a list, the greater one wins. A removal is a version too, so a node that has missed it cannot bring the
//! list back.

use std::collections::BTreeMap;

use portolan_model::is_list_name;
use serde::{Deserialize, Serialize};

/// The number of removals that are remembered. The oldest are forgotten first.
pub(crate) const MAX_REMOVALS: usize = 1000;

/// The latest version of each list, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AllowListIndex(BTreeMap<String, AllowListVersion>);

/// The result of one command. The order of the fields decides which version wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AllowListVersion {
    /// `created_ms`, or more if that would not exceed the stamp of the replaced version. So a command wins over every version
    /// that its node knew, whatever the clocks say.
    pub stamp: u64,
    /// The node on which the command ran, and its time there in Unix milliseconds.
    pub node: String,
    pub created_ms: u64,
    /// The hash by which nodes fetch the entries. `None` in a removal.
    pub hash: Option<String>,
    pub entries: usize,
}

impl AllowListIndex {
    /// Returns the lists that exist, each with its version and its hash.
    pub(crate) fn lists(&self) -> impl Iterator<Item = (&str, &AllowListVersion, &str)> {
        self.0
            .iter()
            .filter_map(|(name, version)| Some((name.as_str(), version, version.hash.as_deref()?)))
    }

    /// Returns true if the index knows of no list and no removal.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the version of a list that exists.
    pub(crate) fn get(&self, name: &str) -> Option<&AllowListVersion> {
        self.0.get(name).filter(|version| version.hash.is_some())
    }

    /// Returns the existing list that an unknown name probably means: one typo per three characters, two at most.
    pub(crate) fn similar(&self, name: &str) -> Option<&str> {
        if self.get(name).is_some() {
            return None;
        }

        let name = name.to_ascii_lowercase();
        let close = self.lists().filter_map(|(list, ..)| {
            let typos = strsim::osa_distance(&name, &list.to_ascii_lowercase());
            (typos <= 2 && typos * 3 <= list.len()).then_some((typos, list))
        });
        close.min().map(|(_, list)| list)
    }

    /// Records a command, and raises the version's stamp as far as necessary.
    pub(crate) fn set(&mut self, name: &str, mut version: AllowListVersion) {
        if let Some(replaced) = self.0.get(name) {
            version.stamp = version.stamp.max(replaced.stamp.saturating_add(1));
        }
        self.0.insert(name.to_owned(), version);
        self.forget_old_removals();
    }

    /// Takes the versions that are newer than this index's.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (name, version) in other.0.iter().filter(|(name, _)| is_list_name(name)) {
            if self.0.get(name).is_none_or(|known| known < version) {
                self.0.insert(name.clone(), version.clone());
            }
        }
        self.forget_old_removals();
    }

    /// Returns true if this index has every version of another one, or a newer one.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let mut merged = self.clone();
        merged.merge(other);
        merged == *self
    }

    /// Returns a short text that differs between unequal indexes. It is empty for an empty index.
    pub(crate) fn digest(&self) -> String {
        if self.is_empty() {
            return String::new();
        }
        // Later releases may add fields, but must keep this text.
        let lines = self.0.iter().map(|(name, AllowListVersion { stamp, node, hash, .. })| {
            [name, &stamp.to_string(), node, hash.as_deref().unwrap_or_default(), "\n"].join(" ")
        });
        let mut digest = list_content::hash(&lines.collect::<String>());
        digest.truncate(32);
        digest
    }

    fn forget_old_removals(&mut self) {
        loop {
            let removals = self.0.iter().filter(|(_, version)| version.hash.is_none());
            let is_full = removals.clone().count() > MAX_REMOVALS;
            let oldest = removals.min_by_key(|(_, version)| version.stamp).filter(|_| is_full);
            let Some(name) = oldest.map(|(name, _)| name.clone()) else { return };
            self.0.remove(&name);
        }
    }
}
