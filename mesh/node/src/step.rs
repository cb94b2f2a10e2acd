//! One step of the node: the passes that derive its state from its inputs, in their order.

use std::{collections::BTreeMap, sync::Arc};

use portolan_model::{Record, RecordKey};

use super::Node;

/// The most rounds of one step. If two nodes keep contesting each other's claims, the next step continues.
const MAX_ROUNDS: usize = 8;

/// The result of [`Node::step`]. The node also has a new [`Node::snapshot`] and [`Node::state`].
#[derive(Debug)]
pub struct Step {
    /// The node's records that have changed since the last step. `None` marks a withdrawn one.
    pub records: BTreeMap<RecordKey, Option<Record>>,
    /// When the node next needs a step even without input, in Unix milliseconds. Waits that need not end
    /// punctually are left out, so make a step every few seconds as well.
    pub deadline_ms: Option<u64>,
}

/// How far the node has followed its inputs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    /// The revision of the catalog from which the snapshot was made.
    revision: Option<u64>,
    /// The time of the last call of [`Node::refresh`].
    refreshed_ms: u64,
}

impl Node {
    /// Follows all inputs so far. `find_original` returns the bytes of another node's record with the same content.
    pub fn step(
        &mut self,
        now_ms: u64,
        find_original: impl Fn(&Record) -> Option<Vec<u8>>,
    ) -> Step {
        self.settle_attachments();
        self.refresh(now_ms);
        self.store_original_bytes(find_original);

        Step { records: self.own_records.take_changes(), deadline_ms: self.next_deadline_ms() }
    }

    /// Updates the state and the snapshot, for a command that has to see its own effect. The next step has the records.
    pub fn refresh(&mut self, now_ms: u64) {
        let oracle = self.snapshot.needs_oracle().then(|| self.clone());
        self.run_passes(now_ms);

        if let Some(mut oracle) = oracle {
            oracle.cursors.visits_all = true;
            oracle.run_passes(now_ms);
            self.assert_equal_to(&oracle, now_ms);
        }
    }

    fn run_passes(&mut self, now_ms: u64) {
        self.progress.refreshed_ms = now_ms;
        self.mind_the_clock(now_ms);
        // The roles decide which records count, so they come before the first merge.
        self.follow_roles(now_ms);
        self.yield_ingress_while_alone();

        // The node's own records are part of the snapshot, so a change can cause another one.
        for _ in 0..MAX_ROUNDS {
            self.rebuild(now_ms);
            self.check_completeness(now_ms);

            let before = self.state.clone();
            self.run_round(now_ms);
            if self.state == before {
                break;
            }
        }

        self.rebuild(now_ms);
        self.remember_nodes(now_ms);
    }

    fn run_round(&mut self, now_ms: u64) {
        // The cluster's settings depend on no service or task.
        self.follow_encryption(now_ms);
        self.follow_docker_encryption(now_ms);
        self.follow_addresses(now_ms);
        self.follow_placements();
        self.forget_ended();
        self.overrule_claims();

        // The engine's containers become tasks. The node then keeps a copy of each declaration that its tasks use.
        self.follow_docker(now_ms);
        self.follow_declarations(now_ms);

        // These decide when each task gets clients, and at which ports.
        self.follow_targets();
        self.trust_unchecked();
        self.follow_open_ports(now_ms);

        // Claims come last, so that nothing is claimed for what has just ended.
        self.expire(now_ms);
        self.make_room();
        self.claim(now_ms);
    }

    /// Gives the catalog the node's own records, and takes a new snapshot if anything has changed.
    pub(crate) fn rebuild(&mut self, now_ms: u64) {
        self.update_own_records(now_ms);

        let revision = Some(self.catalog.revision());
        let is_complete = self.membership.is_complete;
        if self.progress.revision == revision && self.snapshot.synced == is_complete {
            return;
        }
        self.progress.revision = revision;
        let snapshot = self.catalog.snapshot(is_complete);
        if *self.snapshot != snapshot {
            self.snapshot = Arc::new(snapshot);
        }
    }

    /// Skips times up to the last refresh: their work is done, or waits for something other than time.
    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        self.deadlines()
            .chain(self.encryption_deadline_ms())
            .chain([self.docker_phase_deadline_ms()])
            .chain(self.hold_deadlines())
            .chain(self.port_tracker.deadlines())
            .filter(|at| *at > self.progress.refreshed_ms)
            .min()
    }

    /// Compares the results with those of a node whose passes have visited everything.
    fn assert_equal_to(&self, oracle: &Self, now_ms: u64) {
        const MISSED: &str = "the node has missed a change";
        let findings = |node: &Self| node.docker_findings().collect::<Vec<_>>();

        assert_eq!(self.state, oracle.state, "{MISSED}");
        assert_eq!(self.snapshot, oracle.snapshot, "{MISSED}");
        assert_eq!(self.records(now_ms), oracle.records(now_ms), "{MISSED}");
        assert_eq!(findings(self), findings(oracle), "{MISSED}");
        assert_eq!(self.next_deadline_ms(), oracle.next_deadline_ms(), "{MISSED}");
    }
}
