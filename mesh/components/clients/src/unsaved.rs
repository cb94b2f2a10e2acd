//! The bans and block lists that the disk has refused, which a reload hands to the next agent.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use list_content::Content;
use serde::{Deserialize, Serialize};

use crate::{
    Clients,
    ledger::Ledger,
    lists::Contents,
    store::{Clocks, StoredBans},
};

/// A whole ledger with its lists.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnsavedBans {
    ledger: StoredBans,
    /// The texts of the block lists, by name.
    lists: BTreeMap<String, String>,
    /// The reason why that agent lacked some bans itself.
    pub(crate) lost: Option<String>,
}

impl Clients {
    /// Returns a function that returns the bans unless the disk has them. It works after the tasks have ended.
    pub fn unsaved(&self, boot: Option<u32>) -> impl FnOnce() -> Option<UnsavedBans> + use<> {
        let (ledger, contents) = (self.ledger.subscribe(), self.contents.subscribe());
        let status = self.status.subscribe();
        move || {
            let (ledger, contents) = (ledger.borrow().clone(), contents.borrow().clone());
            let status = status.borrow().clone();
            let is_saved = [&status.saved, &status.lists_saved]
                .iter()
                .all(|disk| disk.failure.is_none() && disk.revision >= ledger.revision);
            let lists = contents.held.iter().chain(&contents.offered);
            (!is_saved).then(|| UnsavedBans {
                ledger: StoredBans::whole(&ledger, Clocks::read(boot)),
                lists: lists.map(|(name, list)| (name.clone(), list.text().to_owned())).collect(),
                lost: status.lost,
            })
        }
    }
}

impl UnsavedBans {
    /// Adds the bans to those from the disk, and returns the lists. One that cannot be read is fetched again.
    pub(crate) fn add_to(self, ledger: &mut Ledger, state_dir: &Path, now: Clocks) -> Contents {
        self.ledger.add_to(ledger, now);
        ledger.expire(now.monotonic_ms);

        let lists = self.lists.into_iter();
        let held =
            lists.filter_map(|(name, text)| Some((name, Arc::new(Content::parse(text).ok()?))));
        Contents { held: held.collect(), ..Contents::load(state_dir, ledger) }
    }
}
