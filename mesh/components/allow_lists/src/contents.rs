//! Fetches the entries of the versions that the index names, and saves each change.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use base::cache::PRESENCE_INTERVAL;
use list_content::Content;
use peers::Request;
use serde::{Deserialize, Serialize};
use tokio::{task::block_in_place, time::timeout};

use crate::{NamedLists, store::Store};

/// The wait after a list could not be fetched or saved.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Asks for a part of an allow list's text.
#[derive(Debug, Serialize, Deserialize)]
pub struct AllowListPageRequest {
    hash: String,
    offset: usize,
}

impl Request for AllowListPageRequest {
    const NAME: &'static str = "allow_list_page";
    /// The part, which is empty at the end. `None` if the node lacks that version.
    type Response = Option<String>;
}

impl NamedLists {
    /// Answers another node.
    pub fn page(&self, request: &AllowListPageRequest) -> Option<String> {
        self.state.borrow().find(&request.hash)?.page(request.offset).map(str::to_owned)
    }

    pub(crate) async fn fetch_contents(self) {
        let mut changes = self.state.subscribe();
        loop {
            let state = changes.borrow_and_update().clone();
            let mut failures = BTreeMap::new();
            for (name, version, hash) in state.lacking() {
                match self.content(hash, &version.node).await {
                    Ok(content) => self.change(&mut |state| state.offer(&content)),
                    Err(reason) => {
                        drop(failures.insert(name.to_owned(), (version.clone(), reason)));
                    }
                }
            }
            // This would keep replaced lists in memory until the next change.
            drop(state);

            let wait = if failures.is_empty() { Duration::MAX } else { RETRY_DELAY };
            self.progress.send_modify(|progress| progress.unfetched = failures);
            drop(timeout(wait, changes.changed()).await);
        }
    }

    pub(crate) async fn save(self, mut store: Store) {
        let mut changes = self.state.subscribe();
        loop {
            let state = changes.borrow_and_update().clone();
            let result = block_in_place(|| store.write(&state));

            let wait = if result.is_ok() { PRESENCE_INTERVAL } else { RETRY_DELAY };
            self.progress.send_modify(|progress| progress.saved = Some((state.revision, result)));
            drop(state);
            drop(timeout(wait, changes.changed()).await);
        }
    }

    /// Returns a content from this node or from a member. Its hash is checked, so even a restricted worker may send it.
    async fn content(&self, hash: &str, author: &str) -> Result<Arc<Content>, String> {
        if let Some(content) = self.state.borrow().find(hash) {
            return Ok(Arc::clone(content));
        }

        let (mut sources, _) = self.members();
        sources.sort_by_key(|member| member.name != author);
        let request = |hash, offset| AllowListPageRequest { hash, offset };
        let content = list_content::fetch(&self.peers, &sources, hash, request).await?;
        content.map(Arc::new).ok_or_else(|| "no reachable member has its entries".to_owned())
    }
}
