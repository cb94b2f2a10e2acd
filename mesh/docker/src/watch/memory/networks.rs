//! The engine's list of networks. A manager whose Swarm has no quorum answers with status 200, but lists only the
//! networks that exist on its own node. So on a manager, a list counts as complete only if the Swarm has just answered
//! another question.

use serde_json::Value;

use super::{Memory, Question, take};
use crate::observed::DockerNetwork;

/// The knowledge about whether a manager's list is complete. Moments are given as values of `swarm_answers`.
#[derive(Debug, Default)]
pub(super) struct Doubt {
    /// The number of times that the Swarm has listed its services.
    pub(super) swarm_answers: u64,
    /// The moment since which networks of the Swarm are missing.
    missing_since: Option<u64>,
    /// The moment after which the first list has to be asked for. No earlier one shows what is missing.
    first_after: Option<u64>,
}

impl Doubt {
    /// Notes that the Swarm has listed its services, and returns the question to ask now.
    pub(super) fn swarm_answered(&mut self, is_first: bool) -> Option<Question> {
        if is_first {
            self.first_after = Some(self.swarm_answers);
        }
        self.swarm_answers += 1;
        self.missing_since.or(self.first_after).map(|_| Question::Networks)
    }

    /// Notes that the node is no manager, and returns the question to ask now.
    pub(super) fn end(&mut self) -> Option<Question> {
        self.missing_since.take().or(self.first_after.take()).map(|_| Question::Networks)
    }

    /// Returns true until a manager has had one complete list.
    pub(super) const fn withholds(&self) -> bool {
        self.first_after.is_some()
    }
}

impl Memory {
    /// Handles a list that was asked for at the moment `asked`, and returns the questions to ask now.
    pub(super) fn take_networks(&mut self, json: Value, asked: u64) -> Vec<Question> {
        let before = self.networks.clone();
        take(&mut self.networks, &mut self.unreadable, json, |network| &network.id);
        let now = self.networks.as_deref().unwrap_or_default();
        let listed = |old: &DockerNetwork| now.iter().find(|new| new.id == old.id);
        let of_swarm = before.iter().flatten().filter(|old| old.swarm);
        if !self.is_manager() {
            let gone = of_swarm.clone().any(|old| listed(old).is_none());
            if self.confirm(Question::Networks, gone) {
                return Vec::new();
            }
            self.networks = before;
            return vec![Question::Networks];
        }
        let is_after = |moment: Option<u64>| {
            moment.is_some_and(|moment| asked > moment)
                && !self.failing.contains_key(&Question::Services)
        };
        let (is_first, is_vouched) =
            (is_after(self.doubt.first_after), is_after(self.doubt.missing_since));
        let is_used = |old: &DockerNetwork| {
            let mut used = self.services.iter().flatten().flat_map(|service| &service.networks);
            used.any(|(id, _)| *id == old.id)
        };
        // The node's own copy of a network has another time of creation. The Swarm removes no network that a service uses.
        let kept = of_swarm.filter(|old| match listed(old) {
            Some(new) => new.created_ms != old.created_ms && !(is_first || is_vouched),
            None => is_used(old) || !is_vouched,
        });
        let kept: Vec<DockerNetwork> = kept.cloned().collect();
        self.doubt.first_after.take_if(|_| is_first);
        let is_new_doubt = !kept.is_empty() && !is_vouched;
        self.doubt.missing_since =
            is_new_doubt.then(|| self.doubt.missing_since.unwrap_or(self.doubt.swarm_answers));
        if let Some(networks) = &mut self.networks {
            networks.retain(|new| kept.iter().all(|old| old.id != new.id));
            networks.extend(kept);
            // Another order would count as a change.
            networks
                .sort_by_cached_key(|new| before.iter().flatten().position(|old| old.id == new.id));
        }
        is_new_doubt.then_some(Question::Services).into_iter().collect()
    }
}
