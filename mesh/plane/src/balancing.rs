//! Calculations that both planes use to choose backends. Nodes of different versions must get the same results.

use std::net::IpAddr;

use crate::Backend;

/// The number of places that a client tries in a Maglev table: `TRIES` in `ebpf/bpf/choose.h`.
const TRIES: u32 = 8;

/// Builds a Maglev table (Eisenbud et al., NSDI 2016, section 3.4). Each task takes places in an order of its own, as
/// often as its weight says. Every node that knows the same tasks has the same table. If one task comes or goes, few
/// places change. `active` is ordered by task id, and has the value that stands for each task in the table.
pub fn maglev<T: Copy>(active: &[(&Backend, T)]) -> Vec<T> {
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
    let mut turns: Vec<Turn<T>> = active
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

/// Returns the entries of a Maglev table in the order in which a client of `source-hash` tries them. The first ones are
/// those of `pick` in `ebpf/bpf/choose.h`. All places of the table follow.
pub fn by_source<T>(table: &[T], client: IpAddr) -> impl Iterator<Item = &T> {
    let hash = source_hash(client);
    let tries = (0..TRIES).map(move |at| hash.wrapping_add(at.wrapping_mul(0x9e37_79b1)) as usize);
    let rest = (0..table.len()).map(move |step| (hash as usize).wrapping_add(step));
    tries.chain(rest).filter_map(|place| table.get(place.checked_rem(table.len())?))
}

/// Hashes an address like `maglev_hash` in `ebpf/bpf/choose.h`, which reads it as words in the machine's byte order.
fn source_hash(client: IpAddr) -> u32 {
    let digest = match client {
        IpAddr::V4(ip) => u32::from_ne_bytes(ip.octets()),
        IpAddr::V6(ip) => {
            let mapped = u32::from_ne_bytes([0, 0, 0xff, 0xff]);
            let octets = ip.octets();
            octets.as_chunks().0.iter().fold(mapped, |sum, word| sum ^ u32::from_ne_bytes(*word))
        }
    };
    // The finalizer of MurmurHash3.
    let hash = (digest ^ (digest >> 16)).wrapping_mul(0x85eb_ca6b);
    let hash = (hash ^ (hash >> 13)).wrapping_mul(0xc2b2_ae35);
    hash ^ (hash >> 16)
}

/// A task that takes places in the table.
struct Turn<T> {
    index: T,
    weight: u16,
    credit: u32,
    next: u64,
    skip: u64,
}

/// Hashes bytes with FNV-1a and the finalizer of splitmix64. Without the finalizer, neighbouring addresses would get
/// similar hashes.
fn hash<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u64 {
    let mut hash = bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

/// Returns the greatest common divisor.
pub const fn gcd(a: u16, b: u16) -> u16 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use portolan_model::{Protocol, TaskId};

    use super::*;
    use crate::contract;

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
        assert!(maglev::<u32>(&[]).is_empty());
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
    fn a_client_tries_every_place_and_has_one_hash_in_both_notations() {
        let table: Vec<u32> = (0..251).collect();
        let order = |client: &str| -> Vec<u32> {
            by_source(&table, client.parse().unwrap()).copied().collect()
        };
        assert_eq!(order("192.0.2.7"), order("::ffff:192.0.2.7"));
        assert!(table.iter().all(|place| order("2001:db8::7").contains(place)));
        assert_eq!(by_source::<u32>(&[], Ipv4Addr::LOCALHOST.into()).next(), None);
    }
}
