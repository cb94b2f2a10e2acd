//! The copy of the packet filter from which the boot unit and the next agent restore it.

use std::path::{Path, PathBuf};

use base::cache::Stored;
use portolan_netfilter::{Chain, Definition, parse_chains};
use portolan_plane::AllowLists;
use serde::{Deserialize, Serialize};

use crate::{
    allow_table::{AllowTable, TABLE},
    tables::Closed,
};

/// The contents of `boot-filter.json`. The bans themselves are in the files of the component `clients`. Later versions read
/// this JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredFilter {
    /// The boot in which it was written.
    pub boot: Option<u32>,
    /// The script of the table with the allow lists. The sets of named lists are empty, so they allow nobody
    /// until they are filled.
    pub allow_lists: String,
    /// The chains of the tables for bans and block lists.
    pub ban_chains: String,
    /// Those of the two tables that had addresses. `None` in a file of 0.7, which has chains only while somebody is banned.
    pub ban_tables: Option<Vec<String>>,
}

impl StoredFilter {
    /// Returns the file's path, and that of its second copy.
    pub fn paths(state_dir: &Path) -> [PathBuf; 2] {
        ["boot-filter.json", "boot-filter.json.copy"].map(|name| state_dir.join(name))
    }

    /// Reads the file, or else its copy.
    pub fn read(state_dir: &Path) -> Stored<Self> {
        let [file, copy] = Self::paths(state_dir).map(|path| match Stored::<Self>::read(&path) {
            Stored::Intact(filter) if !filter.is_valid() => {
                Stored::Damaged(format!("{} has no valid rules for {TABLE}", path.display()))
            }
            stored => stored,
        });
        file.or(copy)
    }

    /// Describes the filter for the next boot.
    pub fn new(closed: &Closed, ban_tables: Vec<String>, boot: Option<u32>) -> Self {
        let table =
            AllowTable::new(closed.allow_at_boot.clone(), &AllowLists::default()).definition();
        Self {
            boot,
            allow_lists: table.as_ref().map(Definition::script).unwrap_or_default(),
            ban_chains: closed.bans.iter().map(Chain::to_string).collect(),
            ban_tables: Some(ban_tables),
        }
    }

    /// Returns true if it keeps any client out.
    pub fn restricts(&self) -> bool {
        let has_bans = self.ban_tables.as_ref().is_none_or(|tables| !tables.is_empty());
        !self.allow_lists.is_empty() || (has_bans && !self.ban_chains.is_empty())
    }

    fn is_valid(&self) -> bool {
        let scripts = [&self.allow_lists, &self.ban_chains];
        scripts.iter().all(|script| script.is_empty() || !parse_chains(script).is_empty())
    }
}
