//! The choice of backends for new flows, and its form in the maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use portolan_model::{Balancing, Protocol, TaskId};
use portolan_plane::{
    Backend, BackendState, FrontendAddress, FrontendSpec, OpError, balancing::maglev,
};

use super::{BackendLocation, EbpfPlane};
use crate::{
    NodeConfig,
    error::Doing,
    layout::{CHUNK, Chunk, ChunkKey, FrontendValue, SlotKey, array},
};

/// The maximum number of turns in a round. Weights that need more are scaled down.
const MAX_SLOTS: u32 = 4096;

/// The backends of a frontend, as indexes into the kernel's array.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Choice {
    /// One round of round robin, or with `LeastConnections` each backend once. If this is empty, new flows are left to
    /// the relay.
    pub(super) slots: Vec<u32>,
    /// The slots that follow those in `slots`. The backends at a greater distance come first, and get new flows only if the
    /// nearer ones fail. The rest may have old flows.
    pub(super) others: Vec<u32>,
    /// The number of slots for the second distance, and for the third.
    pub(super) far: [u32; 2],
    /// The Maglev table. It has the same tasks in the same places on every node.
    pub(super) table: Vec<u32>,
}

/// Returns true if a backend gets new flows.
pub(super) fn takes_flows(backend: &Backend) -> bool {
    backend.state == BackendState::Active && backend.weight > 0
}

impl Choice {
    /// Computes the choice among backends, and returns it with its tasks that the fast path does not reach. `places`
    /// contains the backends' indexes and places. A backend without a place is out of reach. It keeps its share, and
    /// the programs leave these flows to the relay.
    pub(super) fn of<'a>(
        spec: &'a FrontendSpec,
        places: &BTreeMap<TaskId, (u32, Option<BackendLocation>)>,
        node_config: &NodeConfig,
    ) -> (Self, Vec<TaskId>) {
        let is_reached =
            |backend: &Backend| places.get(&backend.task).is_some_and(|(_, place)| place.is_some());
        let mut candidates: Vec<&Backend> =
            spec.backends.iter().filter(|backend| takes_flows(backend)).collect();
        candidates.retain(|backend| is_reached(backend) || !needs_link(backend, node_config));
        let distance = |it: &Backend| {
            let is_local = spec.policy.local_first && it.local;
            (!is_local, it.far && !is_local)
        };
        candidates.sort_by_key(|backend| distance(backend));
        let mut tiers = candidates.chunk_by(|a, b| distance(a) == distance(b));
        let candidates = tiers.next().unwrap_or_default();
        let beyond_reach = candidates.iter().filter(|backend| !is_reached(backend));
        let beyond_reach: Vec<TaskId> = beyond_reach.map(|backend| backend.task.clone()).collect();
        let is_vip = matches!(spec.frontend.address, FrontendAddress::Vip(..));
        if beyond_reach.len() == candidates.len() || (is_vip && !beyond_reach.is_empty()) {
            return Default::default();
        }
        // Nothing notes a datagram or a task's connection that only a far backend of the relay gets.
        let may_relay = spec.frontend.protocol == Protocol::Tcp && !is_vip;
        let indexed = |tier: &[&'a Backend]| -> Vec<(&'a Backend, u32)> {
            tier.iter()
                .filter_map(|backend| Some((*backend, places.get(&backend.task)?.0)))
                .collect()
        };
        let active = indexed(candidates);
        let rounds = tiers.map(|tier| {
            let mut tier = indexed(tier);
            tier.retain(|(backend, _)| may_relay || is_reached(backend));
            round(&tier)
        });
        let rounds: Vec<Vec<u32>> = rounds.filter(|round| !round.is_empty()).collect();
        let spares = rounds.concat();
        let taking: BTreeSet<u32> =
            active.iter().map(|(_, index)| *index).chain(spares.clone()).collect();
        let reached = places.values().filter(|(_, place)| place.is_some()).map(|(index, _)| *index);
        let choice = Self {
            others: spares
                .into_iter()
                .chain(reached.filter(|index| !taking.contains(index)))
                .collect(),
            far: array(rounds.iter().map(|round| round.len() as u32)).0,
            slots: match spec.policy.balancing {
                Balancing::LeastConnections => active.iter().map(|(_, index)| *index).collect(),
                Balancing::RoundRobin | Balancing::SourceHash => round(&active),
            },
            table: maglev(&active),
        };
        (choice, beyond_reach)
    }

    /// Returns the table in numbered pieces, as the map contains it.
    fn chunks(&self) -> impl Iterator<Item = (u32, Chunk)> {
        let parts = self.table.chunks(CHUNK as usize);
        (0..).zip(parts.map(|part| Chunk { backends: array(part.iter().copied()).0 }))
    }
}

impl EbpfPlane {
    pub(super) fn write_choice(
        &mut self,
        spec: &FrontendSpec,
        frontend: u32,
        generation: u32,
        choice: &Choice,
    ) -> Result<(), OpError> {
        for (slot, index) in (0..).zip(choice.slots.iter().chain(&choice.others)) {
            let at = SlotKey { frontend, generation, slot };
            self.maps
                .slots
                .insert(at, index, 0)
                .doing(format_args!("write a slot of {}", spec.frontend))?;
        }
        for (number, chunk) in choice.chunks() {
            let at = ChunkKey { frontend, generation, number };
            self.maps
                .chunks
                .insert(at, chunk, 0)
                .doing(format_args!("write the table of {}", spec.frontend))?;
        }
        Ok(())
    }

    /// Reads the choice that an earlier agent wrote. If something is missing, the choice differs from any wanted one,
    /// and is written anew.
    pub(super) fn read_choice(&self, value: &FrontendValue) -> Choice {
        let (frontend, generation) = (value.id, value.generation);
        let slot = |slot| {
            let at = SlotKey { frontend, generation, slot };
            self.maps.slots.get(&at, 0).ok()
        };
        let chunk = |number| {
            let at = ChunkKey { frontend, generation, number };
            self.maps.chunks.get(&at, 0).ok()
        };
        let chunks = (0..value.table.div_ceil(CHUNK)).filter_map(chunk);
        let table = chunks.flat_map(|chunk| chunk.backends);
        Choice {
            slots: (0..value.slots).filter_map(slot).collect(),
            others: (value.slots..).map_while(slot).collect(),
            far: [value.farther, value.farthest],
            table: table.take(value.table as usize).collect(),
        }
    }

    /// Removes a choice, even if it was written only in part.
    pub(super) fn drop_choice(&mut self, frontend: u32, generation: u32, choice: &Choice) {
        for slot in 0..(choice.slots.len() + choice.others.len()) as u32 {
            // The slot may not exist.
            let _ = self.maps.slots.remove(&SlotKey { frontend, generation, slot });
        }
        for (number, _) in choice.chunks() {
            let _ = self.maps.chunks.remove(&ChunkKey { frontend, generation, number });
        }
    }
}

/// Returns true if only a link of this node leads to a backend. Without the link, the relay does not reach it either.
fn needs_link(backend: &Backend, node_config: &NodeConfig) -> bool {
    let IpAddr::V4(ip) = backend.ip else { return false };
    let mut ranges = node_config.networks.values().flat_map(|network| &network.ranges);
    backend.local
        && !node_config.own.contains(&backend.ip)
        && ranges.any(|range| range.contains(ip))
}

/// Returns one round of the backends.
fn round(active: &[(&Backend, u32)]) -> Vec<u32> {
    let weighted: Vec<_> = active.iter().map(|(backend, index)| (backend.weight, *index)).collect();
    crate::round::round(&weighted, MAX_SLOTS)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use portolan_model::Protocol;
    use portolan_plane::contract;

    use super::*;

    fn backends(count: u8) -> Vec<Backend> {
        let ips: Vec<Ipv4Addr> = (0..count).map(|n| Ipv4Addr::new(10, 0, 0, n)).collect();
        contract::spec(80, Protocol::Tcp, &ips).backends
    }

    #[test]
    fn a_round_has_each_backend_by_its_weight() {
        let mut some = backends(3);
        some[0].weight = 4;
        let active: Vec<_> = some.iter().zip(0..).collect();
        let round = round(&active);
        assert_eq!(round.len(), 6);
        assert_eq!(round.iter().filter(|index| **index == 0).count(), 4);
    }
}
