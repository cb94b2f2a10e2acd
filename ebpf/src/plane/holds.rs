//! Writes the ends of holds, and counts the clients that wait.

use std::collections::BTreeMap;

use portolan_plane::{Held, Hold, OpError};

use super::{EbpfPlane, life::MS};
use crate::{error::Doing, layout};

/// The time in ns by which a client's next SYN may be later than TCP's backoff lets expect.
const SYN_SLACK: u64 = 4000 * MS;

impl EbpfPlane {
    /// Writes the end of a frontend's hold. The entry stays afterwards, because it has the count of clients.
    pub(super) fn write_hold(&mut self, id: u32, hold: Hold) -> Result<(), OpError> {
        let Hold::Until(end_ms) = hold else { return Ok(()) };
        let known = self.maps.holds.get(&id, 0).unwrap_or_default();
        let value = layout::Hold { until: end_ms.saturating_mul(MS), ..known };
        self.maps.holds.insert(id, value, 0).doing("write the end of a hold")
    }

    /// Returns the end of a hold that an earlier agent began.
    pub(super) fn read_hold(&self, id: u32) -> Hold {
        self.maps.holds.get(&id, 0).map_or(Hold::Off, |it| Hold::Until(it.until / MS))
    }

    /// Returns the held clients by the id of their frontend. Entries that cannot be read are missing until the next reading.
    pub(super) fn held(&self) -> BTreeMap<u32, Held> {
        let holds = self.maps.holds.iter().flatten();
        let mut all: BTreeMap<u32, Held> =
            holds.map(|(id, it)| (id, Held { total: it.total, waiting: 0 })).collect();
        if !all.is_empty() {
            for (_, client) in self.maps.held.iter().flatten() {
                all.entry(client.frontend).or_default().waiting += 1;
            }
        }
        all
    }

    /// Forgets the held clients that have stopped repeating their SYNs, and counts them as failures. Each pause of a client is
    /// about as long as all earlier ones together.
    pub(super) fn count_lost_clients(&mut self, now: u64) {
        if self.maps.holds.keys().next().is_none() {
            return;
        }
        let all = self.maps.held.iter().flatten();
        let lost: Vec<_> = all
            .filter(|(_, it)| now > it.last + it.last.saturating_sub(it.first) + SYN_SLACK)
            .collect();
        let frontends = if lost.is_empty() { return } else { self.frontends() };
        for (tuple, client) in lost {
            if self.maps.held.remove(&tuple).is_ok()
                && let Some(frontend) = frontends.get(&client.frontend)
            {
                self.totals.held_in_vain(frontend);
            }
        }
    }
}
