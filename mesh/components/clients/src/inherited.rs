//! The bans that an earlier agent left in the kernel, but that the stored files lack. [`InheritedBans`] decides how long they
//! stay in force.

use std::{sync::Arc, time::Duration};

use entrances::{BANS_TABLE, InheritedBans, LedgerState};
use ipnetwork::IpNetwork;
use portolan_api::{Ban, ReplaceBlockList};
use portolan_gossip::Member;
use portolan_model::NodeId;
use portolan_netfilter::{BLOCK_LISTS_TABLE, ListedRange, list_ranges};
use portolan_plane::Clients as Addresses;

use crate::{
    Clients, DIGEST_KEY,
    ledger::{Delta, Ledger, NEVER},
    monotonic_ms,
};

/// The name of the block list that takes the inherited entries, and the reason of all that is adopted.
const RECOVERED: &str = "recovered";
/// How long a node without `join` addresses waits to be contacted. Each other node tries one of its missing
/// `join` addresses every 5 to 15 s, so the wait can be too short if several of those are dead.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Inherited {
    /// Each ban with its end.
    pub bans: Vec<(IpNetwork, u64)>,
    /// The entries of all block lists.
    pub listed: Arc<Addresses>,
    /// True if a table could not be read, so that bans may have been lost.
    is_partial: bool,
}

impl Inherited {
    /// Reads what the kernel bans beyond a ledger. Reading long block lists takes seconds, so this reads them only to
    /// complete the `listed` entries, if any are given. Blocks.
    pub(crate) fn read(ledger: &Ledger, listed: Option<&Addresses>) -> Self {
        let mut is_partial = false;
        let mut read = |table: &str| -> Vec<ListedRange> {
            list_ranges(table).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the previous agent's bans from {table}");
                is_partial = true;
                Vec::new()
            })
        };
        let addresses = |[first, last]: [std::net::IpAddr; 2]| Addresses::range(first, last);

        let known: Addresses = ledger.bans().map(|(ban, _)| ban.range).collect();
        let mut bans = Vec::new();
        for (range, left) in read(BANS_TABLE) {
            // The kernel rounds a ban's time up, so one that is about to expire has probably ended.
            let end = match left.map(|left| left.as_secs()) {
                None => NEVER,
                Some(0 | 1) => continue,
                Some(seconds) => monotonic_ms() + seconds * 1000,
            };
            let unknown = addresses(range).less(&known).prefixes();
            bans.extend(unknown.into_iter().map(|prefix| (prefix, end)));
        }

        let listed = listed.map(|known| {
            let entries = read(BLOCK_LISTS_TABLE).into_iter().map(|(range, _)| addresses(range));
            entries.collect::<Addresses>().less(known)
        });
        Self { bans, listed: Arc::new(listed.unwrap_or_default()), is_partial }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bans.is_empty() && self.listed.is_empty()
    }
}

impl Clients {
    /// Drops or adopts inherited bans if there is evidence for it. `has_all_lists` is true if the node has the entries of all
    /// block lists in the ledger.
    pub(crate) fn review_inherited(
        &self,
        inherited: &mut Inherited,
        ledger: LedgerState,
        has_all_lists: bool,
    ) {
        let now = monotonic_ms();
        inherited.bans.retain(|(_, end)| *end > now);
        if inherited.is_empty() {
            return;
        }

        let (active, down) = self.members();
        let view = self.inputs.view();
        let has_no_ledger = |member: &Member| {
            let records =
                view.owners.get(&NodeId::of_name(&member.name)).map(|owner| &owner.records);
            records.is_some_and(|records| !records.is_empty() && records.get(DIGEST_KEY).is_none())
        };
        // A node that lost its whole state knows no member until it has joined again.
        let is_cut_off = active.is_empty()
            && (self.inputs.expects_members() || self.started.elapsed() < CONTACT_TIMEOUT);
        let is_alone =
            view.synced && !is_cut_off && down.is_empty() && active.iter().all(has_no_ledger);
        match InheritedBans::decide(ledger, is_alone) {
            InheritedBans::Keep => {}
            InheritedBans::Adopt => self.adopt(inherited, ledger),
            InheritedBans::Drop => {
                inherited.bans.clear();
                if has_all_lists {
                    inherited.listed = Arc::default();
                }
            }
        }
    }

    /// Copies the bans into the ledger. A later pass drops the originals, once the copies are in force.
    fn adopt(&self, inherited: &Inherited, state: LedgerState) {
        let node = &self.inputs.config.name;
        self.change(|ledger, now| {
            let known: Addresses = ledger.bans().map(|(ban, _)| ban.range).collect();
            let unknown = inherited
                .bans
                .iter()
                .filter(|(range, _)| !Addresses::from(*range).less(&known).is_empty());
            let entries = unknown.map(|&(range, end)| {
                let ban =
                    Ban { range, node: node.clone(), jail: None, reason: RECOVERED.to_owned() };
                let left_ms = (end != NEVER).then(|| end.saturating_sub(now).cast_signed());
                ledger.new_ban(ban, left_ms, false)
            });
            let delta = Delta::from(entries.collect::<Vec<_>>());
            ledger.merge(delta, now);
        });

        // If the ledger still names the lists, the operator can set them again.
        let has_lost_names = state == LedgerState::Lost || self.ledger().lists().is_empty();
        if has_lost_names && !inherited.listed.is_empty() {
            let list = ReplaceBlockList {
                name: RECOVERED.to_owned(),
                ranges: inherited.listed.prefixes(),
                reason: String::new(),
                force: true,
            };
            if let Err(error) = self.set_list(&list) {
                // Its entries stay in force, and the next pass tries again.
                return tracing::warn!(error, "cannot recover the block lists from the kernel");
            }
        }
        tracing::warn!(
            "the stored bans were incomplete, so the agent kept those that it found in the kernel; `portolan bans` lists them"
        );
        self.status.send_modify(|status| {
            status.ledger = LedgerState::Confirmed;
            status.lost.take_if(|_| !inherited.is_partial);
        });
    }
}
