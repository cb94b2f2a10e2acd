//! The problems and metrics of bans.

use std::net::IpAddr;

use base::{metrics::Exposition, monotonic_ms};
use entrances::BanStatus;
use portolan_api::{Code, Problem, Subject};
use portolan_model::{Node, Remedy};

use crate::{
    ledger::{Ledger, MAX_BANS, MAX_WORKER_BANS},
    refusals::JailRefusals,
};

base::define_metrics! {
    BANS = Gauge "portolan_bans" []
        "Active bans known to this node.";
    LIST_ENTRIES = Gauge "portolan_block_list_entries" []
        "Entries in all block lists known to this node.";
}

/// The state of this node's bans.
#[derive(Debug, Clone, Default)]
pub struct Status {
    pub(crate) counts: Counts,
    /// The planes, and the table of the single bans.
    pub(crate) enforced: Progress,
    pub(crate) saved: Progress,
    pub(crate) lists_fetched: Progress,
    pub(crate) lists_saved: Progress,
    pub(crate) lists_filtered: Progress,
    /// The reason why the stored bans could not be read.
    pub(crate) lost: Option<String>,
    pub(crate) ledger: entrances::LedgerState,
    /// True while bans apply that only the kernel remembered.
    pub(crate) has_inherited: bool,
    /// The members that keep having other bans, each with the reason.
    pub(crate) differing: Vec<(String, &'static str)>,
    pub(crate) refusals: JailRefusals,
    /// `None` unless this node is a restricted worker.
    pub(crate) worker: Option<WorkerStatus>,
}

/// A restricted worker's use of its limits.
#[derive(Debug, Clone, Default)]
pub(crate) struct WorkerStatus {
    /// The number of its own bans.
    pub bans: usize,
    /// The first of its addresses that the other nodes ban, because they spare only a few.
    pub banned_address: Option<IpAddr>,
}

/// The size of a ledger.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    bans: usize,
    list_entries: usize,
}

/// The last revision of the ledger that was passed to the kernel or the disk, and the result.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    pub revision: u64,
    pub failure: Option<String>,
}

impl Counts {
    pub(crate) fn of(ledger: &Ledger) -> Self {
        Self {
            bans: ledger.bans().len(),
            list_entries: ledger.lists().values().map(|it| it.entries).sum(),
        }
    }

    pub(crate) const fn bans_anybody(self) -> bool {
        self.bans > 0 || self.list_entries > 0
    }
}

impl WorkerStatus {
    fn problems(&self) -> impl Iterator<Item = Problem> {
        let full = (self.bans >= MAX_WORKER_BANS).then(|| {
            let observed = format!(
                "this node has reached a restricted worker's limit of {MAX_WORKER_BANS} bans, so its new bans are refused"
            );
            Problem::of_node(Code::BansFull, observed)
        });
        let banned = self.banned_address.map(|address| {
            let observed = format!(
                "the other nodes ban this node's address {address}, because they exempt only {} addresses per restricted worker",
                Node::MAX_WORKER_ADDRESSES
            );
            Problem::of_node(Code::BansDiffer, observed)
                .remedy(format!("run `portolan ban --exempt {address}` on a manager"))
        });
        full.into_iter().chain(banned)
    }
}

impl Progress {
    pub(crate) fn advance(&mut self, to: Self) {
        if let (None, Some(failure)) = (&self.failure, &to.failure) {
            tracing::warn!("{failure}; trying again");
        }
        *self = to;
    }
}

impl Status {
    /// Returns true if a ban or a block list is in force.
    pub const fn has_bans(&self) -> bool {
        self.counts.bans + self.counts.list_entries > 0
    }

    /// Returns the places at which a ban does not hold.
    pub fn problems(&self) -> Vec<Problem> {
        let own = [
            (Code::BansNotEnforced, &self.enforced.failure),
            (Code::BansNotEnforced, &self.lists_fetched.failure),
            (Code::BansNotEnforced, &self.lists_filtered.failure),
            (Code::BansNotSaved, &self.saved.failure),
            (Code::BansNotSaved, &self.lists_saved.failure),
        ];
        let mut all: Vec<_> = own
            .into_iter()
            .filter_map(|(code, text)| Some(Problem::of_node(code, text.as_ref()?)))
            .collect();
        all.extend(self.memory_problem());
        let of_member =
            |name: &str, text| Problem::new(Code::BansDiffer, Subject::member(name, None), text);
        all.extend(self.differing.iter().map(|(name, fault)| of_member(name, *fault)));
        if self.counts.bans >= MAX_BANS {
            let text =
                format!("the cluster has {} bans, so new ones are refused", self.counts.bans);
            all.push(Problem::of_node(Code::BansFull, &text));
        }
        all.extend(self.worker.iter().flat_map(WorkerStatus::problems));
        all.extend(self.refusals.problems(monotonic_ms()));
        all
    }

    fn memory_problem(&self) -> Option<Problem> {
        let if_alone = format!(
            "if no other member will return, add the bans again; then {}",
            Remedy::DropInheritedBans
        );

        if let Some(reason) = &self.lost {
            return Some(Problem::of_node(Code::RestrictionsLost, reason).remedy(format!(
                "they return as soon as a member that has them answers, and a node without other members restores any that are still in nftables; {if_alone}"
            )));
        }
        let observed = "the previous agent banned clients that the stored bans and block lists do not include; they stay banned on this node for now";
        self.has_inherited.then(|| {
            Problem::of_node(Code::BansDiffer, observed).remedy(
                format!("make sure that another member is reachable, and load any missing block list with `portolan ban --list`; {if_alone}"),
            )
        })
    }

    /// Returns the facts from which the entrances tell if bans hold.
    pub fn for_entrances(&self) -> BanStatus<'_> {
        let parts = [&self.enforced, &self.lists_fetched, &self.lists_filtered];
        let failure = parts.into_iter().find_map(|it| it.failure.as_deref());
        BanStatus { has_bans: self.counts.bans_anybody(), failure }
    }

    /// Adds the component's samples.
    pub fn expose(&self, to: &mut Exposition) {
        to.add(&BANS, &[], self.counts.bans);
        to.add(&LIST_ENTRIES, &[], self.counts.list_entries);
    }

    /// Returns the parts for which a command waits.
    pub(crate) fn parts(&self, with_lists: bool) -> impl Iterator<Item = &Progress> {
        let lists = [&self.lists_fetched, &self.lists_saved, &self.lists_filtered];
        [&self.enforced, &self.saved]
            .into_iter()
            .chain(lists.into_iter().filter(move |_| with_lists))
    }
}
