//! Keeps a new task from getting an address that another node still knows as that of an earlier task.
//!
//! A node without an agent goes on forwarding by its last tables. If the address went to another service, that node's port would
//! reach it, past its allow list. Only the addresses that were in use when a node went away are reserved, so a node that stays away
//! does not exhaust a subnet.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use portolan_model::NodeId;
use serde::{Deserialize, Serialize};

/// The longest time between the end of an agent and its node counting as away. It includes an announced restart.
const DETECTION_MS: u64 = 60_000;

/// The addresses that this node has given to tasks, as long as another node may know them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AddressHistory {
    leases: BTreeMap<Ipv4Addr, Lease>,
    /// The members without an agent, each with the time at which this node noticed, in Unix milliseconds.
    away_since_ms: Vec<(NodeId, u64)>,
}

/// The time in which tasks had an address, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Lease {
    assigned_ms: u64,
    released_ms: Option<u64>,
}

impl AddressHistory {
    /// Notes the addresses that tasks have now, and the members that are away.
    pub(crate) fn update(
        &mut self,
        in_use: impl Iterator<Item = IpAddr>,
        away: impl Iterator<Item = NodeId>,
        now_ms: u64,
    ) {
        let in_use: BTreeSet<Ipv4Addr> = in_use.filter_map(ipv4).collect();
        for (address, lease) in &mut self.leases {
            let released_ms = lease.released_ms.unwrap_or(now_ms);
            lease.released_ms = (!in_use.contains(address)).then_some(released_ms);
        }
        for address in in_use {
            self.leases.entry(address).or_insert(Lease { assigned_ms: now_ms, released_ms: None });
        }

        let earlier: BTreeMap<NodeId, u64> = self.away_since_ms.iter().copied().collect();
        self.away_since_ms =
            away.map(|node| (node, earlier.get(&node).copied().unwrap_or(now_ms))).collect();

        // The clock may have been set back.
        let is_recent = |released_ms: u64| now_ms.abs_diff(released_ms) < DETECTION_MS;
        let away = &self.away_since_ms;
        self.leases
            .retain(|_, lease| lease.released_ms.is_none_or(is_recent) || lease.is_known_to(away));
    }

    /// Returns true if a member that is away may still send clients to an address.
    pub(crate) fn is_reserved(&self, address: Ipv4Addr) -> bool {
        self.leases.get(&address).is_some_and(|lease| lease.is_known_to(&self.away_since_ms))
    }

    /// Returns true if an address is reserved, or was released so recently that it may still become so.
    pub(crate) fn was_used(&self, address: Ipv4Addr) -> bool {
        self.leases.contains_key(&address)
    }
}

impl Lease {
    fn is_known_to(self, away: &[(NodeId, u64)]) -> bool {
        away.iter().any(|(_, since_ms)| {
            self.assigned_ms <= *since_ms
                && self.released_ms.is_none_or(|released_ms| *since_ms < released_ms + DETECTION_MS)
        })
    }
}

const fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn update(history: &mut AddressHistory, in_use: &[u8], away: &[&str], now_ms: u64) {
        let addresses = in_use.iter().map(|host| IpAddr::from([10, 0, 0, *host]));
        history.update(addresses, away.iter().map(|name| NodeId::of_name(name)), now_ms);
        *history = serde_json::from_value(serde_json::to_value(&*history).unwrap()).unwrap();
    }

    fn reserved(history: &AddressHistory) -> Vec<u8> {
        (1..=9).filter(|host| history.is_reserved([10, 0, 0, *host].into())).collect()
    }

    #[test]
    fn only_the_addresses_that_an_absent_node_may_know_are_reserved() {
        let mut history = AddressHistory::default();
        update(&mut history, &[1, 2, 3], &[], 0);
        update(&mut history, &[2, 3], &[], MINUTE);
        // The agent of n2 has ended, and nobody has noticed yet.
        update(&mut history, &[3], &[], 5 * MINUTE);
        update(&mut history, &[3], &["n2"], 5 * MINUTE + 30_000);
        update(&mut history, &[4], &["n2"], 10 * MINUTE);
        update(&mut history, &[5], &["n2"], 20 * MINUTE);
        update(&mut history, &[], &["n2"], 10_000 * MINUTE);
        assert_eq!(reserved(&history), [2, 3]);

        update(&mut history, &[], &[], 20_000 * MINUTE);
        assert_eq!(history, AddressHistory::default());
    }
}
