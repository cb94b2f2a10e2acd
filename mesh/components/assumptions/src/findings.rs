//! Tells lasting disagreements from those that Docker shows while it is changing something.

use std::collections::{BTreeMap, BTreeSet};

use portolan_api::Problem;

use crate::disagreement::Disagreement;

/// The number of consecutive checks that must find a disagreement before it is reported.
const CONFIRMATIONS: u8 = 3;
/// The most checks that the installer makes while containers keep coming and going.
pub(crate) const MAX_CHECKS: u8 = 2 * CONFIRMATIONS;

/// The results of the latest checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// The engine's version, or `None` before the first check.
    version: Option<String>,
    /// The disagreements of the last check, each with the number of consecutive checks that found it.
    sightings: BTreeMap<Disagreement, u8>,
    /// True if the engine shared an overlay network with another node at the last check.
    pub has_peers: bool,
}

impl Findings {
    /// Returns true if a check has confirmed all that the encryption of Docker's networks rests on.
    pub fn permit_encryption(&self) -> bool {
        self.version.is_some() && !self.sightings.keys().any(Disagreement::blocks_encryption)
    }

    pub(crate) fn record(&mut self, version: &str, found: BTreeSet<Disagreement>) {
        let counted = found.into_iter().map(|disagreement| {
            let before = self.sightings.get(&disagreement).copied().unwrap_or(0);
            (disagreement, CONFIRMATIONS.min(before + 1))
        });
        self.sightings = counted.collect();
        self.version = Some(version.to_owned());
    }

    /// Notes a check without a result. The engine may be restarting, so unconfirmed disagreements start over.
    pub(crate) fn interrupt(&mut self) {
        for count in self.sightings.values_mut().filter(|count| **count < CONFIRMATIONS) {
            *count = 0;
        }
    }

    /// Returns true if no disagreement awaits its confirmation.
    pub(crate) fn is_certain(&self) -> bool {
        self.sightings.values().all(|count| *count == CONFIRMATIONS)
    }

    /// Returns one error for each assumption, with its first example. `is_encrypted` is true if Docker's networks
    /// should be.
    pub(crate) fn problems(&self, is_encrypted: bool) -> Vec<Problem> {
        let lasting = self.sightings.iter().filter(|(_, count)| **count == CONFIRMATIONS);
        let mut lasting: Vec<&Disagreement> = lasting.map(|(found, _)| found).collect();
        lasting.retain(|found| is_encrypted || **found != Disagreement::Hidden);
        lasting.dedup_by_key(|found| found.assumption());

        let version = self.version.as_deref().unwrap_or_default();
        lasting.into_iter().map(|found| found.problem(version)).collect()
    }
}
