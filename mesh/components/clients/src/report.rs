//! The problems and metrics of bans.

use base::metrics::Exposition;
use entrances::BanStatus;
use portolan_api::{Code, Problem};

base::define_metrics! {
    BANS = Gauge "portolan_bans" []
        "Bans in force that this node knows.";
}

/// The state of this node's bans.
#[derive(Debug, Clone, Default)]
pub struct Status {
    pub(crate) bans: usize,
    pub(crate) enforced: Progress,
    pub(crate) saved: Progress,
    /// The reason why the stored bans could not be read.
    pub(crate) lost: Option<String>,
    /// The members that have other bans, and with which exchanges fail.
    pub(crate) unreached: Vec<String>,
}

/// The last revision of the ledger that was passed to the kernel or the disk, and the result.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    pub revision: u64,
    pub failure: Option<String>,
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
    /// Returns the places at which a ban does not hold.
    pub fn problems(&self) -> Vec<Problem> {
        let own = [
            (Code::BansNotEnforced, &self.enforced.failure),
            (Code::BansNotSaved, &self.saved.failure),
            (Code::BansDiffer, &self.lost),
        ];
        let mut all: Vec<_> = own
            .into_iter()
            .filter_map(|(code, text)| Some(Problem::of_node(code, text.as_ref()?)))
            .collect();
        for name in &self.unreached {
            all.push(Problem::new(
                Code::BansDiffer,
                format!("member {name}"),
                "it has other bans, and does not answer requests to exchange them",
            ));
        }
        all
    }

    /// Returns the facts from which the entrances tell if bans hold.
    pub fn for_entrances(&self) -> BanStatus<'_> {
        BanStatus { has_bans: self.bans > 0, failure: self.enforced.failure.as_deref() }
    }

    /// Adds the component's samples.
    pub fn expose(&self, to: &mut Exposition) {
        to.add(&BANS, &[], self.bans);
    }
}
