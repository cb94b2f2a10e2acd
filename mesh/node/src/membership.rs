//! The node's place among the members: when it has heard from all of them, which ones it misses, and its own departure.

use std::collections::BTreeSet;

use portolan_model::NodeId;

use super::Node;

/// The time that the members known before a restart have to publish their records, in milliseconds.
pub(crate) const MISSED_MS: u64 = 5_000;

/// The facts about the membership that are not saved.
#[derive(Debug, Clone, Default)]
pub(crate) struct Membership {
    /// The time of the first gossip exchange, in Unix milliseconds.
    pub(crate) synced_ms: Option<u64>,
    /// The nodes that have left the cluster, according to gossip.
    departed: BTreeSet<NodeId>,
    /// True once the catalog is complete, so that a missing record means a removed one.
    pub(crate) is_complete: bool,
    /// True if the node is about to leave.
    pub(crate) is_leaving: bool,
}

impl Node {
    /// Notes that gossip has had its first exchange.
    pub fn set_synced(&mut self, now_ms: u64) {
        self.membership.synced_ms.get_or_insert(now_ms);
    }

    /// Sets the nodes that have left the cluster. A restarted agent does not wait for their records.
    pub fn set_departed(&mut self, departed: BTreeSet<NodeId>) {
        self.membership.departed = departed;
    }

    /// Returns true if gossip has had its first exchange. From then on this node may replace its
    /// records on other nodes.
    pub fn is_synced(&self) -> bool {
        self.membership.synced_ms.is_some()
    }

    /// Announces that the node is about to leave.
    pub fn set_leaving(&mut self) {
        self.membership.is_leaving = true;
        self.state.has_left = true;
    }

    /// Returns true, once, if the last agent has left the cluster, so that no other node knows this node's tasks.
    pub fn take_has_left(&mut self) -> bool {
        std::mem::take(&mut self.state.has_left)
    }

    /// Forgets the names and addresses of all other nodes. Nothing waits for their return any more.
    pub fn remember_only(&mut self, is_admitted: impl Fn(NodeId) -> bool) {
        let stays = |name: &String| is_admitted(NodeId::of_name(name));
        self.state.nodes.retain(stays);
        self.state.missing.retain(|name, _| stays(name));
        self.state.addresses.retain(|name, _| stays(name));
    }

    /// Marks the catalog as complete once every remembered member has published its records or has left, or
    /// after [`MISSED_MS`]. The first gossip exchange is not enough: all agents may have been
    /// restarted at once, and the other node may have known nothing yet.
    pub(crate) fn check_completeness(&mut self, now_ms: u64) {
        let Some(synced_ms) = self.membership.synced_ms.filter(|_| !self.membership.is_complete)
        else {
            return;
        };
        let mut remembered = self.state.nodes.iter().map(|name| NodeId::of_name(name));
        let all = remembered.all(|id| {
            self.snapshot.nodes.contains_key(&id) || self.membership.departed.contains(&id)
        });
        if all || now_ms.saturating_sub(synced_ms) >= MISSED_MS {
            self.membership.is_complete = true;
            self.rebuild(now_ms);
        }
    }

    /// Remembers the present and the missing members. A missing member may come back with
    /// declarations that were removed meanwhile.
    pub(crate) fn remember_nodes(&mut self, now_ms: u64) {
        if !self.membership.is_complete {
            return;
        }
        let nodes = self.snapshot.nodes.values();
        let names: BTreeSet<String> = nodes.clone().map(|node| node.name.clone()).collect();
        let here = |name: &String| self.snapshot.nodes.contains_key(&NodeId::of_name(name));
        let state = &mut self.state;
        for name in state.nodes.iter().filter(|name| !here(name)) {
            state.missing.entry(name.clone()).or_insert(now_ms);
        }
        if state.missing.keys().any(here) {
            state.missing.retain(|name, _| !here(name));
            // The records of a returning node arrive in parts. Publish all removals for their full
            // time again, so that they meet every part.
            state.removals = state.removals.keys().map(|key| (key.clone(), now_ms)).collect();
        }
        if state.nodes != names {
            state.nodes = names;
        }
        let mut addresses = state.addresses.clone();
        addresses.retain(|name, _| state.nodes.contains(name) || state.missing.contains_key(name));
        let others = nodes.filter(|node| node.name != self.identity.name);
        addresses.extend(others.map(|node| (node.name.clone(), node.underlay)));
        if state.addresses != addresses {
            state.addresses = addresses;
        }
    }
}
