//! The balancer of Docker's nftables back end: a map from a virtual address and a range of random numbers to a task.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv4Addr,
};

use portolan_netfilter::MapReader;

use super::BalancerTable;

const TABLE: &str = "ip docker-lb-nat";
/// A service with published ports has a virtual address on `ingress`, so this map has its tasks too.
const MAP: &str = "nat-service-vip";

/// As in IPVS, the table is empty only if Docker has programmed nothing.
pub(super) fn read_table(socket: &MapReader) -> io::Result<BalancerTable> {
    let Some(elements) = socket.elements(TABLE, MAP)? else { return Ok(BalancerTable::new()) };
    if elements.is_empty() {
        return Ok(vec![BTreeSet::new()]);
    }

    let mut services = BTreeMap::<[u8; 4], BTreeSet<Ipv4Addr>>::new();
    for element in elements {
        let task = <[u8; 4]>::try_from(element.value).ok();
        let Some((vip, task)) = element.key.first_chunk().zip(task) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its map has an unknown type"));
        };
        services.entry(*vip).or_default().insert(task.into());
    }
    Ok(services.into_values().collect())
}

/// Follows the map. Docker removes a task from it, where it would set a weight in IPVS to 0.
#[derive(Debug, Default)]
pub(super) struct NftMap {
    /// The generation of the last listing. Listing only after a change keeps an idle agent cheap.
    generation: Option<u32>,
    /// The tasks in the map, or `None` if it does not exist.
    active: Option<BTreeSet<Ipv4Addr>>,
    /// The followed tasks that have been in the map.
    seen: BTreeSet<Ipv4Addr>,
}

impl NftMap {
    pub(super) fn withdrawn(
        &mut self,
        socket: &MapReader,
        tasks: &BTreeSet<Ipv4Addr>,
    ) -> io::Result<BTreeSet<Ipv4Addr>> {
        let generation = Some(socket.generation()?);
        if generation != self.generation {
            let table = read_table(socket)?;
            self.active = (!table.is_empty()).then(|| table.into_iter().flatten().collect());
            self.generation = generation;
        }

        // Docker keeps the map when its last task stops, so a missing one says nothing about any task.
        let Some(active) = &self.active else {
            self.seen.clear();
            return Ok(BTreeSet::new());
        };
        self.seen.retain(|task| tasks.contains(task));
        self.seen.extend(tasks.intersection(active));
        Ok(&self.seen - active)
    }
}
