//! Follows the weights of some tasks in one of Docker's balancers. Reading only their services keeps an idle agent cheap.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv4Addr,
};

use crate::netlink::ipvs::{Ipvs, IpvsService};

/// The most readings between two searches for a task that the balancer does not have.
const MAX_SEARCH_INTERVAL: u32 = 32;

/// The followed tasks of one balancer.
#[derive(Debug, Default)]
pub(super) struct IpvsWeights {
    /// For each task, the services in which it has had a weight above 0. Docker can leave entries behind, so a weight of 0
    /// in any other service may belong to an earlier task with the same address.
    services: BTreeMap<Ipv4Addr, BTreeSet<IpvsService>>,
    /// The number of readings since a task was added.
    readings: u32,
}

impl IpvsWeights {
    /// Returns those of some tasks whose weight Docker has set to 0. A task that the balancer lacks is not among them.
    pub(super) fn withdrawn(
        &mut self,
        ipvs: &Ipvs,
        tasks: &BTreeSet<Ipv4Addr>,
    ) -> io::Result<BTreeSet<Ipv4Addr>> {
        self.services.retain(|address, _| tasks.contains(address));
        if self.services.len() < tasks.len() {
            self.readings = 0;
        }
        for address in tasks {
            self.services.entry(*address).or_default();
        }

        self.readings = self.readings.wrapping_add(1);
        let is_due =
            self.readings.is_power_of_two() || self.readings.is_multiple_of(MAX_SEARCH_INTERVAL);
        let services = if is_due && self.services.values().any(BTreeSet::is_empty) {
            ipvs.services()?.into_iter().collect()
        } else {
            self.services.values().flatten().cloned().collect::<BTreeSet<_>>()
        };

        let mut active = BTreeSet::new();
        let mut withdrawn = BTreeSet::new();
        for service in services {
            for backend in ipvs.destinations(&service)? {
                let Some(own) = self.services.get_mut(&backend.address) else { continue };
                if backend.is_active {
                    own.insert(service.clone());
                    active.insert(backend.address);
                } else if own.contains(&service) {
                    withdrawn.insert(backend.address);
                }
            }
        }
        // Search again for a task that has left its services.
        for (address, own) in &mut self.services {
            if !active.contains(address) && !withdrawn.contains(address) {
                own.clear();
            }
        }
        Ok(&withdrawn - &active)
    }
}
