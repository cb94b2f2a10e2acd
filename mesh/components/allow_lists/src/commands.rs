//! Carries out `portolan allow`. A refused command changes nothing.

use std::sync::Arc;

use list_content::{Content, MAX_LISTS, check_name};
use portolan_api::{
    AllowListChanged, AllowListRow, AllowListRows, MAX_LIST_ENTRIES, RemoveAllowList,
    ReplaceAllowList,
};
use portolan_model::{NodeId, Snapshot};
use tokio::task::block_in_place;

use crate::{
    NamedLists,
    index::{AllowListIndex, AllowListVersion},
};

/// The most users that a refusal names.
const NAMED_USERS: usize = 5;

impl NamedLists {
    /// Returns the lists with their users.
    pub async fn rows(&self) -> AllowListRows {
        let index = self.state().index;
        if index.lists().next().is_none() {
            return AllowListRows { lists: Vec::new(), unanswered: Vec::new() };
        }

        let (mut users, unanswered) = self.users().await;
        let rows = index.lists().map(|(name, version, _)| AllowListRow {
            name: name.to_owned(),
            entries: version.entries,
            node: version.node.clone(),
            age_s: base::now_ms().saturating_sub(version.created_ms) / 1000,
            users: users.remove(name).unwrap_or_default().into_iter().collect(),
        });
        AllowListRows { lists: rows.collect(), unanswered }
    }

    /// Adds or replaces a list on all nodes.
    pub async fn replace(&self, request: &ReplaceAllowList) -> Result<AllowListChanged, String> {
        let ReplaceAllowList { name, ranges, force } = request;
        check_name(name)?;
        check_synced(&self.inputs.snapshot())?;
        if ranges.is_empty() {
            return Err("the list has no addresses; to remove a list, add --remove".to_owned());
        }
        let content = Arc::new(block_in_place(|| Content::checked(ranges, *force))?);
        let version = self.new_version(Some(&content));

        let mut checked = Ok(());
        self.change(&mut |state| {
            checked = check_size(&state.index, name, version.entries, *force);
            if checked.is_ok() {
                state.change_index(|index| index.set(name, version.clone()));
                state.offer(&content);
            }
        });
        checked?;
        self.spread_version(name, &version).await
    }

    /// Removes a list from all nodes.
    pub async fn remove(&self, request: &RemoveAllowList) -> Result<AllowListChanged, String> {
        let RemoveAllowList { name, force } = request;
        check_name(name)?;
        check_synced(&self.inputs.snapshot())?;
        if self.state().index.get(name).is_none() {
            return Err(format!("there is no allow list {name}; `portolan allow` lists them"));
        }
        if !force {
            self.check_unused(name).await?;
        }

        let version = self.new_version(None);
        self.change(&mut |state| state.change_index(|index| index.set(name, version.clone())));
        self.spread_version(name, &version).await
    }

    /// Returns a line for each list that a worker has loaded, and that only a signer could replace under a restriction.
    pub fn beyond_workers(&self) -> Vec<String> {
        let (index, view) = (self.state().index, self.inputs.view());
        let is_worker =
            |node: &str| view.admitted.roles.workers.contains_key(&NodeId::of_name(node));
        let lists = index.lists().filter(|(_, version, _)| is_worker(&version.node));
        lists
            .map(|(name, version, _)| format!("allow list {name}: made by worker {}", version.node))
            .collect()
    }

    /// Sends a change to all members. Fails if one of them had a later version, which then applies everywhere.
    async fn spread_version(
        &self,
        name: &str,
        version: &AllowListVersion,
    ) -> Result<AllowListChanged, String> {
        let changed = self.spread(name, version.entries).await;
        let index = self.state().index;
        let current = index.lists().find(|(listed, ..)| *listed == name);
        if current.and_then(|(_, current, _)| current.hash.as_ref()) != version.hash.as_ref() {
            return Err(format!(
                "another node changed the allow list {name} too, and its change applies; check `portolan allow`, and try again"
            ));
        }
        Ok(changed)
    }

    async fn check_unused(&self, name: &str) -> Result<(), String> {
        let (users, unanswered) = self.users().await;
        if let Some(users) = users.get(name) {
            let named: Vec<&str> = users.iter().take(NAMED_USERS).map(String::as_str).collect();
            let more = if users.len() > named.len() { " and others" } else { "" };
            return Err(format!(
                "the allow list {name} is used by {}{more}; remove @{name} from `allow` there, or add --force to block its clients",
                named.join(", ")
            ));
        }

        match unanswered.first() {
            Some(node) => Err(format!(
                "cannot tell whether a container on {} uses the allow list {name}: {}; add --force to remove it anyway",
                node.node, node.reason
            )),
            None => Ok(()),
        }
    }

    fn new_version(&self, content: Option<&Content>) -> AllowListVersion {
        let now_ms = base::now_ms();
        AllowListVersion {
            stamp: now_ms,
            node: self.inputs.config.name.clone(),
            created_ms: now_ms,
            hash: content.map(|content| content.hash.clone()),
            entries: content.map_or(0, Content::entries),
        }
    }
}

/// Refuses a change while this node does not know the members and services yet.
fn check_synced(snapshot: &Snapshot) -> Result<(), String> {
    if !snapshot.synced {
        return Err("this node has not heard from the cluster yet; try again, or run `portolan status` to see why".to_owned());
    }
    Ok(())
}

/// Checks the number of entries in a list's next version against the limits, and against the current version.
pub(crate) fn check_size(
    index: &AllowListIndex,
    name: &str,
    entries: usize,
    force: bool,
) -> Result<(), String> {
    let current = index.get(name).map(|version| version.entries);
    if current.is_none() && index.lists().count() >= MAX_LISTS {
        return Err(format!(
            "a cluster can have at most {MAX_LISTS} allow lists; merge some, or remove one with `portolan allow --list NAME --remove`"
        ));
    }

    let current = current.unwrap_or(0);
    let others = index.lists().filter(|(other, ..)| *other != name);
    let total = others.fold(entries, |sum, (_, version, _)| sum.saturating_add(version.entries));
    if total > MAX_LIST_ENTRIES && entries > current {
        return Err(format!(
            "the allow lists would have {total} entries in total, and the limit is {MAX_LIST_ENTRIES} per cluster, so nothing was changed; shorten this list, or remove another"
        ));
    }
    if !force && 2 * entries < current {
        return Err(format!(
            "the allow list {name} would shrink from {current} entries to {entries}, so nothing was changed; check the download, or add --force"
        ));
    }
    Ok(())
}
