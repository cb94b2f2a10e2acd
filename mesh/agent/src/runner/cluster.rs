//! Brings what gossip and the probes know about other nodes into the catalog.

use std::sync::Arc;

use portolan_gossip::MemberState;
use portolan_model::NodeId;
use tokio::time::Instant;

use super::Runner;

impl Runner {
    /// Takes the members and their records from gossip.
    pub(super) fn take_view(&mut self) {
        let view = &Arc::clone(&self.wires.views.borrow_and_update());
        // The cluster's ports must not open before its bans hold.
        if self.wires.bans.delays(view) {
            return;
        }
        let alive = view.members.iter().filter(|(_, member)| member.state == MemberState::Alive);
        let alive = alive.map(|(id, _)| *id).filter(|id| *id != view.me);
        self.rejoin.set_alive(alive.collect(), Instant::now());
        let may_lag = || self.wires.allow_lists.may_lag();
        if !self.node.is_synced() && self.rejoin.wait(Instant::now(), may_lag) {
            return;
        }
        if view.synced {
            self.node.set_synced(base::now_ms());
        }
        self.node.set_roles(&view.admitted.roles);
        self.node.set_departed(view.departed.keys().copied().collect());
        self.node.remember_only(|node| view.admitted.contains(node));
        self.gossip_records.apply_to(view, self.node.catalog());
    }

    /// Gives the changed records of other nodes to the disk, and to the check of workers' tasks.
    pub(super) fn pass_on_members(&mut self) {
        let changes = self.gossip_records.take_changes();
        if !changes.is_empty() {
            self.wires.held.send_replace(self.gossip_records.held().clone());
        }
        self.saver.save_members(changes, &self.node.snapshot().roles);
    }

    /// Returns true if the snapshot changes.
    pub(super) fn take_silence(&mut self) -> bool {
        let silence = self.wires.observers.silence.borrow_and_update();
        // A drained node still serves its ports. Its record keeps the addresses that it knows from being reused.
        let snapshot = self.node.snapshot();
        let has_tasks = |id: &NodeId| snapshot.tasks.values().any(|task| task.node == *id);
        let away = snapshot.away.keys().copied();
        let drained = away.filter(|id| snapshot.is_drained(id) && !has_tasks(id)).collect();
        self.gossip_records.apply_silence(
            &silence,
            &drained,
            std::time::Instant::now(),
            self.node.catalog(),
        )
    }
}
