//! Limits the members and the owners of records to the nodes that are admitted.

use std::time::Duration;

use super::Core;
use crate::view::Admitted;

impl Core {
    /// Forgets all other nodes, and ignores what any member reports about them from now on.
    pub(super) fn set_admitted(&mut self, admitted: &Admitted, now: Duration) {
        if self.admitted == *admitted {
            return;
        }
        self.admitted = admitted.clone();
        self.table.set_admitted(admitted.clone());
        for gone in self.membership.set_admitted(admitted.clone(), now) {
            self.seeds.remove(&gone.addr);
        }
        // Pulls were useless while they brought only the records of a node that was not admitted yet.
        self.pulls.end_pauses();
        self.dirty = true;
    }
}
