//! The view and the counters of a core.

#[cfg(feature = "sim")]
use bytes::Bytes;
use portolan_model::NodeId;

use super::Core;
use crate::{
    stats::Stats,
    view::{Member, MemberState, View},
};

impl Core {
    /// Returns the view if it has changed since the last call.
    pub(crate) fn view(&mut self) -> Option<View> {
        if !std::mem::take(&mut self.dirty) {
            return None;
        }
        self.learn_names();
        let members = self.membership.known().iter().map(|(node, known)| {
            let member = Member {
                name: self.name_of(*node),
                addr: known.identity.addr,
                boot: known.identity.boot,
                state: known.state,
                since: self.epoch + known.since,
                blocked: self.attempts.blocked(*node),
            };
            (*node, member)
        });
        let members = members.collect();
        Some(View {
            me: self.membership.me().node,
            members,
            namesakes: self.namesakes(),
            owners: self.table.owners(),
            departed: self.table.departed(),
            admitted: self.admitted.clone(),
            synced: self.synced,
            table_hash: self.hashes.0,
            membership_hash: self.hashes.1,
        })
    }

    fn learn_names(&mut self) {
        let known = self.membership.known();
        self.names.retain(|node, _| known.contains_key(node));
        for (node, member) in known {
            if let Some(name) = self.table.name(*node) {
                let name = String::from_utf8_lossy(name);
                let is_own =
                    || self.admitted.roles.trusts(*node) || NodeId::of_name(&name) == *node;
                if self.names.get(node).is_none_or(|known| *known != name) && is_own() {
                    let before = self.names.insert(*node, name.to_string());
                    if before.is_none() && member.state.is_active() {
                        tracing::info!(member = %name, addr = %member.identity.addr, "member is up");
                    }
                }
            }
        }
    }

    /// Returns a member's name, or its id if the name is unknown.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let name = self.names.get(&node);
        name.map_or_else(|| node.to_string(), Clone::clone)
    }

    /// Returns a visible record.
    #[cfg(feature = "sim")]
    pub(crate) fn record(&self, owner: NodeId, key: &Bytes) -> Option<&Bytes> {
        self.table.visible(owner, key)
    }

    /// Returns true if this node considers the member alive.
    #[cfg(feature = "sim")]
    pub(crate) fn holds_alive(&self, member: NodeId) -> bool {
        let known = self.membership.known().get(&member);
        known.is_some_and(|known| known.state.is_active())
    }

    /// Returns the hashes of the table and of the membership.
    #[cfg(feature = "sim")]
    pub(crate) fn hashes(&self) -> (u64, u64) {
        self.hashes
    }

    /// Returns the number of messages that could not be decoded.
    #[cfg(feature = "sim")]
    pub(crate) fn malformed(&self) -> u64 {
        self.stats.drops.malformed
    }

    /// Returns the number of queued changes.
    #[cfg(feature = "sim")]
    pub(crate) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Returns the counters and current sizes.
    pub(crate) fn stats(&self) -> Stats {
        let mut stats = self.stats.clone();
        for known in self.membership.known().values() {
            match known.state {
                MemberState::Alive => stats.members_alive += 1,
                MemberState::Suspect => stats.members_suspect += 1,
                MemberState::Down => stats.members_down += 1,
                MemberState::Left => stats.members_left += 1,
            }
        }
        (stats.owners, stats.records, stats.record_bytes) = self.table.size();
        stats.queue = self.queue.len();
        stats.queue_overflows = self.queue.overflows();
        stats.health = self.membership.health();
        stats.refutations = self.membership.refutations();
        stats.protocol_errors = self.membership.protocol_errors;
        stats.pings = self.membership.pings().clone();
        stats
    }
}
