//! The choice of backends for new flows, and its form in the maps.

use std::collections::{BTreeMap, BTreeSet};

use portolan_model::{Balancing, TaskId};
use portolan_plane::{
    Backend, BackendState, FrontendSpec, OpError,
    balancing::{gcd, hash},
};

use super::{BackendLocation, EbpfPlane};
use crate::{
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
    /// Backends that get no new flows, but may have old ones. Their slots follow those in `slots`.
    pub(super) others: Vec<u32>,
    /// The Maglev table. It has the same tasks in the same places on every node.
    pub(super) table: Vec<u32>,
}

/// Returns true if a backend gets new flows.
pub(super) fn takes_flows(backend: &Backend) -> bool {
    backend.state == BackendState::Active && backend.weight > 0
}

impl Choice {
    /// Computes the choice among backends. `places` contains their indexes and places. A backend without a place is out
    /// of reach.
    pub(super) fn of(
        spec: &FrontendSpec,
        places: &BTreeMap<TaskId, (u32, Option<BackendLocation>)>,
    ) -> Self {
        let mut candidates: Vec<&Backend> =
            spec.backends.iter().filter(|backend| takes_flows(backend)).collect();
        if spec.policy.local_first && candidates.iter().any(|backend| backend.local) {
            candidates.retain(|backend| backend.local);
        }
        let reached = candidates.iter().copied().filter_map(|backend| {
            let (index, place) = places.get(&backend.task)?;
            place.is_some().then_some((backend, *index))
        });
        let active: Vec<(&Backend, u32)> = reached.collect();
        // Balancing over only some of them is not what the user asked for, so the relay serves all.
        if active.len() < candidates.len() {
            return Self::default();
        }
        let taking: BTreeSet<u32> = active.iter().map(|(_, index)| *index).collect();
        let reached = places.values().filter(|(_, place)| place.is_some());
        Self {
            others: reached
                .map(|(index, _)| *index)
                .filter(|index| !taking.contains(index))
                .collect(),
            slots: match spec.policy.balancing {
                Balancing::LeastConnections => active.iter().map(|(_, index)| *index).collect(),
                Balancing::RoundRobin | Balancing::SourceHash => round(&active),
            },
            table: maglev(&active),
        }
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

/// A task that takes places in the table.
struct Turn {
    index: u32,
    weight: u16,
    credit: u32,
    next: u64,
    skip: u64,
}

/// Builds a Maglev table (Eisenbud et al., NSDI 2016, section 3.4). Each task takes places in an order of its own, as
/// often as its weight says. Every node that knows the same tasks has the same table. If one task comes or goes, few
/// places change.
fn maglev(active: &[(&Backend, u32)]) -> Vec<u32> {
    let heaviest = active.iter().map(|(backend, _)| backend.weight).max();
    let Some(heaviest) = heaviest.filter(|weight| *weight > 0) else {
        return Vec::new();
    };
    // The sizes are primes, so that each order visits every place. Each task has ten places or more, as far as the
    // largest size allows.
    let size: u64 = match active.len() {
        ..=25 => 251,
        26..=100 => 1021,
        _ => 4093,
    };
    let mut turns: Vec<Turn> = active
        .iter()
        .map(|(backend, index)| {
            let hash = hash(backend.task.as_str().as_bytes());
            Turn {
                index: *index,
                weight: backend.weight,
                credit: 0,
                next: (hash >> 32) % size,
                skip: (hash & 0xffff_ffff) % (size - 1) + 1,
            }
        })
        .collect();
    let mut table = vec![None; size as usize];
    let mut left = size;
    loop {
        for turn in &mut turns {
            turn.credit += u32::from(turn.weight);
            if turn.credit < u32::from(heaviest) {
                continue;
            }
            turn.credit -= u32::from(heaviest);
            // The order visits every place, so it reaches a free one.
            while let Some(Some(_)) = table.get(turn.next as usize) {
                turn.next = (turn.next + turn.skip) % size;
            }
            if let Some(place) = table.get_mut(turn.next as usize) {
                *place = Some(turn.index);
            }
            left -= 1;
            if left == 0 {
                return table.into_iter().flatten().collect();
            }
        }
    }
}

/// Returns one round. Every backend has as many turns as its weight says, and its turns are far apart.
fn round(active: &[(&Backend, u32)]) -> Vec<u32> {
    let divisor = active.iter().map(|(backend, _)| backend.weight).fold(0, gcd).max(1);
    let total: u32 = active.iter().map(|(backend, _)| u32::from(backend.weight / divisor)).sum();
    let shrink = total.div_ceil(MAX_SLOTS).max(1);
    let mut turns: Vec<(u32, u32, u32)> = Vec::new();
    for (backend, index) in active {
        let weight = (u32::from(backend.weight / divisor) / shrink).max(1);
        // Each turn is in the middle of its share of the round, in units that no weight divides.
        turns.extend(
            (0..weight)
                .map(|turn| ((2 * turn + 1) * (u32::MAX / (2 * weight + 1)) / 2, *index, turn)),
        );
    }
    turns.sort_unstable();
    turns.into_iter().map(|(_, index, _)| index).collect()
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

    /// Returns the table with tasks in place of indexes. The tasks are the same on every node.
    fn table(backends: &[Backend], first: u32) -> Vec<TaskId> {
        let active: Vec<_> = backends.iter().zip(first..).collect();
        let table = maglev(&active);
        let task = |index| backends[(index - first) as usize].task.clone();
        table.into_iter().map(task).collect()
    }

    fn share(table: &[TaskId], backend: &Backend) -> usize {
        table.iter().filter(|task| **task == backend.task).count()
    }

    #[test]
    fn a_table_is_the_same_wherever_the_backends_have_their_places() {
        assert_eq!(table(&backends(7), 0), table(&backends(7), 1000));
        assert!(maglev(&[]).is_empty());
    }

    #[test]
    fn places_are_shared_evenly_and_by_weight() {
        for count in [1, 2, 10, 60, 200] {
            let backends = backends(count);
            let table = table(&backends, 0);
            let fair = table.len() / backends.len();
            assert!(fair >= 10);
            for backend in &backends {
                assert!(share(&table, backend).abs_diff(fair) <= 1);
            }
        }
        let mut weighted = backends(2);
        weighted[1].weight = 3;
        let table = table(&weighted, 0);
        assert!(share(&table, &weighted[1]).abs_diff(188) <= 1);
    }

    #[test]
    fn few_places_change_with_one_task() {
        let all = backends(10);
        let (with, without) = (table(&all, 0), table(&all[..9], 0));
        let pairs = with.iter().zip(&without);
        let moved = pairs.filter(|(a, b)| a != b && **a != all[9].task).count();
        assert!(moved < 50, "{moved} of 251");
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
