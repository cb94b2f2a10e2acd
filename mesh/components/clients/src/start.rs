//! The bans of a starting agent. It serves no client before it has the stored ones, and no port that it learns from the
//! cluster before it has the cluster's.

use std::{
    hash::{BuildHasher, RandomState},
    path::Path,
    sync::Arc,
    time::Duration,
};

use entrances::{LedgerState, StoredFilter};
use portolan_gossip::{Member, View};
use portolan_model::NodeId;
use portolan_netfilter::{Chain, Definition};
use portolan_plane::BanList;
use tokio::{sync::watch, time::timeout};

use crate::{
    Clients, DIGEST_KEY, Digest, UnsavedBans,
    enforce::Compiler,
    exempt::Spared,
    filter::{Banned, Filter},
    inherited::Inherited,
    ledger::Ledger,
    lists::Contents,
    store,
};

/// The time after which a node serves without the cluster's bans. It then reports the members whose bans differ.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for a node that has stored bans, and so lacks only the latest. It may already serve, and has to follow the cluster.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which the next member is asked.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The bans and block lists that the last agent has stored.
pub struct SavedBans {
    pub(crate) boot: Option<u32>,
    pub(crate) ledger: Ledger,
    pub(crate) contents: Contents,
    /// The reason why some could not be read.
    pub(crate) lost: Option<String>,
    pub(crate) state: LedgerState,
    /// True if the last agent ran before this boot.
    has_booted: bool,
    pub(crate) compiler: Compiler,
    /// The bans and lists in the form that the planes take.
    pub list: Arc<BanList>,
}

/// Tells if the planes have the bans of the cluster that the node has met.
#[derive(Debug)]
pub struct CatchUp(pub(crate) watch::Receiver<bool>);

impl SavedBans {
    /// Reads the files. `boot` changes when the machine boots. Adds the bans that the last agent left `unsaved`.
    pub fn load(state_dir: &Path, boot: Option<u32>, unsaved: Option<UnsavedBans>) -> Self {
        // The keys of this hasher are random.
        let mut ledger = Ledger::new(RandomState::new().hash_one(base::now_ms()));
        let filter = StoredFilter::read(state_dir).value().cloned();
        let has_booted = filter.as_ref().is_some_and(|filter| filter.boot != boot);
        let had_bans =
            filter.and_then(|filter| filter.ban_tables).is_some_and(|tables| !tables.is_empty());
        let missing = || {
            format!("{} has no bans.json, so this node's bans may be missing", state_dir.display())
        };

        let now = store::Clocks::read(boot);
        let (mut state, mut lost) = match store::load(state_dir, &mut ledger, now) {
            Ok(true) => (LedgerState::Remembered, None),
            Ok(false) => (LedgerState::Lost, had_bans.then(missing)),
            Err(reason) => (LedgerState::Lost, Some(reason)),
        };
        let contents = if let Some(mut unsaved) = unsaved {
            // The last agent knew more than the disk does.
            lost = unsaved.lost.take();
            state = if lost.is_some() { LedgerState::Lost } else { LedgerState::Remembered };
            unsaved.add_to(&mut ledger, state_dir, now)
        } else {
            Contents::load(state_dir, &ledger)
        };
        let mut compiler = Compiler::default();
        let list =
            compiler.compile(&ledger, &contents, Spared::stored(&ledger)).unwrap_or_default();
        Self { boot, ledger, contents, lost, state, has_booted, compiler, list: Arc::new(list) }
    }

    /// Reads the bans that only the kernel remembers. Blocks.
    pub(crate) fn inherited(&self) -> Inherited {
        let is_lost = self.state == LedgerState::Lost;
        // After a boot, the kernel has only what came from these files, or from a ruleset that was saved long ago.
        if self.has_booted && !is_lost {
            return Inherited::default();
        }
        // A ledger without lists may have replaced a damaged one.
        let may_lack_lists =
            is_lost || self.ledger.lists().is_empty() || !self.contents.has_all(&self.ledger);
        Inherited::read(&self.ledger, may_lack_lists.then(|| &**self.list.listed()))
    }

    /// Returns the reason why some bans could not be read.
    pub fn failure(&self) -> Option<&str> {
        self.lost.as_deref()
    }

    /// Returns the names of the block lists whose files are missing, damaged or outdated.
    pub fn unreadable_lists(&self) -> impl Iterator<Item = &str> {
        let lists = self.ledger.lists().into_iter();
        let unreadable = lists.filter(|(name, version)| {
            self.contents.held.get(*name).is_none_or(|held| held.hash != version.hash)
        });
        unreadable.map(|(name, _)| name)
    }

    /// Returns those of the tables for bans and block lists that are needed. Each ban has the time that it has left now.
    pub fn tables(&self, chains: &[Chain]) -> impl Iterator<Item = Definition> {
        Banned::both(&self.list).into_iter().filter_map(|(table, banned)| {
            Filter::definition(table, &banned, chains, base::monotonic_ms())
        })
    }
}

impl CatchUp {
    /// Returns true if the node must not use the records of a view yet, because it may lack their members' bans.
    pub fn delays(&self, view: &View) -> bool {
        !*self.0.borrow() && with_bans(view).next().is_some()
    }

    /// Waits until no view is delayed any more. A second call never returns. Dropping the future loses nothing.
    pub async fn ended(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Clients {
    /// Returns true if a member may have later bans or block lists than the planes of this node.
    pub fn may_lag(&self) -> bool {
        let (view, own) = (self.inputs.view(), *self.digest.borrow());
        let revision = self.ledger.borrow().revision;
        with_bans(&view).any(|(_, theirs)| theirs != own) || self.in_planes.borrow().sent < revision
    }

    /// Waits for the first contact with other members, and takes their bans.
    pub(crate) async fn catch_up(mut self, stored_revision: u64) {
        let is_new = self.digest.borrow().is_empty();
        let has_contact = |view: &Arc<View>| {
            with_bans(view).next().is_some() || view.synced && others(view).next().is_some()
        };
        let view = self.inputs.members.wait_for(has_contact).await.map(|view| Arc::clone(&view));
        let limit = if is_new { CATCH_UP_TIMEOUT } else { RENEWAL_TIMEOUT };
        if let Ok(view) = view
            && timeout(limit, self.take_bans(&view, stored_revision)).await.is_err()
        {
            tracing::warn!(
                "this node may be serving without some of the cluster's bans or block lists, because no member sent them in time"
            );
        }
        self.has_caught_up.send_replace(true);
    }

    async fn take_bans(&self, view: &View, stored_revision: u64) {
        let own = self.ledger().digest();
        // A restricted worker is believed only about its own bans.
        let is_trusted =
            |member: &Member| view.admitted.roles.trusts(NodeId::of_name(&member.name));
        let (equal, mut differing): (Vec<_>, Vec<_>) =
            with_bans(view).partition(|(_, theirs)| *theirs == own);
        differing.sort_by_key(|(member, _)| !is_trusted(member));
        let mut is_informed =
            differing.is_empty() || equal.iter().any(|(member, _)| is_trusted(member));
        for (member, _) in &differing {
            is_informed =
                is_informed || timeout(EXCHANGE_TIMEOUT, self.exchange(member)).await == Ok(Ok(()));
        }
        if !is_informed {
            // A member that this node cannot dial may still dial this node.
            drop(self.digest().wait_for(|now| *now != own).await);
        }
        let revision = self.ledger().revision;
        if revision != stored_revision {
            drop(self.in_planes.subscribe().wait_for(|planes| planes.sent >= revision).await);
        }
    }
}

/// Returns the other living members whose records have come, each with its digest if it has any bans.
fn others(view: &View) -> impl Iterator<Item = (&Member, Option<Digest>)> {
    let living =
        view.members.iter().filter(|(id, member)| **id != view.me && member.state.is_active());
    living.filter_map(|(id, member)| {
        let records = &view.owners.get(id)?.records;
        (!records.is_empty())
            .then(|| (member, records.get(DIGEST_KEY).map(|bytes| Digest::decode(bytes))))
    })
}

fn with_bans(view: &View) -> impl Iterator<Item = (&Member, Digest)> {
    others(view).filter_map(|(member, digest)| Some((member, digest?)))
}
