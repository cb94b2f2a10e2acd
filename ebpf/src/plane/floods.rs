//! Tells when the fast path has more flows than room for them (see `is_calm` in `bpf/choose.h`).

use std::collections::BTreeSet;

use portolan_plane::{Frontend, OpError};

use super::{EbpfPlane, sweep::now};
use crate::maps::read;

/// The slices of time for which a frontend still counts as flooded, about 20 s. A scrape must not miss a short flood.
const REPORTED_SLICES: u32 = 75;

impl EbpfPlane {
    /// Returns up to 64 frontends that have lately been in flood mode.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn flooded(&mut self) -> Result<BTreeSet<Frontend>, OpError> {
        self.flooded_at(now())
    }

    /// Returns true if a sweep in the last minute has found the table of established flows more than seven eighths full.
    pub fn was_nearly_full(&self) -> bool {
        now() < self.sweep.crowded_until
    }

    pub(super) fn flooded_at(&mut self, now: u64) -> Result<BTreeSet<Frontend>, OpError> {
        let mut all = BTreeSet::new();
        for (id, slice) in read(&self.maps.floods, "the flooded frontends")? {
            match self.served.iter().find(|(_, served)| served.id == id) {
                Some((frontend, _))
                    if now >> 28 < u64::from(slice) + u64::from(REPORTED_SLICES) =>
                {
                    all.insert(frontend.clone());
                }
                // The next call tries again.
                _ => drop(self.maps.floods.remove(&id)),
            }
        }
        Ok(all)
    }
}
