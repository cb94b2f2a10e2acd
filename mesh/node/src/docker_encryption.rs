//! The node's way up and down the phases by which Docker's networks are encrypted.

use std::collections::BTreeSet;

use portolan_model::{
    DockerGoal, DockerPart,
    DockerPhase::{self, Plain, Ready, Sealed, Sending},
    DockerSetting, DockerUnfit, NodeId, Vtep,
};

use super::Node;

/// The time in each phase, in milliseconds. The other nodes hear of it and follow meanwhile. One that is later loses packets
/// until it has.
const PHASE_MS: u64 = 1_000;

/// What the agent sees of Docker and of the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedOverlay {
    /// The node's end, or `None` while that is not known.
    pub end: Option<Result<Vtep, DockerUnfit>>,
    /// The phase that the kernel follows.
    pub applied: DockerPhase,
    /// See [`DockerPart::refuses_all`].
    pub refuses_all: bool,
    /// The nodes that have answered in the tunnel.
    pub contacts: BTreeSet<NodeId>,
}

/// The parts of the node's progress that are not saved.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transition {
    /// The time of the last step, in Unix milliseconds.
    since_ms: u64,
    /// True if no agent follows this one.
    is_last: bool,
}

impl Node {
    /// Sets the cluster's goal for Docker's networks, unless a later one is known.
    pub fn advance_docker_encryption(&mut self, setting: DockerSetting) {
        let own = &mut self.state.docker_encryption;
        own.setting = own.setting.max(setting);
    }

    /// Returns this node's pairs to clear text, because no agent will look after them.
    pub const fn give_up_docker_encryption(&mut self) {
        self.transition.is_last = true;
    }

    pub(crate) fn follow_docker_encryption(&mut self, now_ms: u64) {
        self.advance_docker_encryption(self.snapshot.docker_setting());
        if !self.membership.is_complete {
            return;
        }
        let (stage, mut part) = (self.snapshot.encryption().stage, self.state.docker_encryption);
        // A command on another node may have turned the tunnel off before it knew of this goal.
        if part.setting.goal == DockerGoal::On && !stage.encrypts() {
            part.setting = part.setting.next(DockerGoal::Off);
        }
        let is_asked = matches!(part.setting.goal, DockerGoal::Survey | DockerGoal::On);
        (part.end, part.unfit) = match self.observed.overlay.end {
            _ if !is_asked && part.phase == Plain => (None, None),
            Some(Ok(end)) => (Some(end), None),
            // A change of the routes must not lead to clear text.
            Some(Err(unfit)) if unfit == DockerUnfit::NoSwarm || part.phase == Plain => {
                (None, Some(unfit))
            }
            _ => (part.end, part.unfit),
        };
        self.transition.since_ms = self.transition.since_ms.min(now_ms);
        let phase = if part.end.is_none() || !stage.has_tunnel() {
            Plain
        } else if now_ms - self.transition.since_ms < PHASE_MS {
            part.phase
        } else {
            self.next_phase(part)
        };
        if phase != part.phase {
            self.transition.since_ms = now_ms;
        }
        let refuses_all = phase == Sealed && self.observed.overlay.refuses_all;
        self.state.docker_encryption = DockerPart { phase, refuses_all, ..part };
    }

    fn next_phase(&self, part: DockerPart) -> DockerPhase {
        let is_wanted = part.setting.goal == DockerGoal::On && !self.transition.is_last;
        match (is_wanted, part.phase) {
            (true, phase) if self.observed.overlay.applied != phase => phase,
            (true, Ready) if !self.reaches_docker_peers() => Ready,
            (false, Plain | Ready) => Plain,
            (true, Plain) | (false, Sending) => Ready,
            (true, Ready) | (false, Sealed) => Sending,
            (true, Sending | Sealed) => Sealed,
        }
    }

    /// Returns true if the tunnel works to all nodes that wait for this one. Otherwise clear text serves their containers better.
    fn reaches_docker_peers(&self) -> bool {
        let works =
            |id| self.observed.overlay.contacts.contains(id) && !self.snapshot.silent.contains(id);
        let peers = self.snapshot.docker_peers();
        let mut waiting = peers.iter().filter(|(_, (_, phase))| *phase > Plain);
        waiting.all(|(id, _)| self.snapshot.away.contains_key(id) || works(id))
    }

    /// Returns the time at which the next step may follow.
    pub(crate) const fn docker_phase_deadline_ms(&self) -> u64 {
        self.transition.since_ms + PHASE_MS
    }
}
