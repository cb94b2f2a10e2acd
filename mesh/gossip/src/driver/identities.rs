//! Passes changes of the node's credentials and of its note to the cipher and the core.

use std::{net::SocketAddr, time::Instant};

use portolan_identity::message::Stage;
use portolan_model::NodeId;

use super::{Driver, DriverError};
use crate::{
    core::Input,
    trust::{Credentials, NOTE},
    view::Admitted,
};

/// Returns the nodes that credentials admit, or `None` while the shared key counts. A node that is no member itself admits no
/// other node.
pub(super) fn admitted(credentials: &Credentials, me: NodeId) -> Option<Admitted> {
    let members = credentials.roster.members().iter();
    let members = members.filter(|(_, member)| credentials.admits(&member.key));
    (credentials.stage == Stage::Required).then(|| {
        Admitted::only(members.map(|(node, _)| *node).chain([me])).with_roles(credentials.roles())
    })
}

impl Driver {
    /// Applies the latest credentials.
    pub(super) fn take_credentials(&mut self) -> Result<bool, DriverError> {
        let admitted = self.credentials.borrow_and_update().as_ref().and_then(|credentials| {
            self.cipher.set_credentials(credentials);
            admitted(credentials, self.core.me().node)
        });
        admitted.map_or(Ok(false), |admitted| self.step(Input::Admitted(admitted)))
    }

    /// Counts a packet of a node that has no admission.
    pub(super) fn note_stranger(&mut self, from: SocketAddr) {
        self.traffic.drops.not_admitted += 1;
        self.cipher.secrets().trust().stranger.send_replace(Some((from.ip(), Instant::now())));
    }

    /// Publishes the program's records and the note. The note waits for the first records, because others would take it
    /// for a complete set.
    pub(super) fn take_records(&mut self) -> Result<bool, DriverError> {
        let note = self.note.borrow_and_update().clone();
        let Some(mut records) = self.records.borrow_and_update().clone() else { return Ok(false) };
        records.extend(note.map(|note| (NOTE, note)));
        self.step(Input::Records(records))
    }
}
